use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use uuid::Uuid;

use super::*;
use crate::time::SinceBoot;

const SECOND: u64 = 1000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;
/// A day in 2023.
pub(crate) const NOW: i64 = 1_700_000_000_000;

/// Clocks that a test moves.
#[derive(Debug)]
pub(crate) struct TestClock {
    wall: AtomicI64,
    monotonic_us: AtomicU64,
    /// The rate of the wall clock, in percent.
    rate: AtomicI64,
    boot: AtomicU64,
}

impl TestClock {
    pub(crate) fn at(wall: i64) -> Arc<Self> {
        Arc::new(Self {
            wall: wall.into(),
            monotonic_us: 0.into(),
            rate: 100.into(),
            boot: 1.into(),
        })
    }

    /// Lets so many milliseconds of true time pass.
    pub(crate) fn pass(&self, ms: u64) {
        self.monotonic_us.fetch_add(ms * 1000, Ordering::Relaxed);
        let rate = self.rate.load(Ordering::Relaxed);
        self.wall.fetch_add(i64::try_from(ms).unwrap() * rate / 100, Ordering::Relaxed);
    }

    fn pass_us(&self, us: u64) {
        self.monotonic_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Restarts the machine, so that the time since its start says nothing of an earlier one.
    pub(crate) fn reboot(&self) {
        self.boot.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn step(&self, ms: i64) {
        self.wall.fetch_add(ms, Ordering::Relaxed);
    }

    fn run_at(&self, percent: i64) {
        self.rate.store(percent, Ordering::Relaxed);
    }
}

impl Clock for TestClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis(self.wall.load(Ordering::Relaxed))
    }

    fn monotonic(&self) -> Duration {
        Duration::from_micros(self.monotonic_us.load(Ordering::Relaxed))
    }

    fn since_boot(&self) -> Option<SinceBoot> {
        let boot = Uuid::from_u128(self.boot.load(Ordering::Relaxed).into());
        Some(SinceBoot { boot, passed: self.monotonic() })
    }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap()
}

/// The clocks of a cluster's members, without the network. One member may lead.
struct Members {
    machines: Vec<Arc<TestClock>>,
    clocks: Vec<SlewedClock>,
    leader: Option<usize>,
    term: u64,
    /// The replicated clock.
    replicated: UnixMillis,
    /// True time since the test began, in milliseconds.
    passed: u64,
}

impl Members {
    fn at(walls: &[i64]) -> Self {
        let machines: Vec<_> = walls.iter().map(|wall| TestClock::at(*wall)).collect();
        let clocks = machines.iter().map(|machine| SlewedClock::new(machine.clone())).collect();
        Self { machines, clocks, leader: None, term: 0, replicated: UnixMillis(0), passed: 0 }
    }

    fn pass(&mut self, ms: u64) {
        self.passed += ms;
        self.machines.iter().for_each(|machine| machine.pass(ms));
    }

    /// Restarts a member: the wall clock goes on, the anchor is lost.
    fn restart(&mut self, member: usize) {
        self.clocks[member] = SlewedClock::new(self.machines[member].clone());
        if self.leader == Some(member) {
            self.leader = None;
        }
    }

    /// `member` becomes the leader after it asked the members `answering`. It commits an entry if
    /// it had to begin an anchor.
    fn elect(&mut self, member: usize, answering: &[usize]) {
        self.ask(member, answering);
        if !self.clocks[member].is_settled() {
            self.write();
        }
    }

    /// `member` becomes the leader after it asked the members `answering`.
    fn ask(&mut self, member: usize, answering: &[usize]) {
        self.term += 1;
        if !self.clocks[member].counts_in(self.term) {
            let samples: Vec<_> = answering
                .iter()
                .map(|i| ClockSample {
                    estimate: self.clocks[*i].estimate(),
                    wall: self.clocks[*i].wall(),
                })
                .collect();
            self.clocks[member].begin(initial_clock(&samples, self.replicated), self.term);
        }
        self.leader = Some(member);
    }

    /// The leader writes an entry, and all members apply it.
    fn write(&mut self) -> UnixMillis {
        let stamp = self.clocks[self.leader.unwrap()].stamp(self.term).unwrap();
        self.replicated = self.replicated.max(stamp);
        self.clocks.iter().for_each(|clock| clock.applied(self.replicated, Some(self.term)));
        self.replicated
    }

    fn heartbeat(&self) {
        let leader = self.leader.unwrap();
        let clock = self.clocks[leader].announce().unwrap();
        self.clocks
            .iter()
            .enumerate()
            .filter(|(i, _)| *i != leader)
            .for_each(|(_, other)| other.hear(clock));
    }

    /// Lets time pass with heartbeats, but without an entry.
    fn idle(&mut self, ms: u64) {
        for _ in 0..100 {
            self.pass(ms / 100);
            self.heartbeat();
        }
    }

    /// Changes the machines, then runs the cluster for `ms`. Returns how far the replicated clock
    /// went.
    fn went_on(&mut self, ms: u64, change: impl Fn(&TestClock)) -> i64 {
        let before = self.write().0;
        self.machines.iter().for_each(|machine| change(machine));
        let steps = 1000;
        for _ in 0..steps {
            self.pass(ms / steps);
            self.heartbeat();
            let last = self.replicated;
            assert!(self.write() >= last);
        }
        self.replicated.0 - before
    }
}

/// Whether the clock is within one percent of true time, and a millisecond of rounding.
fn within_a_percent(clock: i64, truth: u64) -> bool {
    (clock - signed(truth)).abs() <= signed(truth) / 100 + 1
}

#[test]
fn a_correct_wall_clock_is_followed() {
    let mut members = Members::at(&[NOW; 3]);
    members.elect(0, &[0, 1, 2]);
    assert_eq!(members.write(), UnixMillis(NOW));
    members.went_on(HOUR, |_| ());
    assert_eq!(members.replicated, UnixMillis(NOW + signed(HOUR)));
}

#[test]
fn a_wrong_wall_clock_changes_a_time_to_live_by_one_percent_at_most() {
    type Change = fn(&TestClock);
    let changes: [(&str, Change); 6] = [
        ("an hour ahead", |c| c.step(signed(HOUR))),
        ("an hour back", |c| c.step(-signed(HOUR))),
        ("half the rate", |c| c.run_at(50)),
        ("double rate", |c| c.run_at(200)),
        ("the year 1970", |c| c.step(-NOW)),
        ("30 years ahead", |c| c.step(30 * 365 * signed(DAY))),
    ];
    for (what, change) in changes {
        for ms in [SECOND, 100 * SECOND, HOUR, DAY] {
            let mut members = Members::at(&[NOW; 3]);
            members.elect(0, &[0, 1, 2]);
            let went_on = members.went_on(ms, change);
            assert!(within_a_percent(went_on, ms), "{what}: {went_on} of {ms} ms");
        }
    }
}

#[test]
fn a_clock_that_was_wrong_comes_back_slowly() {
    let mut members = Members::at(&[NOW; 3]);
    members.elect(0, &[0, 1, 2]);
    members.write();
    members.machines.iter().for_each(|m| m.step(10 * 1000));
    members.idle(2 * 1000 * SECOND);
    let (clock, wall) = (members.write(), members.machines[0].wall());
    assert_eq!(clock, wall, "one percent of 2,000 s makes up for 10 s");
}

#[test]
fn thousands_of_stamps_a_second_lose_nothing() {
    let machine = TestClock::at(NOW);
    let clock = SlewedClock::new(machine.clone());
    clock.begin(UnixMillis(NOW), 1);
    // The wall clock stands still, so the clock runs at its slowest.
    for _ in 0..1_000_000 {
        machine.pass_us(70);
        clock.stamp(1);
    }
    let truth = 70_000;
    assert!(clock.stamp(1).unwrap().0 - NOW >= truth * 99 / 100 - 1);
}

#[test]
fn after_a_restart_of_all_nodes_the_median_wall_clock_counts_but_time_never_goes_back() {
    let mut members = Members::at(&[NOW, NOW + 5, 0]);
    members.elect(2, &[0, 1, 2]);
    assert_eq!(
        members.write(),
        UnixMillis(NOW),
        "the one in the wrong year leads, and two are right"
    );
    members.pass(SECOND);
    (0..3).for_each(|i| members.restart(i));
    members.elect(0, &[0, 1, 2]);
    assert_eq!(members.write(), UnixMillis(NOW + signed(SECOND)));
    (0..3).for_each(|i| members.restart(i));
    members.machines.iter().for_each(|machine| machine.step(-signed(HOUR)));
    members.elect(1, &[0, 1, 2]);
    let held = members.replicated;
    assert_eq!(members.write(), held, "it never goes back");
    members.pass(SECOND);
    assert!(within_a_percent(members.write().0 - held.0, SECOND));
}

#[test]
fn the_median_of_an_even_number_is_the_lower_one() {
    let seen = |walls: &[i64]| -> Vec<_> {
        walls.iter().map(|wall| ClockSample { estimate: None, wall: UnixMillis(*wall) }).collect()
    };
    let reading = |walls: &[i64], applied| initial_clock(&seen(walls), UnixMillis(applied)).0;
    assert_eq!(reading(&[7], 0), 7);
    assert_eq!(reading(&[9, 1], 0), 1);
    assert_eq!(reading(&[9, 1, 5], 0), 5);
    assert_eq!(reading(&[9, 1, 5, 6], 0), 5);
    assert_eq!((reading(&[9, 1, 5], 6), reading(&[], 4)), (6, 4));
    let mut one_knows = seen(&[9, 9, 9]);
    one_knows[1].estimate = Some(UnixMillis(3));
    assert_eq!(initial_clock(&one_knows, UnixMillis(0)), UnixMillis(3));
}

#[test]
fn an_idle_cluster_keeps_its_time_when_two_of_three_members_restart() {
    // All wall clocks are set back by hours while the cluster idles, so restarted members read a
    // wrong time.
    let mut members = Members::at(&[NOW; 3]);
    members.elect(0, &[0, 1, 2]);
    let before = members.write();
    members.idle(5 * HOUR);
    members.machines.iter().for_each(|machine| machine.step(-signed(5 * HOUR)));
    members.restart(1);
    members.restart(0);
    // Nothing was written meanwhile. Only the member that kept running knows of the five hours.
    members.elect(1, &[0, 1, 2]);
    let went_on = members.write().0 - before.0;
    assert!(within_a_percent(went_on, 5 * HOUR), "{went_on}");

    // A member that only applied old entries has no anchor.
    members.restart(0);
    members.clocks[0].applied(before, Some(members.term));
    assert!(!members.clocks[0].is_settled());
}

/// The wall clocks of members 0 and 1 are an hour ahead. Member 0 led, and began with that time,
/// but committed nothing. Then member 2 led, and began with the right time.
fn begun_twice() -> Members {
    let ahead = NOW + signed(HOUR);
    let mut members = Members::at(&[ahead, ahead, NOW]);
    members.ask(0, &[0, 1]);
    assert_eq!(members.clocks[0].stamp(members.term), Some(UnixMillis(ahead)));
    members.elect(2, &[0, 2]);
    assert_eq!(
        members.write(),
        UnixMillis(NOW),
        "the time that member 0 began with does not count"
    );
    members
}

#[test]
fn a_deposed_leader_adopts_the_clock_of_the_next_one() {
    let mut members = begun_twice();
    members.heartbeat();
    members.pass(SECOND);
    members.elect(0, &[0, 1, 2]);
    assert!(within_a_percent(members.write().0 - NOW, SECOND));
}

#[test]
fn a_deposed_leader_that_heard_no_other_asks_the_members_again() {
    let mut members = begun_twice();
    members.pass(SECOND);
    assert_eq!(members.clocks[0].stamp(members.term + 1), None);
    members.elect(0, &[0, 2]);
    assert!(within_a_percent(members.write().0 - NOW, SECOND));
}

#[test]
fn a_leader_that_was_cut_off_does_not_bring_its_own_time_back() {
    let mut members = Members::at(&[NOW; 3]);
    members.elect(0, &[0, 1, 2]);
    members.write();
    members.machines[0].step(signed(HOUR));
    // It keeps stamping entries, alone, while another member becomes the leader.
    for _ in 0..150 {
        members.pass(SECOND);
        members.clocks[0].stamp(members.term);
    }
    members.elect(1, &[1, 2]);
    let before = members.write();
    members.heartbeat();
    members.pass(SECOND);
    members.elect(0, &[0, 1, 2]);
    let went_on = members.write().0 - before.0;
    assert!(within_a_percent(went_on, SECOND), "{went_on} ms in a second");
}

#[test]
fn only_an_entry_that_the_leader_stamped_settles_its_anchor() {
    let clock = SlewedClock::new(TestClock::at(NOW));
    clock.begin(UnixMillis(NOW), 7);
    // Its own first entry has no stamp, and earlier leaders stamped the others.
    for stamped_in in [None, Some(6)] {
        clock.applied(UnixMillis(NOW), stamped_in);
        assert_eq!((clock.estimate(), clock.announce()), (None, None));
    }
    clock.applied(UnixMillis(NOW), Some(7));
    assert_eq!(
        (clock.estimate(), clock.announce()),
        (Some(UnixMillis(NOW)), Some(UnixMillis(NOW)))
    );
}

#[test]
fn a_change_of_leader_does_not_change_a_time_to_live() {
    let mut members = Members::at(&[NOW, NOW + signed(HOUR), NOW - signed(HOUR)]);
    members.elect(0, &[0, 1, 2]);
    let begun = (members.write().0, members.passed);
    for round in 0..30 {
        members.idle(10 * SECOND);
        // The leader dies, and the election takes a second.
        members.pass(SECOND);
        members.elect(round % 3, &[0, 1, 2]);
        let clock = members.write();
        let (went_on, truth) = (clock.0 - begun.0, members.passed - begun.1);
        assert!(within_a_percent(went_on, truth), "round {round}: {went_on} of {truth}");
    }
}

#[test]
fn a_follower_follows_a_slow_leader_and_not_its_own_clock() {
    let mut members = Members::at(&[NOW; 3]);
    members.elect(0, &[0, 1, 2]);
    members.write();
    // For a day the leader's clock is held back by one percent, a quarter of an hour in all.
    members.machines[0].step(-signed(DAY));
    members.idle(DAY);
    let leaders = members.clocks[0].announce().unwrap();
    let followers = members.clocks[1].estimate().unwrap();
    assert!((leaders.0 - followers.0).abs() <= 1, "{leaders:?} {followers:?}");
    members.elect(1, &[0, 1, 2]);
    assert!(members.write().0 - leaders.0 <= 1, "nothing set a minute ago goes early");
}

#[test]
fn frames_that_waited_while_the_process_was_paused_do_not_turn_time_back() {
    let mut members = Members::at(&[NOW; 2]);
    members.elect(0, &[0, 1]);
    members.heartbeat();
    let old = members.clocks[0].announce().unwrap();
    members.pass(HOUR);
    members.clocks[1].hear(old);
    members.elect(1, &[1]);
    assert!(within_a_percent(members.write().0 - old.0, HOUR));
}

#[test]
fn a_late_frame_does_not_put_the_reckoning_below_what_was_applied() {
    for restarts in [false, true] {
        let mut members = Members::at(&[NOW; 2]);
        members.elect(0, &[0, 1]);
        members.heartbeat();
        let old = members.clocks[0].announce().unwrap();
        members.pass(HOUR);
        if restarts {
            members.restart(1);
        }
        let applied = members.write();
        members.clocks[1].hear(old);
        assert_eq!(members.clocks[1].estimate(), Some(applied), "restarts: {restarts}");
    }
}

#[test]
fn the_reckoning_is_never_below_what_was_applied() {
    let clock = SlewedClock::new(TestClock::at(NOW));
    clock.begin(UnixMillis(NOW), 1);
    clock.applied(UnixMillis(NOW + 500), Some(1));
    assert_eq!(clock.estimate(), Some(UnixMillis(NOW + 500)));
    clock.applied(UnixMillis(NOW + 400), Some(1));
    assert_eq!(clock.estimate(), Some(UnixMillis(NOW + 500)));
    // A second beginning changes nothing.
    clock.begin(UnixMillis(NOW + signed(HOUR)), 1);
    assert_eq!(clock.stamp(1), Some(UnixMillis(NOW + 500)));
}

#[test]
fn impossible_wall_clocks_are_numbers_like_any_other() {
    for wall in [i64::MIN, i64::MAX, 0, -1] {
        let machine = TestClock::at(wall);
        let clock = SlewedClock::new(machine.clone());
        clock.begin(UnixMillis(NOW), 1);
        machine.monotonic_us.fetch_add(1_000_000, Ordering::Relaxed);
        assert!(within_a_percent(clock.stamp(1).unwrap().0 - NOW, SECOND), "{wall}");
    }
}
