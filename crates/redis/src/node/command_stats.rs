//! The counters of `INFO commandstats`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustc_hash::FxHashMap;

/// A command, and its subcommand in upper case or nothing.
pub(crate) type Name = (&'static str, &'static str);

#[derive(Debug, Default)]
struct Counters {
    calls: AtomicU64,
    micros: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
}

/// The counters of a node.
#[derive(Debug)]
pub(crate) struct CommandStats(FxHashMap<Name, Counters>);

impl CommandStats {
    pub(crate) fn new(names: impl Iterator<Item = Name>) -> Self {
        Self(names.map(|name| (name, Counters::default())).collect())
    }

    pub(crate) fn add_rejected(&self, name: Name) {
        if let Some(counters) = self.0.get(&name) {
            counters.rejected.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn add(&self, Sums { name, calls, micros, failed }: Sums) {
        let Some(counters) = self.0.get(&name) else { return };
        counters.calls.fetch_add(calls, Relaxed);
        counters.micros.fetch_add(micros, Relaxed);
        if failed > 0 {
            counters.failed.fetch_add(failed, Relaxed);
        }
    }

    pub(crate) fn reset(&self) {
        for Counters { calls, micros, rejected, failed } in self.0.values() {
            [calls, micros, rejected, failed].into_iter().for_each(|one| one.store(0, Relaxed));
        }
    }

    /// The lines of INFO.
    pub(crate) fn lines(&self) -> Vec<(String, String)> {
        let line = |((command, subcommand), counters): (&Name, &Counters)| {
            let Counters { calls, micros, rejected, failed } = counters;
            let [calls, micros, rejected, failed] =
                [calls, micros, rejected, failed].map(|one| one.load(Relaxed));
            (calls + rejected > 0).then(|| {
                let bar = if subcommand.is_empty() { "" } else { "|" };
                let each = micros as f64 / calls.max(1) as f64;
                let counts = format!(
                    "calls={calls},usec={micros},usec_per_call={each:.2},\
                     rejected_calls={rejected},failed_calls={failed}"
                );
                (format!("cmdstat_{command}{bar}{}", subcommand.to_ascii_lowercase()), counts)
            })
        };
        let mut lines: Vec<_> = self.0.iter().filter_map(line).collect();
        lines.sort();
        lines
    }
}

/// Calls of one command that the node's counters do not have yet.
#[derive(Default)]
pub(crate) struct Sums {
    pub(crate) name: Name,
    pub(crate) calls: u64,
    pub(crate) micros: u64,
    pub(crate) failed: u64,
}
