//! Hello: asks any node for its identity and its state.
//!
//! Every node answers, also before its cluster exists, and to callers of other clusters. Bootstrap
//! finds the seeds this way, and members find out when an address belongs to another node by now.

use std::time::Duration;

use tokio::time::timeout;
use uuid::Uuid;

use super::{
    GROUP, Peers, TrafficClass, call,
    handshake::{Header, HeaderCheck, NodeIdentity, is_member_name},
};
use crate::{
    net::DialError,
    proto::raft as pb,
    raft::clock::ClockSample,
    store::{Binding, ClusterId, FoundingSet},
    time::UnixMillis,
};

/// How long an answer may take. A node answers from memory.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most seeds that are accepted in an answer: more than any release supports.
const MAX_SEEDS: usize = 16;

/// A node's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelloAnswer {
    /// The identity of the node that answered.
    pub from: NodeIdentity,
    /// The cluster that it is bound to, if any.
    pub binding: Binding,
    /// Its last log index.
    pub last_log_index: u64,
    /// The Raft id of the leader that it knows.
    pub leader: Option<u64>,
    /// `host:port` where its clients connect.
    pub client_address: String,
    /// Whether it may lead. A node may not shortly after its start, nor while it is stopping.
    pub may_lead: bool,
    /// Whether its disk is nearly full. As the leader it would refuse writes.
    pub disk_full: bool,
    /// How many more bytes of data its disk can hold, if it says so.
    pub disk_capacity: Option<u64>,
    /// Whether its disk has not answered for seconds. It cannot save a vote then.
    pub disk_hangs: bool,
    /// Whether it has a leader and does not lag behind it.
    pub caught_up: bool,
    /// Whether its apply makes no progress at the moment.
    pub is_stalled: bool,
    /// The reason why it refuses every other call of this node for good: `RETIRED`, `STALE_BOOT` or
    /// `CLONED`. Otherwise empty.
    pub refused: String,
    /// The names of its configured seeds; empty once it is bound.
    pub seeds: Vec<String>,
    /// How many shards should have data, by its settings; 0 if it does not say.
    pub active_shards: u32,
    /// Its clocks.
    pub time: ClockSample,
}

/// Asks the node called `name`, or whichever node answers at its address. `Err` is a sentence for
/// the log.
///
/// # Errors
/// If no node answers in time, or the answer makes no sense.
pub async fn hello(peers: &Peers, name: &str) -> Result<HelloAnswer, String> {
    let channel = peers.channel(name, TrafficClass::Control)?;
    let request = pb::HelloRequest { header: Some(peers.header(0)) };
    let answer = match timeout(TIMEOUT, call(channel, &request)).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(status)) => {
            return Err(no_answer(&peers.address_of(name), &status));
        }
        Err(_) => return Err(format!("{} did not respond in time", peers.address_of(name))),
    };
    let header = answer.header.clone().ok_or("the answer has no sender")?;
    let header = Header::try_from(header).map_err(|refusal| refusal.to_string())?;
    let me = peers.identity();
    let header_check = HeaderCheck { cluster: peers.cluster(), group: GROUP, me };
    // The id 0 accepts an answer from any node.
    let checked = header_check.check_answer(&header, 0);
    let elsewhere = || {
        header.cluster.is_some() && peers.cluster().is_some() && header.cluster != peers.cluster()
    };
    let outdated = || peers.boots().compare(&header.from).is_err();
    if checked.is_err() || header.from.name != name || elsewhere() || outdated() {
        // Another node may have the address by now, and keep the connection alive. The next call
        // resolves the name again.
        peers.disconnect(name);
    }
    checked.map_err(|refusal| refusal.to_string())?;
    let binding = binding(&answer, header.cluster)?;
    if answer.seeds.len() > MAX_SEEDS || answer.seeds.iter().any(|name| !is_member_name(name)) {
        return Err("the answer has an invalid list of seeds".into());
    }
    Ok(HelloAnswer {
        from: header.from,
        binding,
        last_log_index: answer.last_log_index,
        leader: (answer.leader != 0).then_some(answer.leader),
        client_address: header.client_address,
        time: ClockSample {
            estimate: (header.clock_ms != 0).then_some(UnixMillis(header.clock_ms)),
            wall: UnixMillis(header.wall_clock_ms),
        },
        may_lead: answer.may_lead,
        disk_full: answer.disk_full,
        disk_capacity: answer.disk_capacity_bytes,
        disk_hangs: answer.disk_hangs,
        caught_up: answer.caught_up,
        is_stalled: answer.is_stalled,
        refused: answer.refused,
        seeds: answer.seeds,
        active_shards: answer.active_shards,
    })
}

/// Describes why a node did not answer. tonic says only "transport error" and hides the cause in
/// the error's sources.
fn no_answer(address: &str, status: &tonic::Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(source) = cause.source() {
        cause = source;
    }
    match cause.downcast_ref() {
        Some(DialError::Unresolved(why)) => format!("{address} does not resolve: {why}"),
        _ => format!("{address} is unreachable: {cause}"),
    }
}

/// Decodes how far the answering node has come in joining a cluster. `cluster` is from the answer's
/// header.
fn binding(answer: &pb::HelloResponse, cluster: Option<ClusterId>) -> Result<Binding, String> {
    let set = answer.set.as_ref().map(founding_set).transpose()?;
    let cluster_of = |what: &str| {
        cluster.ok_or(format!("the node says that it {what} a cluster, but does not name it"))
    };
    match (answer.state(), set) {
        (pb::BindState::Formatted, _) => Ok(Binding::Formatted),
        (pb::BindState::Promised, Some(set)) => Ok(Binding::Promised(set)),
        (pb::BindState::Bound, founders) => {
            let cluster = cluster_of("is bound to")?;
            if founders.as_ref().is_some_and(|set| set.cluster_id() != cluster) {
                return Err("the node's seed set does not match its cluster id".into());
            }
            Ok(Binding::Bound { cluster, founders })
        }
        (pb::BindState::Left, _) => Ok(Binding::Left { cluster: cluster_of("left")? }),
        (pb::BindState::Promised, None) => {
            Err("the node has agreed to bootstrap a cluster, but does not name its seeds".into())
        }
        (pb::BindState::Unspecified, _) => {
            Err("this release does not know the node's state".into())
        }
    }
}

fn founding_set(set: &pb::SeedSet) -> Result<FoundingSet, String> {
    if set.seeds.len() > MAX_SEEDS {
        return Err(format!(
            "the node's seed set has {} seeds, and at most {MAX_SEEDS} are allowed",
            set.seeds.len()
        ));
    }
    let mut founders = FoundingSet::default();
    for seed in &set.seeds {
        let incarnation = Uuid::from_slice(&seed.incarnation)
            .map_err(|e| format!("the incarnation of seed {} is invalid: {e}", seed.name))?;
        if !is_member_name(&seed.name)
            || founders.0.insert(seed.name.clone(), incarnation).is_some()
        {
            return Err("the node's seed set has an invalid name, or the same name twice".into());
        }
    }
    Ok(founders)
}
