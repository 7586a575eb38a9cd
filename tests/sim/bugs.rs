//! Which plans can show which planted bug. `tests/sim/run --find` skips the other seeds.

use clap::ValueEnum;
use larder::planted::Bug;

use super::{
    faults::Fault, judges::Judge, milestones::Milestone, operations::Operation, plan::Plan, report,
};

/// Prints the names of all bugs, and of those that the plan can show. `find.py` reads them.
pub fn report_for(plan: &Plan) {
    let (mut known, mut suited) = (Vec::new(), Vec::new());
    for &bug in Bug::value_variants() {
        let Some(is_suited) = can_show(plan, bug) else { continue };
        let name = bug.to_possible_value().unwrap().get_name().to_owned();
        suited.extend(is_suited.then(|| name.clone()));
        known.push(name);
    }
    report(format!("the known bugs are {}", known.join(" ")));
    report(format!("the plan can show {}", suited.join(" ")));
}

/// Whether a run with this plan has a fair chance to show the bug. `None` if it is no bug.
fn can_show(plan: &Plan, bug: Bug) -> Option<bool> {
    let judges = |judge: Judge| plan.judges.contains(&judge);
    let strikes = |faults: &[Fault]| faults.iter().any(|one| plan.faults.contains(one));
    let does = |operation: Operation| plan.operations.contains(&operation);
    let traps = |milestone: Milestone| plan.traps.contains(&milestone);
    let has_shards = plan.shards.len() > 1;
    let has_followers = plan.shards.iter().any(|shard| shard.voters > 1);
    let has_copies = plan.shards.iter().any(|shard| shard.voters + shard.replicas > 1);
    let cuts_power = strikes(&[Fault::PowerCut, Fault::Blackout]);
    let cuts_off = strikes(&[Fault::Isolate, Fault::Deafen, Fault::Mute, Fault::Pause]);
    let wipes = has_copies && (strikes(&[Fault::Wipe]) || does(Operation::Leave));
    let restarts = cuts_power || strikes(&[Fault::Kill, Fault::Crash]) || does(Operation::Restart);
    // Only the writes of this judge fill the log.
    let has_snapshots = judges(Judge::Eviction);
    let splits_reads = judges(Judge::AtomicReads) && plan.threshold_seed.is_some();
    let reads_by_lease = has_followers && plan.read_leases && judges(Judge::FreshReads);
    Some(match bug {
        Bug::LocalRead => has_followers && cuts_off && judges(Judge::FreshReads),
        Bug::TornReads => splits_reads,
        Bug::TornSlots => splits_reads && does(Operation::Spread),
        Bug::AckBeforeSync => cuts_power,
        Bug::IgnoredSyncError | Bug::TrustedPageCache => cuts_power && strikes(&[Fault::FailSyncs]),
        Bug::SnapshotWithoutSessions => has_snapshots && (restarts || wipes),
        Bug::LocalClock => has_copies,
        Bug::LateWrites => {
            let holds_back = strikes(&[Fault::Isolate, Fault::Mute, Fault::CutLink]);
            !has_shards && has_followers && holds_back && plan.transfers_after_faults
        }
        Bug::FrozenWrites | Bug::OutcomesStay | Bug::IncompleteCopy => does(Operation::Move),
        Bug::CommitBeforeHolders => reads_by_lease && strikes(&[Fault::Isolate, Fault::Deafen]),
        Bug::UnappliedIgnored => reads_by_lease,
        Bug::TwoClocks => judges(Judge::Expiry),
        Bug::ReplacedReturns => has_shards && has_copies && plan.recoveries,
        Bug::UnconfirmedDrop => plan.spread_drops,
        Bug::FewNotified => plan.databases > 64 && judges(Judge::Notifications),
        Bug::EmptyLocalReads => judges(Judge::LocalReads) && wipes,
        Bug::EarlyPurge => {
            !has_shards && plan.shards[0].replicas > 0 && has_snapshots && plan.slow_returns
        }
        Bug::FirstPageOnly => judges(Judge::Places) && plan.threshold_seed == Some(0),
        // Other seeds may divide the pipeline where no read follows.
        Bug::OvertakenSearch => {
            judges(Judge::ListSearches) && matches!(plan.threshold_seed, None | Some(0))
        }
        // A shrunk part is smaller than a leaf, and has no fingerprint.
        Bug::WeakFingerprint => judges(Judge::Pending) && plan.threshold_seed.is_none(),
        Bug::RelayedTwice => judges(Judge::Messages) && has_copies,
        Bug::OvertakingReads => judges(Judge::Pipelines),
        Bug::StaleBackup => {
            let lags = strikes(&[Fault::Isolate, Fault::Deafen]);
            judges(Judge::Backups) && !has_shards && has_followers && lags
        }
        Bug::RepeatedChanges | Bug::IgnoredResume => judges(Judge::Watch),
        Bug::DirtyRead => has_followers && plan.round_trip_ms > 0 && judges(Judge::Scripts),
        Bug::UncheckedBatch => judges(Judge::Roles),
        Bug::KeptKeyspace => judges(Judge::Drop) && !has_shards,
        Bug::ClaimedLead => judges(Judge::Replication) && has_followers,
        Bug::RefusedWhenFull => judges(Judge::Eviction),
        Bug::DeniedMove => plan.promises,
        Bug::SkippedKey => plan.witnesses,
        Bug::IgnoredLevel => judges(Judge::FreshReads) && has_copies,
        Bug::WrongPiece => judges(Judge::Values) && plan.threshold_seed == Some(0),
        Bug::DeniedLastStep => has_followers && !has_shards && traps(Milestone::LastPiece),
        Bug::UnsavedVote => traps(Milestone::Vote),
        // A shrunk threshold keeps large replies out of the batch.
        Bug::UnloggedReplies => plan.drills && !has_shards && plan.threshold_seed.is_none(),
        Bug::UnaskedSurvivor => plan.drills && has_shards,
        Bug::BelievedLeader => plan.drills && plan.shards[0].voters == 5,
        Bug::AlteredInstall => has_snapshots && (wipes || has_copies && traps(Milestone::Install)),
        Bug::LaterPage => judges(Judge::Pages) && has_copies,
        Bug::UnguardedPop => judges(Judge::AtomicReads) && has_copies,
        Bug::EarlyNever => has_followers,
        Bug::SkippedChange => judges(Judge::Watch) || judges(Judge::Notifications),
        Bug::RevivedLock => judges(Judge::Locks),
        Bug::SteppedClock => {
            strikes(&[Fault::StepClock]) && (plan.promises || judges(Judge::Locks))
        }
        Bug::LostElement => judges(Judge::Copies),
        Bug::UnmovedDeadline => does(Operation::Move),
        Bug::OverfullDatabases => judges(Judge::Databases),
        Bug::OverfullKeyspace => judges(Judge::Eviction) && !plan.moves_keyspaces(),
        Bug::EmptyAdoption => judges(Judge::Adoption),
        Bug::IgnoredWatch => judges(Judge::Transactions),
        Bug::RenumberedKey => judges(Judge::Rewrites),
        Bug::LateExpiry => judges(Judge::Expiry),
        Bug::UnorderedMessages => judges(Judge::Messages) && has_copies && plan.keeps_owners(),
        Bug::EarlySubscription => {
            judges(Judge::Messages) && has_followers && !has_shards && plan.round_trip_ms > 0
        }
        Bug::AbandonedPop => plan.drills && judges(Judge::Workers),
        Bug::UnconditionalPutBack
        | Bug::StaleCommands
        | Bug::UnawaitedPutBacks
        | Bug::UnfencedWrites => plan.departures,
        Bug::AbortedChanges => judges(Judge::Watch),
        Bug::UnmovedRenewals => judges(Judge::Renewals) && does(Operation::Move),
        // If something has expired, a new leader's reads wait for its first entry anyway.
        Bug::EarlyReads => {
            let expires = [Judge::Expiry, Judge::Locks, Judge::Renewals].into_iter().any(judges);
            plan.drills && plan.round_trip_ms > 0 && !plan.promises && !expires
        }
        // The simulation has no memory limit. `test_permits.py` finds it.
        Bug::UnpermittedReply => return None,
        Bug::NextLevel | Bug::EarlierLevel | Bug::PreviousLevel => return None,
    })
}
