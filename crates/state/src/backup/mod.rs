//! The file of a backup: all keyspaces with their settings, the limits, and all keys.
//!
//! # Format
//! The file begins with `LARDERBK` and the version of the format (u32). Parts follow. Each has a
//! head: kind (u16), flags (u16; 1: required), length (u32), and the CRC32C of these eight bytes
//! and the payload (u32). All numbers are little-endian. The payload follows:
//!
//! | kind | payload |
//! |---|---|
//! | 1 head | [`Head`] as JSON |
//! | 2 keys, none or many | keyspace, number of keys, their length, an LZ4 block with them |
//! | 65535 end | [`End`] as JSON |
//!
//! The keyspace is its place in the head's list. The length is that without compression. These
//! three numbers are u32.
//!
//! A key is: its type (u8; 0: string, 1: hash, 2: set, 3: sorted set, 4: list, 5: hash above 1 MiB,
//! 6: stream, 7: hash with fields that expire; plus 128 if it expires), \[when it expires, in
//! milliseconds since 1970\], the key, the value. Times are varints. Keys and values are a length
//! as a varint, and as many bytes. The value of a hash has the name and the value of each field, in
//! the same form.
//!
//! The values of the other types begin with the type again (5 for 7). Each element follows: in a
//! sorted set and in a hash its score (8 bytes), its length as a varint, its bytes. The score is a
//! float whose bits are an integer with the same order ([`Score`](crate::Score)). A field of
//! a hash is its name, its value, and the date when it expires if it does (8 bytes). If the type
//! has the flag 64, more elements of the key follow in the next item. The key then counts with its
//! last item.
//!
//! # Rules for later releases
//! Every later release reads version 1. JSON may get further fields, which older releases ignore. A
//! new type of value gets the next number. A new kind of part is required if a restore without it
//! would be wrong, and a release that does not know it then refuses the file. So the version
//! changes only if the frame of the parts does.
//!
//! # Why not a snapshot
//! Snapshots (`state`) also have what must not come back: members, sessions and locks. Their times
//! count by the replicated clock of one cluster, and a backup's by the date.
//!
//! Not here: how a node makes a backup (`service`, `api`), and what a restore does (`cmd`).

#[cfg(feature = "fuzz")]
pub mod fuzz;
mod join;
mod read;
#[cfg(test)]
mod tests;
mod write;

use serde::{Deserialize, Serialize};

pub use join::{Joining, Lacking, join_heads};
pub use read::{BackupKey, BackupSection, BackupValue, Decoder, Keys};
pub use write::{KeysPart, Writer, key_parts};

const MAGIC: [u8; 8] = *b"LARDERBK";
const VERSION: u32 = 1;
/// The length of the magic bytes and the version.
const START_BYTES: usize = 12;

// The kinds of parts.
const HEAD: u16 = 1;
const KEYS: u16 = 2;
const END: u16 = u16::MAX;

/// A flag of a part: a reader that does not know the part must refuse the backup.
const REQUIRED: u16 = 1;
/// The length of a part's kind, flags, length and checksum.
const PART_HEAD_BYTES: usize = 12;
/// The length of the three numbers that precede the LZ4 block in a part with keys.
const KEYS_HEAD_BYTES: usize = 12;
/// A part with keys ends with the key that crosses this size.
const PART_BYTES: usize = 256 * 1024;
/// The longest payload. The longest key and value in one part need less.
const MAX_PART_BYTES: usize = crate::LARGEST_VALUE_BYTES + 4 * 1024 * 1024;

// The types of keys, and the flags in the same byte.
const STRING: u8 = 0;
const HASH: u8 = 1;
/// A hash with fields that expire. Its value is that of a large one.
const EXPIRING_HASH: u8 = 7;
/// More elements of the key follow in the next item.
const CONTINUES: u8 = 64;
/// The key's expiry time follows its type.
const EXPIRES: u8 = 128;

/// What a backup says about itself, before the keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Head {
    /// The release that made it.
    pub release: String,
    /// The moment whose state it has, in milliseconds since 1970.
    pub date_ms: i64,
    /// The cluster.
    pub cluster_id: String,
    /// The revision of that state.
    pub revision: u64,
    /// The number of keys, including expired ones that are not in the backup.
    pub keys: u64,
    /// The operator's cap on all keyspaces together, in bytes; 0 for none.
    pub cap_bytes: u64,
    /// All keyspaces, sorted by name.
    pub keyspaces: Vec<KeyspaceHead>,
    /// The shards that were left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_shards: Vec<u32>,
    /// Set if it has the data of one node, which no quorum has confirmed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub of_node: Option<NodeHead>,
}

impl Head {
    /// Whether both backups are of one cluster, and none of its shards was replaced between them.
    /// An installation keeps its id if a shard loses its data, but its revisions skip ahead.
    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id
            && self.revision.abs_diff(other.revision) < crate::LOST_SHARD_REVISIONS / 2
    }
}

/// The node whose data a backup has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeHead {
    /// Its name.
    pub name: String,
    /// Its shard, if there are others.
    pub shard: Option<u32>,
    /// The backup has every write of that shard that was acknowledged before this time, in
    /// milliseconds since 1970.
    pub complete_until_ms: i64,
    /// The revision before which it stops on purpose.
    pub before_revision: Option<u64>,
}

/// A keyspace with its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspaceHead {
    /// Its name.
    pub name: String,
    /// Its cap in bytes; 0 for none.
    pub cap_bytes: u64,
    /// Its eviction policy, as on the command line.
    pub policy: String,
    /// The shard that had it. Shard 0 is left out, as in releases without shards.
    #[serde(skip_serializing_if = "is_zero")]
    pub shard: u32,
    /// How many shards had its partitions, if it was spread over several. Its cap applied on each.
    #[serde(skip_serializing_if = "is_zero")]
    pub spread_over: u32,
    /// Whether it was spread with `--split-multi`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub split_multi: bool,
    /// Whether it was a numbered database that shared the cap and the policy of "default".
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub database: bool,
    /// The partitions that follow, if it is spread. Only the backup of one shard for another node
    /// has them, and no file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partitions: Option<String>,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// What all parts before the end have together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct End {
    /// The number of parts.
    pub parts: u64,
    /// The number of keys.
    pub keys: u64,
    /// The bytes of keys and values.
    pub bytes: u64,
    /// The CRC32C of the checksums of all parts, in order.
    pub checksum: u32,
}

impl End {
    /// Counts a part with this checksum.
    fn add(&mut self, checksum: u32, keys: u64) {
        self.parts += 1;
        self.keys += keys;
        self.checksum = crc32c::crc32c_append(self.checksum, &checksum.to_le_bytes());
    }
}

/// Why a backup cannot be read. Each error says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// It is another kind of file.
    #[error("this is not a backup of Larder; {advice}")]
    Foreign {
        /// What to do.
        advice: &'static str,
    },
    /// A newer release wrote it.
    #[error(
        "a newer release wrote this backup: it has {what}, which this release ({}) does not know; \
         use that release or a later one",
        env!("CARGO_PKG_VERSION")
    )]
    Newer {
        /// The unknown part.
        what: String,
    },
    /// The end is missing.
    #[error(
        "the backup is truncated: it ends after {bytes} bytes without its end mark; copy it again \
         from where it is complete, or use an earlier backup"
    )]
    Truncated {
        /// Its length.
        bytes: u64,
    },
    /// A part has changed.
    #[error(
        "the backup is damaged at byte {at}: {why}; copy it again from where it is intact, or use \
         an earlier backup"
    )]
    Damaged {
        /// Where the part begins.
        at: u64,
        /// The kind of damage.
        why: &'static str,
    },
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), payload)
}
