//! A member's data on disk: identity, vote, log and snapshots. The store handles bytes, not
//! commands.
//!
//! # A data directory
//!
//! ```text
//! DIR/
//!   lock        held while a process uses the directory
//!   identity    incarnation, name, boot counter, binding       identity   replaced by rename
//!   format      the log's format and stage, the incarnation    layout     replaced by rename
//!   vote        the vote, in two checksummed slots             log        overwritten, synced
//!   mark        the range that the log must hold, in two slots log        overwritten, synced
//!   log/        the entries, in segment files                  log
//!   snapshots/  the newest snapshot                            snapshot   replaced by rename
//!   clock       the replicated clock at some moment            clock      replaced by rename
//!   recovered/  a recovered state, until it is adopted         adopt      moved by rename
//!   reserve     space to release when the disk is full         disk
//!   scratch     a copy of the data for a backup, without name  log
//!   history/    the node's events; may be lost                 (the module `history`)
//! ```
//!
//! A data directory *is* the member, so it must be complete. A member that forgot its vote may vote
//! twice, and one that lost entries may undo a committed write. The store never repairs a directory
//! by guessing. It refuses to open, and [`StoreError`] says what to do.
//!
//! # Invariants
//!
//! - Synced data is there at the next start, or the start fails and names the missing part. One
//!   exception: if the disk silently loses data from the last 100 ms before a crash, the loss goes
//!   undetected (see `mark`).
//! - Every record on disk has a length and a CRC32C, and every file has a format number. Lengths
//!   are checked before memory is allocated. Damage is always an error, never a panic or an empty
//!   result.
//! - Every file repeats the incarnation, so a mix of two members' files is detected.
//!
//! # What is not here
//!
//! The meaning of entries and snapshot sections (`state`), and the adapter for the consensus
//! library (`raft`).

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod adopt;
mod clock;
pub mod disk;
mod disk_work;
pub mod error;
mod files;
pub mod history;
pub mod identity;
mod layout;
pub mod log;
mod read_only;
pub mod snapshot;
mod steady;
mod throttle;

#[cfg(feature = "fuzz")]
use larder_base::fuzz;
use larder_base::{memory, planted, threshold, time};

pub use clock::ClockRecord;
pub use disk_work::{DiskWork, HUNG_AFTER};
pub use error::StoreError;
pub use files::replace as replace_file;
pub use files::{FileSyncer, SyncTarget, Syncer};
pub use identity::{
    Binding, ClusterId, FoundingSet, Identity, IdentityFile, MemberKind, OpenedDir,
    is_read_replica, raft_id,
};
pub use log::{Log, LogOptions, LogReader, Position, Record, Recovered, SyncReport, VoteRecord};
pub use read_only::ReadOnlyDir;
pub use snapshot::{MAX_SECTION_BYTES, SnapshotEnd, SnapshotFile, SnapshotMeta, Snapshots};
pub use steady::SteadyFile;
pub use throttle::Throttle;
