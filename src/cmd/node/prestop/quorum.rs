//! Checks whether the cluster keeps its quorum if this node stops.
//!
//! Kubernetes replaces the pods of a StatefulSet one by one, but it does not care whether another
//! pod is down already. If this node stopped then, the voters that are left might be no majority:
//! no write would succeed until a pod is back, and a new pod with a wrong image never comes back.
//! So a pod that is to be replaced serves on until the others can do without it.
//!
//! Another voter counts if it is ready, still has its Raft id, and has every entry that was
//! committed at the previous check. A pod without a volume returns as a new member, which has no
//! vote at first.
//!
//! # Not here
//! How long to wait, and whether the other pods stop too (`prestop`).

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::{
    client::{Client, Endpoint, Member},
    state::is_majority,
};

/// How long another node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Once this node has not been ready for this long, it helps nobody and may stop. An election takes
/// less time.
const USELESS_AFTER: Duration = Duration::from_secs(30);

/// The repeated check of the other voters, with what it remembers between two checks.
pub(super) struct Quorum<'a> {
    /// Asks only this node.
    client: &'a Client,
    endpoint: &'a Endpoint,
    /// Since when this node has not been ready.
    unready_since: Option<Instant>,
    /// This node's commit index at the previous check.
    committed: Option<u64>,
}

impl<'a> Quorum<'a> {
    pub(super) fn new(client: &'a Client, endpoint: &'a Endpoint) -> Self {
        Self { client, endpoint, unready_since: None, committed: None }
    }

    /// Why the other voters have no quorum without this node. `None` if this node may stop, also
    /// because it is no voter, is unreachable, or has not been ready for long.
    pub(super) async fn needs_this_node(&mut self) -> Option<String> {
        let me = self.client.status(self.endpoint).await.ok()?;
        if me.ready {
            self.unready_since = None;
        } else if self.unready_since.get_or_insert_with(Instant::now).elapsed() >= USELESS_AFTER {
            return None;
        }
        let members = self.client.members().await.ok()?.members;
        let (mine, others): (Vec<_>, Vec<_>) = members
            .into_iter()
            .filter(|member| member.voter)
            .partition(|member| member.node.id == me.header.node.id);
        if mine.is_empty() {
            return None;
        }
        let now = me.raft.committed_index;
        let committed = self.committed.replace(now).unwrap_or(now);
        let asked = others.iter().map(|member| self.ask(member, committed));
        missing(&join_all(asked).await)
    }

    /// Checks that another voter counts toward the quorum. The error says why it does not.
    async fn ask(&self, member: &Member, committed: u64) -> Result<(), String> {
        let wrong = |why: &str| Err(format!("node {} {why}", member.node.name));
        let Ok(endpoint) = member.client_address.parse() else {
            return wrong("has not reported its address yet");
        };
        match self.client.with_timeout(ANSWER_TIMEOUT).status(&endpoint).await {
            Err(error) => wrong(&format!("is unreachable: {error}")),
            Ok(status) if status.header.node.id != member.node.id => {
                wrong("has lost its data, and the new one has no vote yet")
            }
            Ok(status) if !status.ready => {
                wrong(&format!("is not ready: {}", status.not_ready_because.join("; ")))
            }
            Ok(status) if status.raft.last_log_index < committed => wrong("has not caught up"),
            Ok(_) => Ok(()),
        }
    }
}

/// Why the other voters are no majority without this node. `None` if they are, or never could be:
/// with one or two voters, waiting is no help.
fn missing(others: &[Result<(), String>]) -> Option<String> {
    let voters = others.len() + 1;
    let count = others.iter().filter(|other| other.is_ok()).count();
    if is_majority(count, voters) || !is_majority(others.len(), voters) {
        return None;
    }
    let why: Vec<_> = others.iter().filter_map(|other| other.as_ref().err().cloned()).collect();
    Some(why.join("; "))
}

#[cfg(test)]
mod tests {
    use super::missing;

    #[test]
    fn a_node_is_needed_if_the_others_are_no_majority_but_could_be() {
        for (up, down, needed) in [
            // One or two voters: stopping always takes the majority.
            (0, 0, false),
            (1, 0, false),
            (0, 1, false),
            // Three.
            (2, 0, false),
            (1, 1, true),
            (0, 2, true),
            // Five.
            (4, 0, false),
            (3, 1, false),
            (2, 2, true),
        ] {
            let mut others = vec![Ok(()); up];
            others.extend((0..down).map(|node| Err(format!("node {node} is away"))));
            assert_eq!(missing(&others).is_some(), needed, "{up} up, {down} down");
        }
        let why = missing(&[Err("node 0 is away".into()), Err("node 1 is away".into())]);
        assert_eq!(why.as_deref(), Some("node 0 is away; node 1 is away"));
    }
}
