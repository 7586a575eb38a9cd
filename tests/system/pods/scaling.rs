//! Scaling in both directions, and events that must not be mistaken for it.

use std::collections::BTreeSet;

use larder::{
    kubernetes::{ApiError, Desired},
    service::{Administration, Ctx},
    store::Binding,
};

use super::fleet::{
    Fleet, Membership, Options, SOON, Writer, assert_written, converges, eventually, stays, write,
};
use crate::harness::wait::assert_in_time;

const FIVE: [u32; 5] = [0, 1, 2, 3, 4];
const NONE: [u32; 0] = [];

#[tokio::test(flavor = "multi_thread")]
async fn only_scaling_down_changes_the_membership() {
    let mut fleet = Fleet::formed(Options::replicas(5)).await;
    write(&fleet.client(), 0..20).await;
    let members = fleet.settled(&FIVE).await;
    let mut memberships = Vec::new();

    // Restart the last pod, and then the leader.
    for ordinal in [4, fleet.leader().await] {
        assert!(!fleet.prestop(ordinal).await);
        fleet.stop(&[ordinal]).await;
        memberships.push(fleet.memberships(ordinal));
        fleet.start(ordinal).await;
        fleet.ready(&[ordinal]).await;
    }
    // The number of replicas is unknown.
    for error in [ApiError::Denied("no role".into()), ApiError::Unreachable("no route".into())] {
        fleet.api.fail(Some(error));
        assert!(!fleet.prestop(4).await);
        fleet.stop(&[4]).await;
        memberships.push(fleet.memberships(4));
        fleet.api.fail(None);
        fleet.start(4).await;
        fleet.ready(&[4]).await;
    }
    // All pods stop, with or without the StatefulSet, and return on their volumes.
    let deleting = Desired { deleting: true, ..Desired::replicas(5) };
    for gone in [Desired::ABSENT, deleting, Desired::replicas(0)] {
        fleet.api.set_desired(gone);
        assert_eq!(fleet.prestop_all(&FIVE).await, NONE);
        fleet.stop(&FIVE).await;
        memberships.push(fleet.memberships(4));
        fleet.api.set_desired(Desired::replicas(5));
        fleet.start_all(&FIVE).await;
        fleet.ready(&FIVE).await;
    }
    assert_eq!(fleet.settled(&FIVE).await, members);
    assert!(memberships.iter().all(|found| *found == memberships[0]), "{memberships:?}");

    fleet.scale(3);
    assert_eq!(fleet.prestop_all(&[4, 3]).await, [4, 3]);
    fleet.stop(&[3, 4]).await;
    let three: BTreeSet<_> =
        members.into_iter().filter(|(ordinal, ..)| ordinal != "3" && ordinal != "4").collect();
    assert_eq!(fleet.settled(&[0, 1, 2]).await, three);
    for ordinal in [3, 4] {
        assert!(
            matches!(fleet.binding(ordinal), Binding::Left { .. }),
            "{:?}",
            fleet.binding(ordinal)
        );
    }
    assert_eq!(fleet.prestop_all(&[0, 1, 2]).await, NONE);
    assert_written(&fleet.client(), 0..20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_from_five_to_one_keeps_the_data_and_the_quorum() {
    let mut fleet = Fleet::formed(Options::replicas(5)).await;
    // Start with a leader that has to leave.
    fleet.view(0).transfer_leader("3").await.unwrap();
    let writer = Writer::start(fleet.client());
    writer.goes_on(20).await;
    fleet.scale(1);
    let leaving = [1, 2, 3, 4];
    // Each pod stops when its hook is done, while other hooks are still running.
    assert_eq!(fleet.prestop_all(&leaving).await, leaving);
    assert_eq!(fleet.voters(0), ["0"]);
    writer.goes_on(20).await;
    fleet.stop(&leaving).await;
    writer.goes_on(20).await;
    assert_eq!(fleet.settled(&[0]).await.len(), 1);
    for ordinal in leaving {
        assert!(
            matches!(fleet.binding(ordinal), Binding::Left { .. }),
            "{:?}",
            fleet.binding(ordinal)
        );
    }
    // A member that has left rejects requests at once, so no client waits for a timeout.
    assert_in_time("the slowest write", writer.slowest(), SOON / 3);
    writer.all_there(&fleet.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_scaled_away_returns_as_a_new_member() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    write(&fleet.client(), 0..20).await;
    let mut seen = BTreeSet::from([fleet.incarnation(2)]);
    for round in 0..2 {
        let before = fleet.settled(&[0, 1, 2]).await;
        fleet.scale(2);
        assert_eq!(fleet.prestop_all(&[2]).await, [2]);
        fleet.stop(&[2]).await;
        assert_eq!(fleet.settled(&[0, 1]).await.len(), 2);
        write(&fleet.client(), 20 + round * 10..30 + round * 10).await;

        fleet.scale(3);
        fleet.start(2).await;
        fleet.ready(&[0, 1, 2]).await;
        let after = fleet.settled(&[0, 1, 2]).await;
        assert_eq!(fleet.voters(0), ["0", "1", "2"]);
        assert_eq!(after.difference(&before).count(), 1, "{before:?}, {after:?}");
        assert!(seen.insert(fleet.incarnation(2)), "{seen:?}");
        // The node does not restart in a loop.
        let boots = fleet.status(2).boot_counter;
        let remains = || match (
            fleet.members(0) == after,
            fleet.status(2).boot_counter == boots,
            fleet.unready(2),
        ) {
            (true, true, ready) if ready.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        };
        stays("node 2 stays the same member", remains).await;
    }
    assert_written(&fleet.client(), 0..40).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_member_is_retired_only_if_it_was_scaled_away() {
    let mut fleet = Fleet::formed(Options { retire_after_ms: 500, ..Options::replicas(5) }).await;
    write(&fleet.client(), 0..20).await;
    let members = fleet.settled(&FIVE).await;
    let without_4: BTreeSet<u64> =
        members.into_iter().filter(|(ordinal, ..)| ordinal != "4").map(|(_, id, _)| id).collect();

    // Node 3 has been dead for longer, but is still wanted.
    fleet.crash(&[3]).await;
    fleet.scale(4);
    fleet.crash(&[4]).await;
    converges("node 4 to be retired", async || match ids(&fleet.members(0)) {
        now if now == without_4 => Ok(()),
        now => Err(format!("{now:?}")),
    })
    .await;
    let stay = || {
        if ids(&fleet.members(0)) == without_4 {
            Ok(())
        } else {
            Err(format!("{:?}", fleet.members(0)))
        }
    };
    stays("the dead node 3 is still a member", stay).await;
    fleet.start(3).await;
    fleet.ready(&[0, 1, 2, 3]).await;
    assert_eq!(ids(&fleet.settled(&[0, 1, 2, 3]).await), without_4, "node 3 keeps its id");

    // While the API does not answer, no member is retired.
    fleet.crash(&[3]).await;
    fleet.scale(3);
    fleet.api.fail(Some(ApiError::Unreachable("no route".into())));
    let stay = || {
        if ids(&fleet.members(0)) == without_4 {
            Ok(())
        } else {
            Err(format!("{:?}", fleet.members(0)))
        }
    };
    stays("node 3 stays a member while the API does not answer", stay).await;
    fleet.api.fail(None);
    fleet.settled(&[0, 1, 2]).await;
    assert_eq!(fleet.voters(0), ["0", "1", "2"]);
    assert_written(&fleet.client(), 0..20).await;
}

fn ids(members: &Membership) -> BTreeSet<u64> {
    members.iter().map(|(_, id, _)| *id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_retired_while_stopped_returns_as_a_new_member() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    write(&fleet.client(), 0..20).await;
    let old = fleet.incarnation(2);
    fleet.crash(&[2]).await;
    eventually("node 2 to be retired", async || {
        let retired = fleet.view(0).retire("2", Ctx::within(SOON)).await;
        retired.map_err(|error| error.to_string())
    })
    .await;
    // Its data directory does not record the retirement.
    fleet.start(2).await;
    fleet.ready(&[0, 1, 2]).await;
    fleet.settled(&[0, 1, 2]).await;
    assert_ne!(fleet.incarnation(2), old);
    for ordinal in [0, 1, 2] {
        assert_eq!(fleet.client_of(&[ordinal]).members().await.unwrap().members.len(), 3);
    }
    assert_written(&fleet.client(), 0..20).await;
}
