//! Clocks: pods in the wrong year, and a cluster that is idle for hours.

use std::time::Duration;

use super::fleet::{Fleet, Options, SOON, World, converges, eventually, write};
use larder::service::Administration;

const HOUR: Duration = Duration::from_secs(3600);
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// Checks that the replicated clock is right on every node, apart from the time that the test has
/// taken so far.
async fn is_right(fleet: &Fleet, world: &World) {
    for ordinal in fleet.running() {
        converges(&format!("node {ordinal} to know the time"), async || {
            let (clock, truth) = (fleet.status(ordinal).clock_ms, world.now_ms());
            let late = truth - clock;
            if (-1_000..SOON.as_millis() as i64).contains(&late) {
                Ok(())
            } else {
                Err(format!("late by {late} ms"))
            }
        })
        .await;
    }
}

/// Makes this member the leader.
async fn lead(fleet: &Fleet, ordinal: &str) {
    eventually("the leader transfer", async || {
        fleet.view(0).transfer_leader(ordinal).await.map_err(|error| error.to_string())
    })
    .await;
}

/// Writes a key through every node.
async fn write_everywhere(fleet: &Fleet) {
    for ordinal in fleet.running() {
        write(&fleet.client_of(&[ordinal]), ordinal..ordinal + 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_pod_in_the_wrong_year_does_no_harm_even_as_the_leader() {
    for wrong_ms in [-20 * YEAR_MS, 20 * YEAR_MS] {
        let mut fleet = Fleet::new(Options::replicas(3));
        let world = fleet.world.clone();
        world.set_wall(1, wrong_ms);
        fleet.start_all(&[0, 1, 2]).await;
        fleet.ready(&[0, 1, 2]).await;
        write_everywhere(&fleet).await;
        is_right(&fleet, &world).await;
        lead(&fleet, "1").await;
        write_everywhere(&fleet).await;
        is_right(&fleet, &world).await;
        let metrics = fleet.http(1, "/metrics").await;
        let ahead = metrics
            .lines()
            .find_map(|l| l.strip_prefix("larder_clock_ahead_milliseconds "))
            .unwrap();
        let ahead: i64 = ahead.parse().unwrap();
        assert!((ahead + wrong_ms).abs() < 60_000, "{ahead}");

        // After a restart of all nodes none has a reference time, so the median of their clocks
        // counts again.
        fleet.stop(&[0, 1, 2]).await;
        world.pass(HOUR);
        fleet.start_all(&[0, 1, 2]).await;
        fleet.ready(&[0, 1, 2]).await;
        write_everywhere(&fleet).await;
        is_right(&fleet, &world).await;
        fleet.stop(&[0, 1, 2]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_hours_count_even_if_two_of_three_nodes_restart_with_wrong_clocks() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    let world = fleet.world.clone();
    write_everywhere(&fleet).await;
    is_right(&fleet, &world).await;
    let leader = fleet.leader().await;

    world.pass(5 * HOUR);
    // The wall clocks go back to the time of the last entry.
    (0..3).for_each(|ordinal| world.set_wall(ordinal, -5 * HOUR.as_millis() as i64));
    let restarted = [leader, (leader + 1) % 3];
    fleet.crash(&restarted).await;
    fleet.start_all(&restarted).await;
    fleet.ready(&[0, 1, 2]).await;
    for leader in ["0", "1", "2"] {
        lead(&fleet, leader).await;
        write_everywhere(&fleet).await;
        for ordinal in 0..3 {
            // At most one percent of the idle hours, plus the time that the test has taken since
            // the last write.
            let most = (5 * HOUR / 100 + SOON).as_millis() as i64;
            converges("the hours to have passed", async || {
                match world.now_ms() - fleet.status(ordinal).clock_ms {
                    late if late.abs() < most => Ok(()),
                    late => Err(format!("node {ordinal} is late by {late} ms")),
                }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn time_advances_for_readers_without_writes() {
    let fleet = Fleet::formed(Options::replicas(3)).await;
    write_everywhere(&fleet).await;
    fleet.world.pass(HOUR);
    for ordinal in 0..3 {
        // Every node has heard the leader's clock, before or after the hour.
        converges("an hour to have passed", async || {
            let (now, applied) =
                (fleet.cache(ordinal).replica().now().unwrap().0, fleet.status(ordinal).clock_ms);
            let late = fleet.world.now_ms() - now;
            // The applied clock stands still because nothing is due.
            if late.abs() < 60_000 && now - applied > 50 * 60_000 {
                Ok(())
            } else {
                Err(format!("late by {late} ms"))
            }
        })
        .await;
    }
}
