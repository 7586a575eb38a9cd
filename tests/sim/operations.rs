//! What operators do, also in the middle of faults. A request may fail, but must do no harm.

use std::{fmt::Debug, time::Duration};

use larder::proto::{Unary, v1 as pb};
use rand::{random, random_range};

use super::{
    judges::FULL,
    pick, report,
    rig::{Rig, random_cap},
};
use crate::{
    harness::{Installation, within},
    shards::support::{A_WHILE, endure},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// In half of the cases, the first leader soon takes over again.
    TransferLeader,
    /// SIGTERM. The node starts again at the end of the round.
    Restart,
    /// A member leaves. It joins again, without its data, at the end of the round.
    Leave,
    ChangeMaxMemory,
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
            Self::TransferLeader => {
                let first = rig.leader(shard).await;
                self.request_at(rig, (shard, first), pb::TransferLeaderRequest::default());
                if let Some(name) = first.filter(|_| random()).map(|first| first.to_string()) {
                    endure(Duration::from_millis(random_range(0..1000))).await;
                    let second = rig.leader(shard).await;
                    self.request_at(rig, (shard, second), pb::TransferLeaderRequest { name });
                }
            }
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
                    let left = rig.all.shards[shard].client(node).call(pb::LeaveRequest {}).await;
                    report(format!(
                        "{self:?} of node {node} of shard {shard}: {:?}",
                        left.map(drop)
                    ));
                    rig.terminated.insert((shard, node));
                    rig.kill(shard, node);
                    rig.all.shards[shard].nodes[node].wipe();
                }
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
        self.request_at(rig, (shard, None), request);
    }

    /// The same, to this node if there is one.
    fn request_at<M: Unary + Debug + 'static>(
        self,
        rig: &mut Rig,
        (shard, node): (usize, Option<usize>),
        request: M,
    ) {
        let cluster = &rig.all.shards[shard];
        let client = cluster.client(node.unwrap_or_else(|| random_range(0..cluster.nodes.len())));
        let what = format!("{self:?} at shard {shard}: {request:?}");
        rig.requests.spawn(async move {
            match client.call(request).await {
                Ok(_) => report(what),
                Err(failure) => report(format!("failed: {what}: {failure}")),
            }
        });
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
