//! The in-memory structures of a keyspace: ordered collections of shared records and elements.
//!
//! - [`Record`]: a key, its value and their metadata. The collections hold thin pointers to it,
//!   so the data is in memory once.
//! - [`RecordMap`]: records by key, for reads, writes and scans.
//! - [`DeadlineIndex`]: records with a deadline, by deadline and key, for expiry.
//! - [`OrderQueue`]: records by age, each with a mark of two bits, for eviction.
//!
//! - [`Sequence`]: items by position, for the elements of collections.
//! - [`Pages`]: the bytes of a large string. Its readers get [`PagedBytes`].
//!
//! The first three are the same B+tree ([`tree`]) with different leaves. Freezing clones one
//! pointer. Later changes copy only those nodes on the path from the root to the leaf that a frozen
//! copy still shares. That is a small, bounded amount of work per level, whatever the size of the
//! map.
//!
//! # Determinism
//! The order of iteration and the victims of [`OrderQueue::sweep`] depend only on the content. The
//! boundaries between leaves depend on the history, since a restored node inserts in order. So
//! nothing outside this module may depend on them.
//!
//! The rules for keys are in `keyspace`.

mod deadlines;
mod orders;
mod paged_bytes;
mod pages;
mod record;
mod records;
mod separators;
mod sequence;
mod shared;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use self::{
    deadlines::DeadlineIndex,
    orders::{Marks, OrderQueue},
    pages::{Pages, changed_bytes},
    record::Record,
    records::{RecordMap, Records},
    sequence::{Item, Sequence, Stretch, Sum},
    shared::pairs,
};
pub use self::{paged_bytes::PagedBytes, pages::PAGE_BYTES};

/// The most records in a leaf and children in an inner node. Larger nodes cost more to copy after a
/// freeze; smaller ones need more memory and depth. This module's tests use small nodes to get deep
/// trees. A leaf must not exceed 64 records, because [`OrderQueue`] has one bit per record in a
/// `u64`.
const LEAF_MAX: usize = if cfg!(test) { 8 } else { 64 };
const INNER_MAX: usize = if cfg!(test) { 8 } else { 64 };

/// Extra capacity when a leaf's list grows. A small value wastes little memory in half-full leaves.
const GROWTH: usize = 8;

/// Reserves room for one more record and a few extra.
fn reserve_one(records: &mut Vec<Record>) {
    if records.len() == records.capacity() {
        records.reserve_exact(GROWTH.min(LEAF_MAX.saturating_sub(records.len())).max(1));
    }
}

/// Shrinks a leaf's list after removals, but leaves room for the next insertions.
fn trim(records: &mut Vec<Record>) {
    if records.capacity() > records.len() + 2 * GROWTH {
        records.shrink_to(records.len() + GROWTH);
    }
}

fn append(records: &mut Vec<Record>, right: &mut Vec<Record>) {
    records.reserve_exact(right.len());
    records.append(right);
}
