//! What operators do, also in the middle of faults. A request may fail, but must do no harm.

use std::{fmt::Debug, time::Duration};

use larder::proto::{Unary, v1 as pb};
use rand::{random, random_range, seq::IteratorRandom};
use tokio::time::timeout;

use super::{
    judges::FULL,
    pick, report,
    rig::{Rig, random_cap},
};
use crate::{
    harness::{Installation, PATIENCE, Rpc, converges, within},
    shards::support::{A_WHILE, endure, ensure, pace},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// In half of the cases, the first leader soon takes over again.
    TransferLeader,
    /// SIGTERM. The node starts again at the end of the round.
    Restart,
    /// A member leaves. It joins again, without its data, at the end of the round.
    Leave,
    /// From five voters to three, or back. The others return as read replicas.
    ScaleVoters,
    /// That of the keyspace that evicts.
    ChangeMaxMemory,
    /// Gives all shards a max memory, far above their data, until the end of the round.
    ChangeLimits,
    /// Moves a keyspace to another shard, or gathers a spread one there.
    Move,
    CancelMove,
    Spread,
    /// Drains all later shards, and activates all others.
    ScaleShards,
}

impl Operation {
    pub const OF_CLUSTERS: [Self; 4] =
        [Self::TransferLeader, Self::Restart, Self::Leave, Self::ChangeMaxMemory];
    pub const OF_SHARDS: [Self; 5] =
        [Self::Move, Self::Move, Self::CancelMove, Self::Spread, Self::ScaleShards];

    pub async fn begin(self, rig: &mut Rig, shard: usize) {
        let name = pick(&["default", "1", "1", "1", "2", FULL]).to_owned();
        match self {
            Self::TransferLeader => transfer_leader(rig, shard, None).await,
            Self::Restart => {
                let ordinal = rig.victim(shard).await;
                let node = &rig.all.shards[shard].nodes[ordinal];
                if node.runs() && rig.terminated.insert((shard, ordinal)) {
                    report(format!("{self:?} of node {ordinal} of shard {shard}"));
                    node.terminate();
                }
            }
            Self::Leave => {
                let node = rig.victim(shard).await;
                if rig.allow_loss(shard, node) {
                    leave(rig, shard, node).await;
                }
            }
            Self::ScaleVoters => scale_voters(rig, shard).await,
            Self::ChangeLimits => {
                let cap_bytes = random_range(1 << 30..2 << 30);
                rig.is_limited = true;
                self.request(rig, shard, pb::SetLimitsRequest { cap_bytes, evict: random() });
            }
            Self::ChangeMaxMemory => self.request(rig, shard, random_cap()),
            Self::Move | Self::CancelMove => {
                let target = other_shard(rig, shard, &name).await;
                if name != FULL {
                    rig.start_burst(&name, 60).await;
                }
                let request = pb::MoveKeyspaceRequest { name, shard: target, cancel: false };
                Self::Move.request(rig, shard, request.clone());
                if matches!(self, Self::CancelMove) {
                    endure(Duration::from_millis(random_range(0..300))).await;
                    self.request(rig, shard, pb::MoveKeyspaceRequest { cancel: true, ..request });
                }
            }
            Self::Spread => {
                let request = pb::SpreadKeyspaceRequest { name, force: true, split_multi: None };
                self.request(rig, shard, request);
            }
            Self::ScaleShards => {
                report(format!("{self:?} to {}", shard + 1));
                rig.active_shards = shard + 1;
                rig.write_scale_files();
            }
        }
    }

    /// Sends a request to a node of the shard, without waiting for the reply.
    fn request<M: Unary + Debug + 'static>(self, rig: &mut Rig, shard: usize, request: M) {
        let cluster = &rig.all.shards[shard];
        let reply = self.send(cluster.client(random_range(0..cluster.nodes.len())), shard, request);
        rig.requests.spawn(reply);
    }

    async fn send<M: Unary + Debug + 'static>(self, client: Rpc, shard: usize, request: M) {
        let what = format!("{self:?} at shard {shard}: {request:?}");
        match client.call(request).await {
            Ok(_) => report(what),
            Err(failure) => report(format!("failed: {what}: {failure}")),
        }
    }
}

/// Asks a node to leave, and wipes it even if that fails. Returns whether it has left.
async fn leave(rig: &mut Rig, shard: usize, node: usize) -> bool {
    let left = rig.all.shards[shard].client(node).call(pb::LeaveRequest {}).await.map(drop);
    report(format!("Leave of node {node} of shard {shard}: {left:?}"));
    rig.terminated.insert((shard, node));
    rig.kill(shard, node);
    rig.all.shards[shard].nodes[node].wipe();
    left.is_ok()
}

/// The shard must have at least five nodes. A quorum of five voters survives the loss of two.
async fn scale_voters(rig: &mut Rig, shard: usize) {
    let mut voters = rig.voters[shard].clone();
    let changed = if voters.len() == 5 {
        voters.split_off(3)
    } else {
        let nodes = 0..rig.machines[shard].len();
        let replicas: Vec<_> = nodes.filter(|node| !voters.contains(node)).take(2).collect();
        voters.extend(&replicas);
        replicas
    };
    if rig.allow_loss(shard, changed[0]) {
        report(format!("ScaleVoters of shard {shard} to {}", voters.len()));
        for node in changed {
            if !leave(rig, shard, node).await {
                rig.unretired.insert((shard, node));
            }
        }
        // A node that votes again replaces its old incarnation.
        rig.unretired.retain(|(of, node)| *of != shard || !voters.contains(node));
        rig.voters[shard] = voters;
        rig.configure();
    }
}

/// Does what `larder member retire` does, until no voter has this node's name. Only then the node
/// can join as a read replica.
pub async fn retire_voter(client: Rpc, node: usize) {
    let (name, mut ticks) = (node.to_string(), pace(10));
    converges(&format!("the retirement of voter {node}"), PATIENCE, async || {
        ticks.tick().await;
        // A node that has just started may not know the members.
        ensure(client.status().await?.ready, "the node is not ready")?;
        let members = client.call(pb::MembersRequest::default()).await?.members;
        let mut voters = members.into_iter().filter(|one| one.voter).filter_map(|one| one.node);
        if voters.any(|voter| voter.name == name) {
            client.call(pb::RetireMemberRequest { name: name.clone() }).await?;
            report(format!("voter {node} is retired"));
        }
        Ok(())
    })
    .await;
}

/// Asks the leader to hand over, to any voter or to one that is not the `victim` of a fault.
pub async fn transfer_leader(rig: &mut Rig, shard: usize, victim: Option<usize>) {
    let transfer = async |rig: &mut Rig, at: Option<usize>, to: Option<usize>| {
        let cluster = &rig.all.shards[shard];
        let client = cluster.client(at.unwrap_or_else(|| random_range(0..cluster.nodes.len())));
        let name = to.map(|to| to.to_string()).unwrap_or_default();
        let request = pb::TransferLeaderRequest { name };
        let mut reply = Box::pin(Operation::TransferLeader.send(client, shard, request));
        if timeout(A_WHILE, &mut reply).await.is_err() {
            rig.requests.spawn(reply);
        }
    };
    let first = rig.leader(shard).await;
    let others = rig.voters[shard].iter().map(|&voter| Some(voter));
    let second = others.filter(|one| ![first, victim].contains(one)).choose(&mut rand::rng());
    transfer(rig, first, second.flatten().filter(|_| victim.is_some())).await;
    if first.is_some() && random() {
        endure(Duration::from_millis(random_range(0..pick(&[100, 1000])))).await;
        let second = rig.leader(shard).await;
        transfer(rig, second, first).await;
    }
}

/// A shard that does not own the keyspace, as far as the shard `asked` knows.
async fn other_shard(rig: &Rig, asked: usize, name: &str) -> u32 {
    let client = rig.all.shards[asked].client(0);
    let listed = client.send(within(A_WHILE, pb::ListShardsRequest {})).await.unwrap_or_default();
    let count = rig.all.shards.len() as u32;
    match Installation::places(&listed.shards, name)[..] {
        [(owner, _)] => (owner + random_range(1..count)) % count,
        _ => random_range(0..count),
    }
}
