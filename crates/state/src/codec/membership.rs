//! Encodes memberships and boot records, for log entries and snapshots.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    DecodeError, VERSION,
    wire::{Reader, Writer},
};
use crate::{BootRecord, MemberNode, Membership};

/// Smallest encoded node: an id, an empty name and the incarnation.
const LEAST_NODE_BYTES: u64 = 2 + 16;

/// Encodes a membership for its log entry and for snapshots. Ids are ascending and unique.
pub fn encode_membership(membership: &Membership) -> Bytes {
    let Membership { configs, nodes } = membership.clone().normalized();
    let mut out = Writer::with_capacity(64 + 96 * nodes.len());
    out.u8(VERSION);
    out.varint(configs.len() as u64);
    for config in &configs {
        out.varint(config.len() as u64);
        for id in config {
            out.varint(*id);
        }
    }
    out.varint(nodes.len() as u64);
    for (id, MemberNode { name, incarnation }) in &nodes {
        out.varint(*id);
        out.bytes(name.as_bytes());
        out.raw(incarnation);
    }
    out.finish()
}

/// Decodes a membership.
///
/// # Errors
/// If the bytes are not exactly one membership of a known version, it has more than two configs,
/// its ids are not ascending, or a voter is not among its nodes.
pub fn decode_membership(bytes: Bytes) -> Result<Membership, DecodeError> {
    let mut reader = Reader::new("membership", bytes);
    reader.version(VERSION)?;
    let count = reader.count(1)?;
    if count > 2 {
        return Err(reader.inconsistent("it has more than two configs"));
    }
    let mut configs = Vec::with_capacity(count);
    for _ in 0..count {
        let count = reader.count(1)?;
        let mut config = Vec::with_capacity(count);
        for _ in 0..count {
            let id = reader.varint()?;
            if config.last().is_some_and(|last| *last >= id) {
                return Err(reader.inconsistent("its voters are not in ascending order"));
            }
            config.push(id);
        }
        configs.push(config);
    }
    let count = reader.count(LEAST_NODE_BYTES)?;
    let mut nodes = BTreeMap::new();
    for _ in 0..count {
        let id = reader.varint()?;
        if nodes.last_key_value().is_some_and(|(last, _)| *last >= id) {
            return Err(reader.inconsistent("its nodes are not in ascending order"));
        }
        let node = MemberNode { name: reader.text()?, incarnation: reader.array()? };
        nodes.insert(id, node);
    }
    let membership = Membership { configs, nodes };
    if membership.voters().any(|voter| !membership.nodes.contains_key(&voter)) {
        return Err(reader.inconsistent("a voter is not a member"));
    }
    reader.finish()?;
    Ok(membership)
}

pub(crate) fn put_boot(out: &mut Writer, name: &str, boot: &BootRecord) {
    out.bytes(name.as_bytes());
    out.varint(boot.raft_id);
    out.raw(&boot.incarnation);
    out.varint(boot.boot_counter);
    out.u64_le(boot.nonce);
}

pub(crate) fn get_boot(reader: &mut Reader) -> Result<(String, BootRecord), DecodeError> {
    let name = reader.text()?;
    let boot = BootRecord {
        raft_id: reader.varint()?,
        incarnation: reader.array()?,
        boot_counter: reader.varint()?,
        nonce: reader.u64_le()?,
    };
    Ok((name, boot))
}
