//! This node's answer to Hello. `peers::hello` asks.

use crate::{
    proto::raft as pb,
    raft::node::Node,
    store::{Binding, raft_id},
};

/// This node's answer. `header` has no receiver, and `node` exists once Raft runs. The caller fills
/// in `refused` and `active_shards`.
pub(crate) fn answer(
    mut header: pb::PeerHeader,
    binding: &Binding,
    seeds: &[String],
    node: Option<&Node>,
) -> pb::HelloResponse {
    let (state, set) = match binding {
        Binding::Formatted => (pb::BindState::Formatted, None),
        Binding::Promised(set) => (pb::BindState::Promised, Some(set)),
        Binding::Bound { founders, .. } => (pb::BindState::Bound, founders.as_ref()),
        // A superseded directory is never served, so no caller sees this state.
        Binding::Left { .. } | Binding::Superseded { .. } => (pb::BindState::Left, None),
    };
    let seed = |name: &str, incarnation: [u8; 16], raft_id: u64| pb::Seed {
        name: name.into(),
        incarnation: incarnation.to_vec().into(),
        raft_id,
    };
    let set = set.map(|set| pb::SeedSet {
        seeds: set.0.iter().map(|(name, i)| seed(name, *i.as_bytes(), raft_id(*i))).collect(),
    });
    let members = node.map(|node| node.metrics().membership_config).map(|membership| {
        membership.nodes().map(|(id, peer)| seed(&peer.name, peer.incarnation, *id)).collect()
    });
    // A node that left does not speak for its cluster any more, but still names it.
    if let Binding::Left { cluster } = binding {
        header.cluster_id = cluster.0.to_vec().into();
    }
    pb::HelloResponse {
        header: Some(header),
        state: state.into(),
        set,
        leader: node.and_then(|n| n.leader()).map_or(0, |leader| leader.id),
        last_log_index: node.and_then(|n| n.log().last()).map_or(0, |at| at.index),
        members: members.unwrap_or_default(),
        may_lead: node.is_some_and(|node| node.may_lead()),
        disk_full: node.is_some_and(|node| !node.log().free_space_ok()),
        disk_capacity_bytes: node.map(|node| node.log().data_capacity()),
        disk_hangs: node.is_some_and(|node| node.log().hung_for().is_some()),
        caught_up: node.is_some_and(Node::is_caught_up),
        is_stalled: node.is_some_and(Node::is_stalled),
        refused: String::new(),
        active_shards: 0,
        seeds: match binding {
            Binding::Formatted | Binding::Promised(_) => seeds.to_vec(),
            Binding::Bound { .. } | Binding::Left { .. } | Binding::Superseded { .. } => Vec::new(),
        },
    }
}
