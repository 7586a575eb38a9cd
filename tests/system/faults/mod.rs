//! Faults between and below real processes: networks that cut, slow down or lose messages, disks
//! that fail or hang, and wrong clocks.
//!
//! Each scenario also shows that it can fail. It runs again on a cluster with a bug, which it must
//! find (`larder::planted`). `tests/system/faults/long` runs the random mix of all faults for as
//! long as you want.

mod dates;
mod fault;
mod hung_disk;
mod idle_failure;
mod large_values;
pub mod leases;
mod lost_pages;
mod mix;
mod paused_apply;
mod replicas;
mod rig;
mod scenarios;
mod slow_voters;
mod zones;

use rig::Rig;

/// What a scenario found, if the cluster broke its promise.
type Verdict = Result<(), String>;

/// Runs a scenario on a sound cluster, which must pass. Then runs it on one with this bug, of which
/// the scenario must say `finding`.
async fn prove(bug: &str, finding: &str, scenario: impl AsyncFn(&mut Rig) -> Verdict) {
    let mut rig = Rig::start(&[]).await;
    scenario(&mut rig).await.unwrap();
    rig.cluster.converged().await;
    drop(rig);
    if cfg!(debug_assertions) {
        let mut rig = Rig::start(&["--plant", bug]).await;
        let found = scenario(&mut rig).await.expect_err("the scenario misses the bug");
        assert!(found.contains(finding), "it finds something else: {found}");
        println!("found {bug}: {found}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_its_peers_answers_no_stale_read() {
    prove("local-read", "stale", scenarios::a_leader_without_its_peers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_in_another_zone_answers_no_stale_read() {
    let mut rig = Rig::prepare(&[], 1);
    rig.network.set_round_trip(rig::BETWEEN_ZONES);
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
    scenarios::a_leader_without_its_peers(&mut rig).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_acknowledged_before_its_sync() {
    prove("ack-before-sync", "before any disk had it", scenarios::disks_that_hang).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_shows_and_does_not_lead() {
    hung_disk::of_the_leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_finds_a_hung_disk_of_an_idle_cluster() {
    hung_disk::of_an_idle_cluster().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_sync_stops_the_node() {
    prove("ignored-sync-error", "goes on", scenarios::a_disk_that_fails).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrected_date_changes_no_time_to_live() {
    for (days, while_down) in [(-30, false), (-30, true), (30, false)] {
        dates::are_corrected(days, while_down).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_to_a_shard_with_another_date_changes_no_time_to_live() {
    dates::differ_between_shards().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrected_date_counts_before_a_shard_has_answered() {
    dates::count_before_a_shard_has_answered().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_after_a_failed_sync_saves_what_it_found_in_the_page_cache() {
    lost_pages::after_any_failed_sync().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_write_is_recognized_after_a_snapshot() {
    prove("snapshot-without-sessions", "the retry", scenarios::a_retry_after_a_snapshot).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_arrives_late_counts_once() {
    prove("late-writes", "counts twice", scenarios::a_write_that_arrives_late).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_wall_clock_neither_expires_nor_keeps_a_key() {
    prove("local-clock", "is gone", scenarios::wrong_wall_clocks).await;
}
