//! Tests that need root: power cuts, full disks, limits of memory and CPU, and Larder as the first
//! process of a container.
//!
//! On a machine that cannot run one of them, the test is reported as ignored, with a line `SKIPPED:
//! ...` that says what is missing. libtest cannot decide that at run time, so these tests use
//! libtest-mimic.
#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test binary: it exports nothing, and a panic is its verdict"
)]

mod busy_nodes;
mod cgroup;
mod crowds;
mod footprint;
mod full_disk;
mod full_memory;
mod memory_limit;
mod overload;
mod power_cut;
mod process_one;

use std::{process::ExitCode, thread, time::Duration};

use cgroup::Version;
use harness::{disk, timed_out};
use larder_harness as harness;
use libtest_mimic::{Arguments, Failed, Trial};

/// The time limit of each test.
const LIMIT: Duration = Duration::from_secs(300);

/// The usual stack size of a main thread.
const STACK_BYTES: usize = 8 << 20;

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Each test uses the whole machine.
    arguments.test_threads = Some(1);
    let power = disk::missing();
    let one = process_one::missing();
    let hostname = process_one::hostname_missing();
    let (memory_one, memory_two) = (cgroup::missing(Version::One), cgroup::missing(Version::Two));
    let any_memory = memory_one.clone().and(memory_two.clone());
    let mut trials = vec![
        trial("power_cut::a_cut_loses_unsynced_data", &power, power_cut::a_cut_loses_unsynced_data),
        trial("power_cut::one_node", &power, || block_on(power_cut::one_node(3))),
        trial("power_cut::all_nodes_at_once", &power, || block_on(power_cut::all_nodes_at_once(3))),
        trial(
            "full_disk::writes_are_refused_while_reads_continue_and_writes_resume",
            &power,
            || block_on(full_disk::writes_are_refused_while_reads_continue_and_writes_resume()),
        ),
        trial("full_disk::leadership_moves_to_a_node_with_room", &power, || {
            block_on(full_disk::leadership_moves_to_a_node_with_room())
        }),
        trial("full_disk::full_nodes_elect_a_leader_for_reads", &power, || {
            block_on(full_disk::full_nodes_elect_a_leader_for_reads())
        }),
        trial("full_disk::a_full_follower_does_not_delay_the_others", &power, || {
            block_on(full_disk::a_full_follower_does_not_delay_the_others())
        }),
        trial(
            "memory_limit::cgroup_v1_it_fills_evicts_and_survives_snapshots",
            &memory_one,
            || block_on(memory_limit::it_fills_evicts_and_survives_snapshots(Version::One)),
        ),
        trial(
            "memory_limit::cgroup_v2_it_fills_evicts_and_survives_snapshots",
            &memory_two,
            || block_on(memory_limit::it_fills_evicts_and_survives_snapshots(Version::Two)),
        ),
        trial("full_memory::snapshots_scans_a_backup_and_an_install", &None, || {
            block_on(full_memory::snapshots_scans_a_backup_and_an_install(500))
        }),
        trial("full_memory::a_move", &None, || block_on(full_memory::a_move())),
        trial("full_memory::large_values_follow_scattered_small_ones", &None, || {
            block_on(full_memory::large_values_follow_scattered_small_ones())
        }),
        trial("full_memory::a_replay_fills_its_gaps", &None, || {
            block_on(full_memory::a_replay_fills_its_gaps())
        }),
        trial("full_memory::the_size_of_values_changes_at_full_speed", &None, || {
            block_on(full_memory::the_size_of_values_changes_at_full_speed())
        }),
        trial("full_memory::huge_replies_and_clients_that_never_read", &None, || {
            block_on(full_memory::huge_replies_and_clients_that_never_read())
        }),
        trial("footprint::files_in_ram_count_and_the_page_cache_does_not", &any_memory, || {
            block_on(footprint::files_in_ram_count_and_the_page_cache_does_not())
        }),
        trial("footprint::an_idle_redis_connection_is_small", &None, || {
            block_on(footprint::an_idle_redis_connection_is_small())
        }),
        trial("footprint::an_idle_grpc_connection_is_small", &None, || {
            block_on(footprint::an_idle_grpc_connection_is_small())
        }),
        trial("footprint::an_idle_node_frees_its_log", &None, || {
            block_on(footprint::an_idle_node_frees_its_log())
        }),
        trial("process_one::sigterm_stops_it_cleanly", &one, || {
            block_on(process_one::sigterm_stops_it_cleanly())
        }),
        trial("process_one::the_hostname_gives_the_name_or_a_clear_error", &hostname, || {
            block_on(process_one::the_hostname_gives_the_name_or_a_clear_error())
        }),
    ];
    let quota = cgroup::Group::with_half_a_core().err();
    trials.extend([
        trial("overload::large_writes_of_clients_that_left_delay_nobody", &quota, || {
            block_on(overload::large_writes_of_clients_that_left_delay_nobody())
        }),
        trial("overload::a_long_deletion_of_a_client_that_left_is_whole", &quota, || {
            block_on(overload::a_long_deletion_of_a_client_that_left_is_whole())
        }),
        trial("overload::some_handshakes_of_a_storm_succeed", &quota, || {
            block_on(overload::some_handshakes_of_a_storm_succeed())
        }),
        trial("overload::no_handshake_of_a_patient_crowd_starves", &quota, || {
            block_on(overload::no_handshake_of_a_patient_crowd_starves())
        }),
        trial("overload::many_lists_of_many_clients_fit_into_memory", &None, || {
            block_on(overload::many_lists_of_many_clients_fit_into_memory())
        }),
    ]);
    let wants_all = arguments.include_ignored;
    for load in busy_nodes::Load::ALL.into_iter().filter(|load| wants_all || load.is_sampled()) {
        let name = format!("busy_nodes::no_election_on_half_a_core::{load:?}");
        trials.push(trial(&name, &quota, move || block_on(load.causes_no_election())));
    }
    if wants_all {
        trials.push(trial("busy_nodes::only_load_brings_in_other_threads", &None, || {
            block_on(busy_nodes::only_load_brings_in_other_threads())
        }));
        trials.push(trial("long::full_memory_of_small_values", &None, || {
            block_on(full_memory::snapshots_scans_a_backup_and_an_install(100))
        }));
    }
    // `--include-ignored` would run them although something is missing.
    if wants_all && power.is_none() {
        trials.push(trial("long::power_cuts", &None, || {
            block_on(power_cut::one_node(5));
            block_on(power_cut::all_nodes_at_once(5));
        }));
    }
    trials.push(trial("crowds::every_stream_has_a_crowd", &None, crowds::every_stream_has_a_crowd));
    trials.push(trial(
        "crowds::every_waiting_command_has_a_crowd",
        &None,
        crowds::every_waiting_command_has_a_crowd,
    ));
    for crowd in crowds::Crowd::all().into_iter().filter(|crowd| wants_all || crowd.is_sampled()) {
        trials.push(trial(&crowd.name(), &None, move || block_on(crowd.run())));
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// A test that is ignored, with a `SKIPPED` line, if something is missing.
fn trial(name: &str, missing: &Option<String>, test: impl FnOnce() + Send + 'static) -> Trial {
    if let Some(missing) = missing {
        println!("SKIPPED: {name}: {missing}");
    }
    // As in libtest, a panic names its test by the name of the thread. tests/run relies on that.
    let thread = thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
    let run = move || thread.spawn(test).unwrap().join().map_err(|_| Failed::without_message());
    Trial::test(name, run).with_ignored_flag(missing.is_some())
}

fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let done = runtime.block_on(async { tokio::time::timeout(LIMIT, test).await });
    runtime.shutdown_background();
    done.unwrap_or_else(|_| timed_out(format!("the test took longer than {LIMIT:?}")));
}
