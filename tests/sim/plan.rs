//! The topology, settings, clients and faults of one run.

use rand::{random, random_range, random_ratio, seq::IndexedRandom};

use super::{faults::Fault, judges::Judge, milestones::Milestone, operations::Operation, pick};
use crate::shards::clients::Kind::{self, Consumer, Counter, Lock, Producer, Registers};

#[derive(Debug, Clone, Copy)]
pub struct Shard {
    pub voters: usize,
    pub replicas: usize,
}

/// How long the faults of a round last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// Less than a keepalive, so that connections deliver what was held back.
    Brief,
    /// Some elections.
    Normal,
    /// In half of the rounds, up to minutes.
    Long,
}

#[derive(Debug)]
pub struct Plan {
    pub shards: Vec<Shard>,
    pub round_trip_ms: u64,
    /// The most that a node's clock drifts, in parts per million.
    pub drift_ppm: i32,
    pub read_leases: bool,
    /// Whether Redis clients read at the level `lease`.
    redis_leases: bool,
    short_timeouts: bool,
    pub threshold_seed: Option<u32>,
    /// The factor by which clients are slower than in the tests of real processes.
    pub slowdown: u64,
    pub clients: Vec<Kind>,
    pub promises: bool,
    pub witnesses: bool,
    pub judges: Vec<Judge>,
    pub faults: Vec<Fault>,
    pub operations: Vec<Operation>,
    /// Whether the nodes have credentials and roles.
    pub roles: bool,
    /// Whether rounds may begin with the recovery from a lost quorum.
    pub recoveries: bool,
    /// Whether each round drops a spread keyspace.
    pub spread_drops: bool,
    /// Whether a node that is down at the end of a round returns behind slow links.
    pub slow_returns: bool,
    /// Whether a leader transfer follows each fault, as when an operator reacts to it.
    pub transfers_after_faults: bool,
    pub length: Length,
    /// The number of Redis databases.
    pub databases: u32,
    /// Whether every second round has only faults that leave a majority connected.
    pub drills: bool,
    /// Whether those rounds also have clients that leave.
    pub departures: bool,
    /// The milestones at which faults strike.
    pub traps: Vec<Milestone>,
    /// The sizes of the large values that [`Judge::Values`] writes, each once.
    pub large_values: Vec<usize>,
}

/// With few kinds in a run, each strikes repeatedly, and in combination with each other one.
fn subset<T: Copy>(all: &[T]) -> Vec<T> {
    all.sample(&mut rand::rng(), random_range(2..=all.len().min(6))).copied().collect()
}

impl Plan {
    pub fn random() -> Self {
        let count = pick(&[1, 1, 1, 2, 2, 3]);
        let voters: &[usize] = if count == 1 { &[1, 3, 3, 3, 3, 3, 5] } else { &[1, 3] };
        let shard = |_| Shard { voters: pick(voters), replicas: pick(&[0, 0, 0, 1]) };
        let mut operations = Operation::OF_CLUSTERS.to_vec();
        if count > 1 {
            operations.extend(Operation::OF_SHARDS.repeat(2));
        }
        let mut plan = Self {
            shards: (0..count).map(shard).collect(),
            round_trip_ms: pick(&[0, 0, 4, 20]),
            drift_ppm: pick(&[0, 1000]),
            read_leases: random(),
            redis_leases: false,
            short_timeouts: random_ratio(1, 3),
            threshold_seed: pick(&[None, Some(0), Some(random()), Some(random())]),
            slowdown: pick(&[15, 30]),
            clients: [
                [Registers, Counter],
                pick(&[[Registers; 2], [Lock; 2], [Producer, Consumer]]),
            ]
            .concat(),
            promises: random_ratio(1, 3),
            witnesses: random_ratio(1, 6),
            judges: subset(&Judge::ALL),
            faults: subset(&Fault::ALL),
            operations: subset(&operations),
            roles: random_ratio(1, 3),
            recoveries: random_ratio(1, 3),
            spread_drops: count > 1 && random_ratio(1, 3),
            slow_returns: random_ratio(1, 4),
            transfers_after_faults: false,
            length: Length::Normal,
            // With several shards, each database costs calls between them.
            databases: if count == 1 { pick(&[3, 3, 100]) } else { 3 },
            drills: false,
            departures: false,
            traps: Vec::new(),
            large_values: Vec::new(),
        };
        plan.judges.extend(plan.roles.then_some(Judge::Roles));
        // A drop matters most when a shard serves its clients, but does not hear the others.
        plan.faults.extend(plan.spread_drops.then_some(Fault::DegradeShardLinks));
        // New choices come last, so that the seeds of `check` keep their plans.
        plan.judges.extend(random_ratio(1, 3).then_some(Judge::Expiry));
        plan.judges.extend(random_ratio(1, 3).then_some(Judge::Notifications));
        let rare =
            [Judge::Places, Judge::ListSearches, Judge::Pending, Judge::Messages, Judge::Pipelines];
        plan.judges.extend(rare.into_iter().filter(|_| random_ratio(1, 4)));
        // With the full keyspace, each backup would have megabytes.
        let backs_up = random_ratio(3, 5) && !plan.judges.contains(&Judge::Eviction);
        plan.judges.extend(backs_up.then_some(Judge::Backups));
        plan.transfers_after_faults = random_ratio(1, 5);
        plan.length = pick(&[Length::Brief, Length::Normal, Length::Long, Length::Long]);
        plan.redis_leases = random_ratio(1, 3);
        // A shard with a max memory refuses new keyspaces that have none.
        let changes_limits = random_ratio(1, 4) && !plan.spread_drops;
        plan.operations.extend(changes_limits.then_some(Operation::ChangeLimits));
        plan.operations.extend((plan.shards[0].voters == 5).then_some(Operation::ScaleVoters));
        // Batches overlap only on a slow network, and runs with several shards cost the most.
        let odds = if plan.round_trip_ms > 0 && count == 1 { 2 } else { 8 };
        plan.judges.extend((random_range(1..=odds) == odds).then_some(Judge::Scripts));
        plan.drills = random_ratio(2, 3) && plan.shards.iter().any(|shard| shard.voters > 1);
        plan.traps =
            Milestone::ALL.into_iter().filter(|one| random() && plan.reaches(*one)).collect();
        plan.judges.extend(random_ratio(1, 2).then_some(Judge::Values));
        // The last one comes in pieces under any thresholds.
        let least = pick(&[100_000, 500_000, 500_000, 1_100_000, 4_500_000]);
        plan.large_values =
            vec![random_range(least..least + 400_000), random_range(65_000..200_000)];
        let rare = [Judge::Locks, Judge::Workers, Judge::Transactions];
        plan.judges.extend(rare.into_iter().filter(|_| random_ratio(1, 3)));
        plan.judges.extend((random_ratio(1, 5) && plan.databases == 3).then_some(Judge::Adoption));
        // In a spread keyspace, each page has its own read point.
        let spreads = plan.operations.contains(&Operation::Spread);
        plan.judges.extend((random_ratio(1, 3) && !spreads).then_some(Judge::Pages));
        plan.judges.extend((random_ratio(1, 2) && count > 1).then_some(Judge::Copies));
        // These judges would take the databases out of their group, or copy all their data.
        let is_free = count == 1
            && plan.databases == 3
            && !plan.judges.iter().any(|one| matches!(one, Judge::Adoption | Judge::Backups));
        if random_ratio(1, 2) && is_free {
            plan.limit_memory();
        }
        let renews = random_ratio(1, if plan.moves_keyspaces() { 2 } else { 6 });
        plan.judges.extend((renews && !plan.recoveries).then_some(Judge::Renewals));
        plan.judges.extend((random_ratio(1, 3) && !plan.recoveries).then_some(Judge::Rewrites));
        plan.departures = random_ratio(2, 3) && plan.drills && plan.keeps_owners();
        plan
    }

    /// Adds [`Judge::Databases`], which needs a small total max memory that never changes. Under
    /// it, no large value and no new keyspace fits.
    fn limit_memory(&mut self) {
        self.judges.retain(|one| !matches!(one, Judge::Drop | Judge::Transactions | Judge::Values));
        self.judges.push(Judge::Databases);
        self.operations
            .retain(|one| !matches!(one, Operation::ChangeLimits | Operation::ChangeMaxMemory));
        self.traps.retain(|one| *one != Milestone::LastPiece);
    }

    /// Whether a trap can provoke the milestone at little cost.
    fn reaches(&self, milestone: Milestone) -> bool {
        match milestone {
            Milestone::Vote | Milestone::Leader => self.shards.iter().any(|one| one.voters > 1),
            Milestone::LastPiece => self.threshold_seed == Some(0),
            // Only the writes of this judge fill the log.
            Milestone::Install => self.judges.contains(&Judge::Eviction),
        }
    }

    pub fn moves_keyspaces(&self) -> bool {
        self.operations.iter().any(|operation| Operation::OF_SHARDS.contains(operation))
    }

    /// Whether each key stays in the log of one cluster.
    pub fn keeps_owners(&self) -> bool {
        !self.recoveries && !self.moves_keyspaces()
    }

    pub fn rounds(&self) -> usize {
        if self.length == Length::Brief { 8 } else { 5 }
    }

    /// The arguments of all nodes.
    pub fn args(&self) -> Vec<String> {
        let mut args = vec!["--snapshot-log-bytes=1Mi".to_owned()];
        args.push(format!("--read-leases={}", self.read_leases));
        args.extend(self.redis_leases.then(|| "--redis-consistency=lease".into()));
        if self.short_timeouts {
            args.push("--heartbeat-ms=50".into());
            args.push("--election-timeout-min-ms=300".into());
            args.push("--election-timeout-max-ms=600".into());
        }
        if std::env::var_os("SIM_EARLIER_RELEASE").is_none() {
            // The full keyspace fits into no fewer shards.
            args.push("--drain-evicts".into());
        }
        if std::env::var_os("SIM_RELEASE").is_none() {
            let bug = std::env::var("SIM_PLANT").ok().filter(|bug| !bug.is_empty());
            args.extend(bug.map(|bug| format!("--plant={bug}")));
            args.extend(self.threshold_seed.map(|seed| format!("--threshold-seed={seed}")));
        }
        args
    }
}
