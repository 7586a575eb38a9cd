//! Asks the voters for their terms, to confirm a read.
//!
//! A probe changes nothing on the voter, so it costs less than a heartbeat, and grants no lease.
//! Probes also overlap, whereas openraft sends a member one heartbeat at a time.
//!
//! A quorum is enough. So a round first asks only the voters that were quickest when all were
//! last asked.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};

use crate::{
    error::NodeRef,
    raft::{
        peers::{Peers, client::MemberClient},
        quorum::Witness,
    },
};

/// How long a voter may take to answer, and the pause after it has failed to.
const PATIENCE: Duration = Duration::from_secs(1);
/// The most unanswered probes of one voter.
const MAX_UNANSWERED: usize = 64;

/// After this time all voters are asked again, because another one may be quicker by now.
const QUICKEST_LIFETIME: Duration = Duration::from_millis(100);

/// The probes of a leader.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    probed: Mutex<HashMap<u64, Probed>>,
    /// The voters whose answers confirmed the last round that asked all, and when that was.
    quickest: Mutex<Option<(Arc<[NodeRef]>, Instant)>>,
}

#[derive(Debug, Default)]
struct Probed {
    unanswered: usize,
    /// Set after a failure: the voter is down, or runs a release without probes.
    paused_until: Option<Instant>,
}

impl Probes {
    /// The voters to ask first, unless it is time to ask all. They may be no quorum any more.
    pub(crate) fn quickest(&self, now: Instant) -> Option<Arc<[NodeRef]>> {
        let (voters, noted) = self.quickest.lock().clone()?;
        (now < noted + QUICKEST_LIFETIME).then_some(voters)
    }

    /// Notes which of all `voters` were the first to confirm a round.
    pub(crate) fn note_quickest(&self, voters: &[NodeRef], witnesses: &[Witness]) {
        let confirmed = |voter: &&NodeRef| witnesses.iter().any(|one| one.member == voter.id);
        let quickest = voters.iter().filter(confirmed).cloned().collect();
        *self.quickest.lock() = Some((quickest, Instant::now()));
        let mut probed = self.probed.lock();
        probed.retain(|id, one| one.unanswered > 0 || voters.iter().any(|voter| voter.id == *id));
    }

    /// Asks these voters, and returns their answers as they arrive.
    pub(crate) fn send(
        self: &Arc<Self>,
        peers: &Arc<Peers>,
        voters: &[NodeRef],
    ) -> mpsc::UnboundedReceiver<Witness> {
        let ((answer, answers), now) = (mpsc::unbounded_channel(), Instant::now());
        let mut all = self.probed.lock();
        for voter in voters {
            let probed = all.entry(voter.id).or_default();
            if probed.unanswered == MAX_UNANSWERED || probed.paused_until > Some(now) {
                continue;
            }
            probed.unanswered += 1;
            let (probes, peers, answer) = (self.clone(), peers.clone(), answer.clone());
            let voter = voter.clone();
            // The call outlives the read, because HTTP/2 servers close a connection on which many
            // calls are cancelled.
            tokio::spawn(async move {
                let witness = MemberClient::new(&peers, &voter, None).term(now + PATIENCE).await;
                if let Some(probed) = probes.probed.lock().get_mut(&voter.id) {
                    probed.unanswered -= 1;
                    probed.paused_until = witness.is_err().then(|| Instant::now() + PATIENCE);
                }
                // The read may have its quorum already.
                let _ = witness.map(|witness| answer.send(witness));
            });
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_was_late_once_is_asked_again() {
        let (probes, before) = (Probes::default(), Instant::now());
        let voters = [1, 2].map(|id| NodeRef { id, name: id.to_string() });
        assert_eq!(probes.quickest(before), None);
        probes.note_quickest(&voters, &[Witness { member: 2, term: 1 }]);
        assert_eq!(probes.quickest(before).as_deref(), Some(&voters[1..]));
        assert_eq!(probes.quickest(Instant::now() + QUICKEST_LIFETIME), None);
    }
}
