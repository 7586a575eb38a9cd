//! The table of all *accounts*: each is one use of a node's memory, with a size that usually
//! depends on the memory limit. The code that enforces an account takes its size from here.
//!
//! The kernel kills a process that exceeds its limit. So each account is one of two kinds:
//! - A [fixed share](Kind::Share) is subtracted from the limit. The state gets the remainder.
//! - A [user of the reserve](Kind::Reserve) has no memory set aside. The reserve is the memory
//!   that has no owner, or that the shares leave unused, and [`crate::memory`] measures it.
//!
//! `tests/system/cache/memory.rs` and `tests/system/host` verify that processes stay within their
//! limit.

use self::Size::{Beside, Fixed, OfLimit};
use crate::state::ValueLimit;

const MIB: usize = 1 << 20;
/// The size of an account that only the free memory limits.
const FREE: usize = usize::MAX;

// Defines a constant for each line `NAME: kind, size;`, and `ALL`.
macro_rules! accounts {
    ($($(#[$doc:meta])+ $name:ident: $kind:ident, $size:expr;)+) => {
        $($(#[$doc])+ pub const $name: Account = Account { kind: Kind::$kind, size: $size };)+
        const ALL: &[Account] = &[$($name),+];
    };
}

accounts! {
    /// The data, the history of changes, sessions, locks, and the allocator's rounding.
    /// `memory_budget` divides it.
    STATE: Share, Size::Remainder;
    /// Code, threads, openraft's tables, and messages in flight.
    PROGRAM: Share, OfLimit(|limit| mib(96) - CLIENT_STATE.of(limit), FREE);
    /// What Redis clients keep: queues of MULTI, watched keys, and subscriptions.
    CLIENT_STATE: Share, OfLimit(|limit| mib(16).max(buffer(limit) / 2), 128 * MIB);
    /// Large requests that arrive or run.
    REQUESTS: Share, OfLimit(buffer, 256 * MIB);
    /// Large replies that are unread, and the permits of long requests.
    REPLIES: Share, OfLimit(buffer, 256 * MIB);
    /// Commands that wait at the leader. More may wait in free memory.
    PROPOSALS: Share, OfLimit(buffer, 64 * MIB);
    /// Log entries that wait for the disk.
    LOG_QUEUE: Share, OfLimit(buffer, 64 * MIB);
    /// The newest log entries.
    LOG_TAIL: Share, OfLimit(buffer, 64 * MIB);

    /// The new values of one command during apply. The smallest member sets the cluster's limit.
    APPLY: Reserve, OfLimit(|limit| ValueLimit::of_memory(limit).allowance(), FREE);
    /// The pieces of one large command: see [`crate::memory::promise`].
    LARGE_COMMAND: Reserve, Fixed(FREE);
    /// What snapshots, backups and moves retain: see [`crate::memory::Hold`].
    FROZEN_COPIES: Reserve, Fixed(FREE);
    /// What the views of scans retain.
    SCAN_VIEWS: Reserve, OfLimit(|limit| mib(1024).min(limit / 16), 1024 * MIB);
    /// The one long request that exceeds its permit.
    LONG_REQUEST: Reserve, OfLimit(|limit| limit / 3, 1024 * MIB);
    /// What clients borrow beyond their accounts: see [`crate::memory::Pressure::lendable`].
    LOANS: Reserve, Fixed(FREE);
    /// The one request and the one open transaction that exceed their accounts.
    OVERDRAFTS: Reserve, Fixed(FREE);
    /// Requests of up to about 1 MiB that overtake larger ones.
    SMALL_REQUESTS: Reserve, Beside(&REQUESTS, |bytes| bytes / 4);
    /// Replies of up to about 1 MiB that overtake larger ones.
    SMALL_REPLIES: Reserve, Beside(&REPLIES, |bytes| bytes / 4);
    /// Client connections. More are admitted while memory is free.
    CONNECTIONS: Reserve, OfLimit(|limit| limit / 6, FREE);
    /// The buffers that idle gRPC connections keep while memory is short.
    GROWN_BUFFERS: Reserve, OfLimit(|limit| limit / 32, FREE);
    /// The receive queues of sockets. The n-th connection gets an n-th of this size.
    RECEIVE_QUEUES: Reserve, OfLimit(|limit| limit / 16, FREE);
    /// Wide HTTP/2 windows.
    WINDOWS: Reserve, Fixed(FREE);
    /// Unread Pub/Sub messages, without loans.
    MESSAGES: Reserve, Beside(&REPLIES, |bytes| bytes / 2);
    /// Unread Pub/Sub messages, unless memory is short.
    MESSAGE_BURSTS: Reserve, OfLimit(|limit| limit / 16, 0);
    /// Pub/Sub messages that wait for one member.
    MEMBER_OUTBOX: Reserve, Fixed(8 * MIB);
    /// Applied Pub/Sub messages before their delivery. At feature level 7, the last relayed ones.
    RECENT_MESSAGES: Reserve, Fixed(4 * MIB);
    /// The keys that clients cache, without loans.
    TRACKED_KEYS: Reserve, Beside(&REPLIES, |bytes| bytes / 2);
    /// Unread invalidations.
    INVALIDATIONS: Reserve, Beside(&REPLIES, |bytes| bytes / 8);
    /// Unread responses of streams from other shards.
    RELAYED_REPLIES: Reserve, Beside(&REPLIES, |bytes| bytes / 2);
    /// Large messages from other shards, in each direction. Small calls get twice this size.
    SHARD_MESSAGES: Reserve, Beside(&REPLIES, |bytes| 2 * bytes);
    /// Calls that wait for one node of another shard.
    SHARD_OUTBOX: Reserve, Fixed(64 * MIB);
    /// The outcomes of writes from other shards, besides one value of the largest size.
    KEPT_OUTCOMES: Reserve, Fixed(8 * MIB);
    /// The operations for the keys of one Redis command. With more keys, it waits for free memory.
    KEYS_OF_COMMAND: Reserve, Fixed(8 * MIB);
    /// The texts of cached scripts.
    SCRIPTS: Reserve, Fixed(4 * MIB);
    /// Cached function libraries.
    LIBRARIES: Reserve, Fixed(8 * MIB);
    /// Idle Lua sandboxes.
    SANDBOXES: Reserve, Fixed(8 * MIB);
}

const fn mib(count: u64) -> u64 {
    count << 20
}

/// The size of a buffer that fills under load. The minimum fits a full batch and the next one;
/// beyond the maximum, a disk or network gets no faster.
fn buffer(limit: u64) -> u64 {
    (limit / 64).clamp(mib(8), mib(64))
}

/// The memory that no share gets: 1/16 of the part of the limit above 256 MiB, plus another 1/16 of
/// the part above 4 GiB, where the buffers no longer grow. The memory that snapshots retain grows
/// with the data, like the allocator's tables.
fn unowned(limit: u64) -> u64 {
    [mib(256), mib(4096)].iter().map(|from| limit.saturating_sub(*from) / 16).sum()
}

/// Where the memory of an account comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A fixed share of the memory limit.
    Share,
    /// The measured reserve.
    Reserve,
}

/// How the size of an account is computed, in bytes.
#[derive(Debug, Clone, Copy)]
enum Size {
    Fixed(usize),
    /// A function of the memory limit, and the size on a node without one.
    OfLimit(fn(u64) -> u64, usize),
    /// A function of another account's size.
    Beside(&'static Account, fn(usize) -> usize),
    /// What the other shares leave.
    Remainder,
}

/// One use of memory.
#[derive(Debug, Clone, Copy)]
pub struct Account {
    kind: Kind,
    size: Size,
}

impl Account {
    /// Its bytes on a node with this memory limit.
    pub fn of(&self, limit: u64) -> u64 {
        match self.size {
            Fixed(bytes) => bytes as u64,
            OfLimit(size, _) => size(limit),
            Beside(other, size) => size(other.bytes(Some(limit))) as u64,
            Size::Remainder => {
                let others = shares().filter(|share| !matches!(share.size, Size::Remainder));
                let others: u64 = others.map(|share| share.of(limit)).sum();
                limit.saturating_sub(others + unowned(limit))
            }
        }
    }

    /// Its bytes on a node that may have no memory limit.
    pub fn bytes(&self, limit: Option<u64>) -> usize {
        match (limit, self.size) {
            (Some(limit), _) => usize::try_from(self.of(limit)).unwrap_or(FREE),
            (None, Fixed(bytes) | OfLimit(_, bytes)) => bytes,
            (None, Beside(other, size)) => size(other.bytes(None)),
            (None, Size::Remainder) => FREE,
        }
    }

    /// The bytes of an account of the size `Beside`, if the account that it follows has `bytes`.
    ///
    /// # Panics
    /// If it follows no other account.
    pub fn beside(&self, bytes: usize) -> usize {
        let Beside(_, size) = self.size else { panic!("the account follows no other account") };
        size(bytes)
    }

    /// Its bytes on any node, for a constant.
    ///
    /// # Panics
    /// If its size is not fixed.
    pub const fn fixed(&self) -> usize {
        let Fixed(bytes) = self.size else { panic!("the account has no fixed size") };
        bytes
    }
}

fn shares() -> impl Iterator<Item = &'static Account> {
    ALL.iter().filter(|account| account.kind == Kind::Share)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{RAFT_BYTES, Watermarks};

    fn limits() -> impl Iterator<Item = u64> {
        (256..5000).chain([1 << 16, 1 << 20]).map(mib)
    }

    #[test]
    fn the_shares_fit_and_leave_a_reserve() {
        for limit in limits() {
            assert!(shares().map(|share| share.of(limit)).sum::<u64>() <= limit, "{limit}");
            let idle = mib(52);
            let busy = idle + STATE.of(limit) + REQUESTS.of(limit) + REPLIES.of(limit);
            assert!(busy < Watermarks::of(limit).used, "{limit}");
            assert!(busy + APPLY.of(limit) < limit, "{limit}");
        }
    }

    /// A node has one largest write three times: as its request, its pieces and its values. With
    /// grants and shared entries, the number of members adds nothing.
    #[test]
    fn a_full_node_has_room_for_the_largest_write_and_for_raft() {
        for limit in limits() {
            let full = mib(48) + STATE.of(limit) + LOG_TAIL.of(limit);
            let write = 2 * ValueLimit::of_memory(limit).bytes() as u64;
            let pool = Watermarks::of(limit).pool();
            assert!(full + 3 * write <= pool, "{limit}");
            assert!(pool + RAFT_BYTES <= limit / 100 * 97, "{limit}");
        }
    }

    /// With less, an upgrade would evict keys.
    #[test]
    fn the_state_has_at_least_the_share_of_release_0_5() {
        for limit in limits() {
            let rest = (limit - mib(256)) / 16 + limit.saturating_sub(mib(4096)) / 16;
            let buffers = 5 * (limit / 64).clamp(mib(8), mib(64));
            assert!(STATE.of(limit) >= limit - mib(96) - buffers - rest, "{limit}");
        }
    }
}
