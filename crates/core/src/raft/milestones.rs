//! Tells the simulation what a node has just done, so that a fault can strike at that moment.
//!
//! A node with debug assertions appends a line for each milestone to the file `$SIM_MILESTONES`.
//! `tests/sim/milestones.rs` reads it. A release build reports nothing.

use std::{ffi::OsString, fs::File, io::Write, sync::LazyLock};

/// The moments. `member` is the node's own Raft id.
#[derive(Debug, Clone, Copy)]
pub(super) enum Milestone {
    /// The node starts, and its disk has this term.
    Start { member: u64, term: u64 },
    /// The node has granted its vote.
    Vote { member: u64, term: u64 },
    /// The node has won an election, or has learned who has.
    Leader,
    /// The leader proposes the last step of a write in pieces.
    LastPiece,
    /// The node has received a snapshot, and installs it.
    Install,
}

static FILE: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("SIM_MILESTONES"));

impl Milestone {
    pub(super) fn report(self) {
        if cfg!(debug_assertions)
            && let Some(path) = &*FILE
            && let Ok(mut file) = File::options().create(true).append(true).open(path)
        {
            let line = match self {
                Self::Start { member, term } => format!("Start {member} {term}\n"),
                Self::Vote { member, term } => format!("Vote {member} {term}\n"),
                Self::Leader | Self::LastPiece | Self::Install => format!("{self:?}\n"),
            };
            // A lost line only costs the simulation a fault.
            let _ = file.write_all(line.as_bytes());
        }
    }
}
