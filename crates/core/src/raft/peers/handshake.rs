//! The handshake: checks that a call was meant for this node, and comes from the right sender.
//!
//! # Purpose
//! tonic reconnects without telling the caller, perhaps to another process at the same address. So
//! each call, and the first frame of each stream, has a header. It names the cluster and the group,
//! the sender, and the node that it is meant for. This module checks the header before anything
//! else of a call is used.
//!
//! # Copies that go undetected
//! The replicated state keeps each member's last boot counter, and a voter refuses a copy of a
//! volume only if it knows a later boot. So a copy can still vote if:
//! - it was made after the member's last boot;
//! - the record of the later boot has not yet reached the voter; or
//! - restarts raise the copy's boot counter above the member's before the copy learns of its
//!   refusal.
//!
//! # Invariants
//! - A node never answers calls for an earlier incarnation under its name. The receiver is named by
//!   its Raft id, which is derived from the incarnation.
//! - Of two processes on one volume, or on copies of it, at most one is heard. A boot counter below
//!   the last known one is refused: the volume was rolled back, or an old process is still running.
//!   An equal counter with another nonce is refused as well: two copies were started.
//! - Memory is bounded: at a limit, only members stay remembered.
//!
//! # Not here
//! Encryption and authentication: TLS does both, if the nodes have credentials. Two copies that
//! both start before any node has heard of either are told apart only once one node hears both.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::{
    proto::{Details, raft as wire},
    store::identity::{ClusterId, MAX_MEMBER_NAME_BYTES, raft_id},
};

/// The longest `host:port` that is accepted from another node, in bytes: a DNS name, brackets, a
/// colon and a port.
pub const MAX_ADDRESS_BYTES: usize = 253 + 2 + 1 + 5;

/// The number of remembered nodes above which those that are no members are forgotten.
const MAX_REMEMBERED: usize = 1024;

/// Whether `text` is a valid member name: 1 to [`MAX_MEMBER_NAME_BYTES`] of `a-z`, `0-9`, `.` and
/// `-`.
pub fn is_member_name(text: &str) -> bool {
    (1..=MAX_MEMBER_NAME_BYTES).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'.' || b == b'-')
}

/// The key that sorts member names. Ordinals have no leading zeros, so this sorts them by number.
pub fn name_order(name: &str) -> (usize, &str) {
    (name.len(), name)
}

/// The identity of a node, and of its present start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Its stable name, which gives its address.
    pub name: String,
    /// Created with its data directory.
    pub incarnation: Uuid,
    /// Derived from the incarnation.
    pub raft_id: u64,
    /// How often its data directory was started.
    pub boot_counter: u64,
    /// A random number for this start.
    pub nonce: u64,
}

/// The header of a call, with valid lengths. [`HeaderCheck::check`] decides whether it is admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The sender's cluster; `None` before its bootstrap.
    pub cluster: Option<ClusterId>,
    /// The Raft group; 0 in this release.
    pub group: u32,
    /// The sender.
    pub from: NodeIdentity,
    /// The Raft id of the receiver; 0 if the sender does not know it (only in Hello).
    pub to: u64,
    /// The highest feature level that the sender knows.
    pub feature_level: u32,
    /// The sender's wall clock, milliseconds since 1970.
    pub wall_clock_ms: i64,
    /// The sender's memory limit in bytes; 0 if none.
    pub memory_limit_bytes: u64,
    /// `host:port` where the sender's clients connect; may be empty.
    pub client_address: String,
    /// The replicated clock as the sender reckons it, milliseconds since 1970; 0 if unknown.
    pub clock_ms: i64,
}

/// Why a call is refused. `Display` gives the cause and what to do. [`reason`](Refusal::reason) is
/// a constant for clients and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The header makes no sense.
    Malformed(&'static str),
    /// This node belongs to no cluster yet.
    NotBound,
    /// The sender belongs to another cluster, or to none.
    ClusterMismatch {
        /// Ours.
        ours: ClusterId,
        /// Theirs; `None` before their bootstrap.
        theirs: Option<ClusterId>,
    },
    /// The call is for another Raft group.
    GroupMismatch {
        /// Ours.
        ours: u32,
        /// Theirs.
        theirs: u32,
    },
    /// The call is for another incarnation, which may have had this address before.
    WrongAddressee {
        /// Our Raft id.
        ours: u64,
        /// The Raft id that the call is for.
        meant: u64,
    },
    /// The sender's Raft id does not match its incarnation.
    RaftIdMismatch {
        /// The sender's name.
        name: String,
        /// The Raft id that the sender claims.
        claimed: u64,
    },
    /// This node called itself.
    SelfCall,
    /// The sender was a member and is retired.
    Retired {
        /// The sender's name.
        name: String,
        /// Its Raft id.
        raft_id: u64,
    },
    /// The sender is a member with another name.
    NameMismatch {
        /// The name in the membership.
        known: String,
        /// The name that the sender claims.
        claimed: String,
    },
    /// A later start of the sender is known. Its volume was rolled back, or an old process is still
    /// running.
    StaleBoot {
        /// The sender's name.
        name: String,
        /// Its boot counter.
        boot_counter: u64,
        /// The latest boot counter known.
        last_heard: u64,
    },
    /// The sender asks to join, but its release does not support the cluster's feature level.
    Outdated {
        /// The highest feature level that the sender knows.
        offered: u32,
        /// The feature level of the cluster.
        needed: u32,
    },
    /// Two processes claim the same start of the same member: its data directory was copied.
    Cloned {
        /// The name of both.
        name: String,
        /// The boot counter of both.
        boot_counter: u64,
    },
}

impl Refusal {
    /// All reasons, to register their metrics.
    pub const REASONS: [&'static str; 12] = [
        "MALFORMED_HEADER",
        "NOT_BOUND",
        "CLUSTER_MISMATCH",
        "GROUP_MISMATCH",
        "WRONG_ADDRESSEE",
        "RAFT_ID_MISMATCH",
        "SELF_CALL",
        "RETIRED",
        "NAME_MISMATCH",
        "STALE_BOOT",
        "CLONED",
        "OUTDATED",
    ];

    /// The reason as a constant, such as `NOT_BOUND`.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "MALFORMED_HEADER",
            Self::NotBound => "NOT_BOUND",
            Self::ClusterMismatch { .. } => "CLUSTER_MISMATCH",
            Self::GroupMismatch { .. } => "GROUP_MISMATCH",
            Self::WrongAddressee { .. } => "WRONG_ADDRESSEE",
            Self::RaftIdMismatch { .. } => "RAFT_ID_MISMATCH",
            Self::SelfCall => "SELF_CALL",
            Self::Retired { .. } => "RETIRED",
            Self::NameMismatch { .. } => "NAME_MISMATCH",
            Self::StaleBoot { .. } => "STALE_BOOT",
            Self::Cloned { .. } => "CLONED",
            Self::Outdated { .. } => "OUTDATED",
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(why) => write!(
                f,
                "the caller's header is invalid: {why}; check that the caller is a Larder node of \
                 a matching release"
            ),
            Self::NotBound => f.write_str("this node belongs to no cluster yet; try again later"),
            Self::ClusterMismatch { ours, theirs: Some(theirs) } => write!(
                f,
                "this node belongs to cluster {ours} and the caller to {theirs}; check the peer \
                 lists of both"
            ),
            Self::ClusterMismatch { ours, theirs: None } => {
                write!(f, "this node belongs to cluster {ours} and the caller to none yet")
            }
            Self::GroupMismatch { ours, theirs } => {
                write!(f, "this node serves group {ours}, and the call is for group {theirs}")
            }
            Self::WrongAddressee { ours, meant } => write!(
                f,
                "the call is for the node with id {meant}, and this node has id {ours}: the \
                 address belongs to another node now, or its data directory was replaced; ask \
                 this node for its identity first"
            ),
            Self::RaftIdMismatch { name, claimed } => write!(
                f,
                "the caller (node {name}) claims id {claimed}, which does not match its incarnation"
            ),
            Self::SelfCall => f.write_str(
                "this node called itself, because the address of another node leads here; DNS may \
                 be stale after a pod was replaced; if this lasts, check the peer list",
            ),
            Self::Retired { name, raft_id } => write!(
                f,
                "the caller (node {name}, id {raft_id}) was removed from this cluster for good; \
                 restart it to join as a new member"
            ),
            Self::NameMismatch { known, claimed } => write!(
                f,
                "the caller says that it is node {claimed}, but this cluster knows it as node \
                 {known}; start it with that name"
            ),
            Self::StaleBoot { name, boot_counter, last_heard } => write!(
                f,
                "the caller is start {boot_counter} of node {name}, but start {last_heard} is \
                 known already: its volume was rolled back, or an older process is still running; \
                 stop it and empty its data directory"
            ),
            Self::Outdated { offered, needed } => write!(
                f,
                "the caller's release knows feature levels up to {offered}, and the cluster is at \
                 {needed}; start the caller with the release of the members"
            ),
            Self::Cloned { name, boot_counter } => write!(
                f,
                "two processes claim to be start {boot_counter} of node {name}: its data \
                 directory was copied; stop one of them and empty its data directory"
            ),
        }
    }
}

impl std::error::Error for Refusal {}

/// Whether a call was refused because it reached the wrong node.
pub(crate) fn is_misdirected(status: &tonic::Status) -> bool {
    const REASONS: [&str; 5] =
        ["NOT_BOUND", "CLUSTER_MISMATCH", "GROUP_MISMATCH", "WRONG_ADDRESSEE", "SELF_CALL"];
    let reason = Details::of(status).map(|details| details.reason);
    reason.is_some_and(|reason| REASONS.contains(&reason.as_str()))
}

/// What this node knows of the sender of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderStatus<'a> {
    /// A voter or a learner with this name.
    Member(&'a str),
    /// A former member that must not come back.
    Retired,
    /// Unknown. It may have joined after the last entry that arrived here.
    Unknown,
}

/// What a call's header must match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderCheck {
    /// This node's cluster; `None` before bootstrap, when only Hello is answered.
    pub cluster: Option<ClusterId>,
    /// The Raft group that this node serves.
    pub group: u32,
    /// This node's identity.
    pub me: NodeIdentity,
}

impl HeaderCheck {
    /// Checks the header of any call but Hello, and remembers the sender's start in `heard`.
    /// `known` looks a Raft id up in the membership.
    ///
    /// An unknown sender is admitted unless it was retired. It may bring the very entry that made
    /// it a member, and Raft is safe against non-members of the same cluster.
    ///
    /// # Errors
    /// The first rule that the header breaks. A refused call leaves no trace.
    pub fn check<'a>(
        &self,
        header: &Header,
        known: impl Fn(u64) -> SenderStatus<'a>,
        heard: &KnownBoots,
    ) -> Result<(), Refusal> {
        let ours = self.cluster.ok_or(Refusal::NotBound)?;
        if header.cluster != Some(ours) {
            return Err(Refusal::ClusterMismatch { ours, theirs: header.cluster });
        }
        self.check_group(header)?;
        if header.to != self.me.raft_id {
            return Err(Refusal::WrongAddressee { ours: self.me.raft_id, meant: header.to });
        }
        self.check_sender(header)?;
        let from = &header.from;
        match known(from.raft_id) {
            SenderStatus::Retired => {
                return Err(Refusal::Retired { name: from.name.clone(), raft_id: from.raft_id });
            }
            SenderStatus::Member(name) if name != from.name => {
                return Err(Refusal::NameMismatch {
                    known: name.into(),
                    claimed: from.name.clone(),
                });
            }
            SenderStatus::Member(_) | SenderStatus::Unknown => {}
        }
        heard.admit(from, |id| matches!(known(id), SenderStatus::Member(_)))
    }

    /// Checks the header of a node that asks to join, and belongs to no cluster yet. Remembers
    /// nothing.
    ///
    /// # Errors
    /// The first rule that the header breaks.
    pub fn check_newcomer(&self, header: &Header) -> Result<(), Refusal> {
        let ours = self.cluster.ok_or(Refusal::NotBound)?;
        if header.cluster.is_some() {
            return Err(Refusal::ClusterMismatch { ours, theirs: header.cluster });
        }
        self.check_group(header)?;
        if header.to != self.me.raft_id {
            return Err(Refusal::WrongAddressee { ours: self.me.raft_id, meant: header.to });
        }
        self.check_sender(header)
    }

    /// Checks the header of Hello, which is answered to members of any cluster and of none, because
    /// bootstrap uses it. Remembers nothing: a stranger must not be able to shut a member out.
    ///
    /// # Errors
    /// The first rule that the header breaks.
    pub fn check_hello(&self, header: &Header, heard: &KnownBoots) -> Result<(), Refusal> {
        self.check_group(header)?;
        if header.to != 0 && header.to != self.me.raft_id {
            return Err(Refusal::WrongAddressee { ours: self.me.raft_id, meant: header.to });
        }
        self.check_sender(header)?;
        heard.compare(&header.from)
    }

    /// Checks the header of an answer to a call for the Raft id `to`, or 0 if any node may answer.
    ///
    /// # Errors
    /// If another node answered, or a node of another cluster.
    pub fn check_answer(&self, header: &Header, to: u64) -> Result<(), Refusal> {
        self.check_group(header)?;
        if to != 0 && header.from.raft_id != to {
            return Err(Refusal::WrongAddressee { ours: header.from.raft_id, meant: to });
        }
        if let (Some(ours), true) = (self.cluster, to != 0)
            && header.cluster != Some(ours)
        {
            return Err(Refusal::ClusterMismatch { ours, theirs: header.cluster });
        }
        self.check_sender(header)
    }

    fn check_group(&self, header: &Header) -> Result<(), Refusal> {
        if header.group == self.group {
            Ok(())
        } else {
            Err(Refusal::GroupMismatch { ours: self.group, theirs: header.group })
        }
    }

    /// Checks that the sender's id is genuine, and that it is another node.
    fn check_sender(&self, header: &Header) -> Result<(), Refusal> {
        let from = &header.from;
        if from.raft_id != raft_id(from.incarnation) {
            return Err(Refusal::RaftIdMismatch { name: from.name.clone(), claimed: from.raft_id });
        }
        if from.raft_id != self.me.raft_id {
            return Ok(());
        }
        // The sender runs on this node's data directory, or on a copy of it.
        let boots = (from.boot_counter, self.me.boot_counter);
        if boots.0 < boots.1 {
            Err(Refusal::StaleBoot {
                name: from.name.clone(),
                boot_counter: boots.0,
                last_heard: boots.1,
            })
        } else if boots.0 == boots.1 && from.nonce == self.me.nonce {
            Err(Refusal::SelfCall)
        } else {
            Err(Refusal::Cloned { name: from.name.clone(), boot_counter: boots.0 })
        }
    }
}

/// What a member supports, as it last announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberCapabilities {
    /// The highest feature level that its release knows.
    pub feature_level: u32,
    /// Its memory limit in bytes; 0 if none.
    pub memory_limit_bytes: u64,
}

/// The latest known start of each member, and what the member supports.
#[derive(Debug, Default)]
pub struct KnownBoots {
    starts: Mutex<BTreeMap<u64, Start>>,
    capabilities: Mutex<BTreeMap<u64, MemberCapabilities>>,
}

/// One start of a node's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Start {
    boot_counter: u64,
    nonce: u64,
}

impl KnownBoots {
    /// No starts are known yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a start that the replicated state knows of, unless a later one is known.
    pub fn record(&self, raft_id: u64, boot_counter: u64, nonce: u64) {
        let mut starts = self.starts.lock();
        let start = Start { boot_counter, nonce };
        let known = starts.entry(raft_id).or_insert(start);
        if known.boot_counter < boot_counter {
            *known = start;
        }
    }

    /// Records what a member supports.
    pub fn record_capabilities(&self, raft_id: u64, capabilities: MemberCapabilities) {
        let mut known = self.capabilities.lock();
        if known.len() >= MAX_REMEMBERED && !known.contains_key(&raft_id) {
            // The members announce it again with their next answers.
            known.clear();
        }
        known.insert(raft_id, capabilities);
    }

    /// What a member supports, if it has announced that.
    pub fn capabilities(&self, raft_id: u64) -> Option<MemberCapabilities> {
        self.capabilities.lock().get(&raft_id).copied()
    }

    /// The boot counter and nonce of a member's latest known start.
    pub fn last(&self, raft_id: u64) -> Option<(u64, u64)> {
        let starts = self.starts.lock();
        starts.get(&raft_id).map(|start| (start.boot_counter, start.nonce))
    }

    /// Refuses `from` if a later start is known, or another process of the same start.
    ///
    /// # Errors
    /// `StaleBoot` or `Cloned`.
    pub fn compare(&self, from: &NodeIdentity) -> Result<(), Refusal> {
        let starts = self.starts.lock();
        compare(starts.get(&from.raft_id), from)
    }

    /// Checks the sender of an answer to a call for the Raft id `to`, and remembers its start.
    ///
    /// # Errors
    /// `WrongAddressee`, `StaleBoot` or `Cloned`.
    pub fn answered(&self, to: u64, from: &NodeIdentity) -> Result<(), Refusal> {
        if from.raft_id != to {
            return Err(Refusal::WrongAddressee { ours: from.raft_id, meant: to });
        }
        self.admit(from, |_| true)
    }

    /// Compares and remembers a start under one lock.
    fn admit(&self, from: &NodeIdentity, is_member: impl Fn(u64) -> bool) -> Result<(), Refusal> {
        let mut starts = self.starts.lock();
        compare(starts.get(&from.raft_id), from)?;
        if starts.len() >= MAX_REMEMBERED {
            starts.retain(|id, _| is_member(*id));
        }
        let start = Start { boot_counter: from.boot_counter, nonce: from.nonce };
        let known = starts.insert(from.raft_id, start);
        debug_assert!(
            known.is_none_or(|known| known == start || known.boot_counter < start.boot_counter),
            "two processes on one volume are heard"
        );
        Ok(())
    }
}

fn compare(known: Option<&Start>, from: &NodeIdentity) -> Result<(), Refusal> {
    match known {
        Some(known) if from.boot_counter < known.boot_counter => Err(Refusal::StaleBoot {
            name: from.name.clone(),
            boot_counter: from.boot_counter,
            last_heard: known.boot_counter,
        }),
        Some(known) if from.boot_counter == known.boot_counter && from.nonce != known.nonce => {
            Err(Refusal::Cloned { name: from.name.clone(), boot_counter: from.boot_counter })
        }
        Some(_) | None => Ok(()),
    }
}

impl TryFrom<wire::Identity> for NodeIdentity {
    type Error = Refusal;

    fn try_from(identity: wire::Identity) -> Result<Self, Refusal> {
        if !is_member_name(&identity.name) {
            return Err(Refusal::Malformed(
                "the sender's name is not 1 to 253 characters of a-z, 0-9, '.' and '-'",
            ));
        }
        let incarnation = Uuid::from_slice(&identity.incarnation)
            .map_err(|_| Refusal::Malformed("the sender's incarnation is not 16 bytes"))?;
        Ok(Self {
            name: identity.name,
            incarnation,
            raft_id: identity.raft_id,
            boot_counter: identity.boot_counter,
            nonce: identity.nonce,
        })
    }
}

impl From<&NodeIdentity> for wire::Identity {
    fn from(identity: &NodeIdentity) -> Self {
        Self {
            name: identity.name.clone(),
            incarnation: Bytes::copy_from_slice(identity.incarnation.as_bytes()),
            raft_id: identity.raft_id,
            boot_counter: identity.boot_counter,
            nonce: identity.nonce,
        }
    }
}

impl TryFrom<wire::PeerHeader> for Header {
    type Error = Refusal;

    fn try_from(header: wire::PeerHeader) -> Result<Self, Refusal> {
        let cluster = match header.cluster_id.len() {
            0 => None,
            _ => Some(ClusterId(<[u8; 16]>::try_from(&header.cluster_id[..]).map_err(|_| {
                Refusal::Malformed("the cluster id is neither empty nor 16 bytes")
            })?)),
        };
        if header.client_address.len() > MAX_ADDRESS_BYTES {
            return Err(Refusal::Malformed("the client address is too long"));
        }
        Ok(Self {
            cluster,
            group: header.group,
            from: header.from.ok_or(Refusal::Malformed("it has no sender"))?.try_into()?,
            to: header.to,
            feature_level: header.feature_level,
            wall_clock_ms: header.wall_clock_ms,
            memory_limit_bytes: header.memory_limit_bytes,
            client_address: header.client_address,
            clock_ms: header.clock_ms,
        })
    }
}

impl From<&Header> for wire::PeerHeader {
    fn from(header: &Header) -> Self {
        Self {
            cluster_id: header
                .cluster
                .map(|cluster| Bytes::copy_from_slice(&cluster.0))
                .unwrap_or_default(),
            group: header.group,
            from: Some((&header.from).into()),
            to: header.to,
            feature_level: header.feature_level,
            wall_clock_ms: header.wall_clock_ms,
            memory_limit_bytes: header.memory_limit_bytes,
            client_address: header.client_address.clone(),
            clock_ms: header.clock_ms,
        }
    }
}

#[cfg(test)]
mod tests;
