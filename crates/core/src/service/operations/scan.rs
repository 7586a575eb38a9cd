//! Range scans at one revision: [`Frontend::scan`].
//!
//! A scan reads a frozen view chunk by chunk, whenever its caller asks for the next one. A slow
//! client costs the view and one chunk, and no task or queue. Each chunk starts after the last key
//! of the one before, or continues the elements of a large collection. A scan in pages pauses after
//! each page, and [`Frontend::resume_scan`] continues it at the same revision.
//!
//! A *piece* is one shard's part of the scan of a spread keyspace.

use std::{fmt, ops::Bound, sync::Arc};

use bytes::Bytes;
use tokio::time::Instant;

use super::scan_views::{ReadPoint, ScanView, StreamedView};
use crate::{
    error::{Error, Rejection, Result},
    planted::{self, Bug},
    service::{
        Cache, Consistency, Ctx,
        frontend::Frontend,
        queries::{FreezeForScan, FreezePartitions, ask},
        request::KeyspaceName,
    },
    state::{
        Extent, PagedBytes, PartitionSet, Range, Right, Score, ValueType, View, ViewEntry,
        WatchedRange,
    },
    threshold,
    time::UnixMillis,
};

/// The size of a chunk in bytes. A chunk exceeds it only if its one entry does.
pub const MAX_CHUNK_BYTES: usize = 1024 * 1024;
/// The most entries of a chunk. Further ones would delay other requests.
pub const MAX_CHUNK_ENTRIES: usize = 4 * 1024;
threshold! {
    /// A chunk of one shard ends after so many entries.
    const CHUNK_ENTRIES = MAX_CHUNK_ENTRIES, at least 1;
    /// A chunk of one shard ends at this size, in bytes.
    const CHUNK_BYTES = MAX_CHUNK_BYTES, at least 1;
    /// The same for a piece of a scan. The node that merges the pieces holds a chunk of each.
    const PIECE_CHUNK_BYTES = MAX_CHUNK_BYTES / 4, at least 1;
}
/// The assumed cost of an entry in a chunk besides its key and value, in bytes.
const ENTRY_BYTES: usize = 24;

/// A scan's range and options. An empty bound is no bound.
#[derive(Debug, Default)]
pub struct Scan {
    /// The keyspace.
    pub keyspace: KeyspaceName,
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// The first key, inclusive.
    pub start: Bytes,
    /// The end of the range, exclusive.
    pub end: Bytes,
    /// Continue after this key, in the scan's direction.
    pub start_after: Bytes,
    /// Whether to read from the end to the start.
    pub reverse: bool,
    /// The most keys to return; `None` for all.
    pub limit: Option<u64>,
    /// Whether to leave the values out.
    pub keys_only: bool,
    /// Whether to return the elements of sets, sorted sets and lists.
    pub elements: bool,
    /// How fresh the view must be.
    pub consistency: Consistency,
    /// Set for a piece of a scan of a spread keyspace. It reads those of these partitions that this
    /// shard serves: see [`RunningScan::partitions`].
    pub partitions: Option<PartitionSet>,
}

impl Scan {
    /// The keys that the scan may return.
    fn extent(&self) -> Extent<'_> {
        Extent::range(&self.prefix, &self.start, &self.end)
    }

    /// The range of these keys, without the keyspace's id.
    pub fn keys(&self) -> WatchedRange {
        let (prefix, start, end) = (self.prefix.clone(), self.start.clone(), self.end.clone());
        WatchedRange { prefix, start, end, ..WatchedRange::default() }
    }

    /// The query that freezes the scan's view. A piece asks for all partitions of this shard.
    fn query(&self, keyspace: u32) -> FreezeForScan {
        let of = |partitions| FreezeForScan::Partitions(FreezePartitions { keyspace, partitions });
        match (self.partitions, self.keys().needed_partitions()) {
            (Some(_), _) => of(None),
            (None, PartitionSet::ALL) => FreezeForScan::Keyspace(keyspace),
            (None, needed) => of(Some(needed)),
        }
    }
}

/// A scan in progress.
pub struct RunningScan {
    cache: Arc<dyn Cache>,
    ctx: Ctx,
    view: StreamedView,
    point: ReadPoint,
    partitions: PartitionSet,
    cursor: Cursor,
}

impl fmt::Debug for RunningScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningScan").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}

/// The position of a scan.
#[derive(Debug)]
struct Cursor {
    scan: Scan,
    /// The last key returned, or the one to start after; empty for none.
    after: Bytes,
    /// How many more keys to return; `None` for all.
    left: Option<u64>,
    /// How many elements of the next key earlier chunks have returned.
    part: usize,
}

/// A part of a scan's result.
#[derive(Debug)]
pub struct Chunk {
    /// The entries, in the scan's order.
    pub entries: Vec<ScanEntry>,
    /// Why the chunk ends here.
    pub end: ChunkEnd,
}

/// A key that a scan found.
#[derive(Debug)]
pub struct ScanEntry {
    /// The key.
    pub key: Bytes,
    /// The value; empty if the scan leaves values out.
    pub value: PagedBytes,
    /// The value's type.
    pub value_type: ValueType,
    /// The key's version.
    pub version: u64,
    /// When the key expires, on the replicated clock.
    pub deadline: Option<UnixMillis>,
    /// Its elements, if the scan asks for them.
    pub elements: Vec<(Bytes, Score)>,
    /// Whether more of them follow in the next entry.
    pub continues: bool,
}

/// Why a chunk ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkEnd {
    /// The chunk is full. Ask for the next one.
    Full,
    /// The scan has reached its limit, and more keys exist.
    Limit,
    /// No more keys exist.
    Exhausted,
}

impl Frontend {
    /// Starts a scan of the current state.
    ///
    /// # Errors
    /// As [`Frontend::read`].
    pub async fn scan(&self, scan: Scan, ctx: Ctx) -> Result<RunningScan> {
        // Read before the view is taken, so that no release after it is missed.
        let since = self.released();
        let query = |keyspace| scan.query(keyspace);
        let (keyspace, answer) =
            self.read_typed(&scan.keyspace, query, scan.consistency, ctx).await?;
        self.cache.permissions().check_right(keyspace, &scan.extent(), Right::Read, ctx)?;
        let view = answer.found;
        let view = match scan.partitions {
            // This node has not applied the spread yet, and has keys that may be elsewhere now.
            Some(_) if view.partitions().is_none() => return Err(Rejection::OutOfStep.into()),
            Some(partitions) => view.within(partitions),
            None => *view,
        };
        let point = ReadPoint { keyspace, revision: view.revision(), clock: view.clock() };
        let after = scan.start_after.clone();
        Ok(self.run(ScanView { view: Arc::new(view), since }, point, scan, after, ctx))
    }

    /// Checks that the caller may read a range of keys.
    ///
    /// # Errors
    /// `PermissionDenied`, and as [`Frontend::keyspace`].
    pub async fn check_range(
        &self,
        keyspace: &KeyspaceName,
        range: Extent<'_>,
        ctx: Ctx,
    ) -> Result<()> {
        self.cache.permissions().check_right(
            self.keyspace(keyspace, ctx).await?,
            &range,
            Right::Read,
            ctx,
        )
    }

    /// Continues a scan after the key `after`, at the point where it started. `scan` must be the
    /// same as in the first call.
    ///
    /// The view may have been dropped, or belong to another node. The scan then continues only if
    /// the state is still at that revision.
    ///
    /// Clients can forge `point`. So its keyspace must be the one that `scan` names, because a
    /// client may be allowed to read only that one.
    ///
    /// # Errors
    /// [`Error::PageExpired`] if the revision or the keyspace is gone, and as [`Frontend::read`].
    pub async fn resume_scan(
        &self,
        scan: Scan,
        point: ReadPoint,
        after: Bytes,
        ctx: Ctx,
    ) -> Result<RunningScan> {
        let begun = Instant::now();
        let keyspace = self.keyspace(&scan.keyspace, ctx).await?;
        if keyspace != point.keyspace {
            return Err(Error::PageExpired { revision: point.revision });
        }
        self.cache.permissions().check_right(keyspace, &scan.extent(), Right::Read, ctx)?;
        let view = match self.views.resume_view(point) {
            Some(view) => view,
            None => self.view_at(&scan, point, ctx.remaining(begun)).await?,
        };
        Ok(self.run(view, point, scan, after, ctx))
    }

    /// A new view of an earlier point, if the state is still at its revision.
    async fn view_at(&self, scan: &Scan, point: ReadPoint, ctx: Ctx) -> Result<ScanView> {
        let since = self.released();
        let query = scan.query(point.keyspace);
        // This node may be behind the one where the scan started.
        let freshness = Consistency::Local { min_revision: point.revision, max_staleness: None };
        let view = match ask(&*self.cache, query, freshness, ctx).await {
            // The keyspace was spread since.
            Err(refusal) if refusal.apart().is_some() => {
                return Err(Error::PageExpired { revision: point.revision });
            }
            answer => answer?.found,
        };
        if view.revision() != point.revision && !planted::has(Bug::LaterPage) {
            return Err(Error::PageExpired { revision: point.revision });
        }
        Ok(ScanView { view: Arc::new(view.at(point.clock)), since })
    }

    /// How many bytes the state has replaced or removed so far. A view may retain all later ones.
    fn released(&self) -> u64 {
        self.cache.replica().released().map_or(0, |released| *released.borrow())
    }

    /// Registers the view with the node's scan views, and starts the scan after the key `after`.
    fn run(
        &self,
        view: ScanView,
        point: ReadPoint,
        scan: Scan,
        after: Bytes,
        ctx: Ctx,
    ) -> RunningScan {
        let cursor = Cursor { left: scan.limit, part: 0, after, scan };
        let partitions = view.view.partitions().unwrap_or(PartitionSet::ALL);
        let (cache, view) =
            (Arc::clone(&self.cache), self.views.stream(view, self.cache.replica().released()));
        RunningScan { cache, ctx, view, point, partitions, cursor }
    }
}

impl RunningScan {
    /// The point that the scan reads.
    pub fn point(&self) -> ReadPoint {
        self.point
    }

    /// The partitions that the scan reads.
    pub fn partitions(&self) -> PartitionSet {
        self.partitions
    }

    /// The next chunk.
    ///
    /// # Errors
    /// [`Error::PageExpired`] if the view was dropped because too much has been written since, and
    /// as [`Permissions::check_right`](crate::service::Permissions::check_right), because the
    /// caller may have lost its rights.
    pub fn next_chunk(&mut self) -> Result<Chunk> {
        let part = self.cursor.scan.extent();
        self.cache.permissions().check_right(self.point.keyspace, &part, Right::Read, self.ctx)?;
        let view = self.view.view().ok_or(Error::PageExpired { revision: self.point.revision })?;
        Ok(self.cursor.next(&view))
    }

    /// Keeps the view for [`Frontend::resume_scan`], and returns the key to continue after.
    pub fn pause(&self) -> Bytes {
        // Views are found by their point, so other scans would take a partial view for the whole.
        if self.partitions == PartitionSet::ALL {
            self.view.keep(self.point);
        }
        self.cursor.after.clone()
    }
}

impl Cursor {
    /// The next chunk of the scan's range, beyond the key `after`.
    fn next(&mut self, view: &View) -> Chunk {
        let (prefix, start, end, after) = (
            self.scan.prefix.clone(),
            self.scan.start.clone(),
            self.scan.end.clone(),
            self.after.clone(),
        );
        let mut range = Range { prefix: &prefix, ..Range::default() };
        if !start.is_empty() {
            range.start = Bound::Included(&start);
        }
        if !end.is_empty() {
            range.end = Bound::Excluded(&end);
        }
        let chunk = if self.scan.reverse {
            if !after.is_empty() && (end.is_empty() || after < end) {
                range.end = Bound::Excluded(&after);
            }
            self.chunk(view, view.range(range).rev())
        } else {
            if !after.is_empty() && after >= start {
                range.start = Bound::Excluded(&after);
            }
            self.chunk(view, view.range(range))
        };
        if let Some(last) = chunk.entries.iter().rfind(|entry| !entry.continues) {
            self.after = last.key.clone();
        }
        chunk
    }

    /// Takes entries until the chunk is full or the scan ends.
    fn chunk<'a>(&mut self, view: &View, found: impl Iterator<Item = ViewEntry<'a>>) -> Chunk {
        let limit = self.left.unwrap_or(0).min(CHUNK_ENTRIES.get() as u64);
        let (mut entries, mut bytes) = (Vec::with_capacity(limit as usize), 0);
        let most = if self.scan.partitions.is_some() {
            PIECE_CHUNK_BYTES.get()
        } else {
            CHUNK_BYTES.get()
        };
        for entry in found {
            if self.left == Some(0) {
                return Chunk { entries, end: ChunkEnd::Limit };
            }
            let elements = (!self.scan.keys_only).then(|| view.elements(&entry)).flatten();
            let elements = elements.as_deref();
            let (value, value_type) = match self.scan.keys_only {
                // Without the value, a large hash is just a hash.
                true => (PagedBytes::default(), entry.value_type().seen()),
                false => {
                    // `whole` packs a large hash into one value, which would lose its fields' TTLs.
                    let packed =
                        elements.filter(|all| !(self.scan.elements && all.has_deadlines()));
                    let found = entry.versioned().whole(packed);
                    (found.value, found.value_type)
                }
            };
            let has_elements = self.scan.elements && value_type.has_elements();
            let all = elements.filter(|_| has_elements);
            let value = if all.is_none() { value } else { PagedBytes::default() };
            let size = entry.key().len() + value.len() + ENTRY_BYTES;
            let is_full = bytes + size > most || entries.len() == CHUNK_ENTRIES.get();
            if is_full && !entries.is_empty() {
                CHUNK_ENTRIES.note_if(|| entries.len() == CHUNK_ENTRIES.get());
                CHUNK_BYTES.note_if(|| bytes + size > most && self.scan.partitions.is_none());
                PIECE_CHUNK_BYTES.note_if(|| bytes + size > most && self.scan.partitions.is_some());
                return Chunk { entries, end: ChunkEnd::Full };
            }
            bytes += size;
            let room = most.saturating_sub(bytes);
            let elements =
                all.map(|all| all.part(self.part, room, ENTRY_BYTES)).unwrap_or_default();
            self.part += elements.len();
            let continues = all.is_some_and(|all| self.part < all.len());
            bytes += elements.iter().map(|(one, _)| one.len() + ENTRY_BYTES).sum::<usize>();
            entries.push(ScanEntry {
                key: Bytes::copy_from_slice(entry.key()),
                value,
                value_type,
                version: entry.version(),
                deadline: entry.deadline(),
                elements,
                continues,
            });
            if continues {
                return Chunk { entries, end: ChunkEnd::Full };
            }
            self.part = 0;
            self.left = self.left.map(|left| left - 1);
        }
        Chunk { entries, end: ChunkEnd::Exhausted }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, LogPosition, Machine, Operation, Stamp, Ttl};
    use crate::state::{Found, Query};

    fn drain(scan: Scan, view: &View) -> Vec<Vec<ScanEntry>> {
        let mut cursor =
            Cursor { after: scan.start_after.clone(), left: scan.limit, part: 0, scan };
        let mut chunks = Vec::new();
        loop {
            let Chunk { entries, end } = cursor.next(view);
            chunks.push(entries);
            if end != ChunkEnd::Full {
                return chunks;
            }
        }
    }

    fn all() -> Scan {
        Scan::default()
    }

    fn key(i: usize) -> Bytes {
        format!("{i:06}").into()
    }

    fn view(count: usize, value: usize) -> View {
        let value = Bytes::from(vec![7; value]);
        let set = |i| Operation::Set {
            key: key(i),
            value: value.clone(),
            condition: Default::default(),
            ttl: Ttl::Never,
            value_type: ValueType::String,
            return_previous: false,
        };
        let commands =
            std::iter::once(Operation::Open).chain((0..count).map(set)).map(Command::new);
        let mut machine = Machine::new();
        machine.apply(LogPosition::default(), &Stamp::default(), commands.collect());
        let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else {
            panic!("a scan is answered by a view")
        };
        *view
    }

    #[test]
    fn chunks_are_bounded_and_contain_every_key_once_in_order() {
        let chunks = drain(all(), &view(3000, 1000));
        assert!(chunks.len() > 2);
        for chunk in &chunks {
            assert!(
                chunk.iter().map(|e| e.key.len() + e.value.len()).sum::<usize>() <= MAX_CHUNK_BYTES
            );
            assert!(!chunk.is_empty());
        }
        assert!(chunks.iter().flatten().map(|e| e.key.clone()).eq((0..3000).map(key)));
    }

    #[test]
    fn a_chunk_has_a_limited_number_of_keys() {
        let chunks = drain(Scan { keys_only: true, ..all() }, &view(10_000, 1));
        assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), [4096, 4096, 1808]);
    }

    #[test]
    fn the_largest_value_fills_a_chunk() {
        let chunks = drain(all(), &view(3, crate::state::MAX_VALUE_BYTES));
        assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1, 1]);
    }

    #[test]
    fn limit_and_keys_only_are_respected() {
        let chunks = drain(Scan { limit: Some(10), keys_only: true, ..all() }, &view(3000, 1000));
        assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), [10]);
        assert!(chunks[0].iter().all(|e| e.value.is_empty()));
        let empty = drain(all(), &view(0, 0));
        assert!(empty.len() == 1 && empty[0].is_empty());
    }

    #[test]
    fn bounds_and_direction_are_respected() {
        let view = view(30, 400_000);
        let found = |scan: Scan| -> Vec<usize> {
            let number =
                |entry: &ScanEntry| std::str::from_utf8(&entry.key).unwrap().parse().unwrap();
            drain(scan, &view).iter().flatten().map(number).collect()
        };
        let numbers = |numbers: std::ops::Range<usize>| numbers.collect::<Vec<_>>();
        let back = |numbers: std::ops::Range<usize>| numbers.rev().collect::<Vec<_>>();
        let between = || Scan { start: key(5), end: key(25), ..all() };
        assert_eq!(found(between()), numbers(5..25));
        assert_eq!(found(Scan { start_after: key(10), ..between() }), numbers(11..25));
        assert_eq!(found(Scan { start_after: key(2), ..between() }), numbers(5..25));
        assert_eq!(found(Scan { start_after: key(5), ..between() }), numbers(6..25));
        assert_eq!(found(Scan { prefix: "00001".into(), ..between() }), numbers(10..20));
        assert_eq!(found(Scan { prefix: "00002".into(), ..between() }), numbers(20..25));
        assert_eq!(found(Scan { end: key(3), ..between() }), numbers(0..0));
        let reverse = || Scan { reverse: true, ..between() };
        assert_eq!(found(reverse()), back(5..25));
        assert_eq!(found(Scan { start_after: key(10), ..reverse() }), back(5..10));
        assert_eq!(found(Scan { start_after: key(27), ..reverse() }), back(5..25));
        assert_eq!(found(Scan { start_after: key(25), ..reverse() }), back(5..25));
        assert_eq!(found(Scan { start_after: key(5), ..reverse() }), back(5..5));
        let three = Scan { prefix: "00001".into(), limit: Some(3), ..reverse() };
        assert_eq!(found(three), back(17..20));
        assert_eq!(found(Scan { reverse: true, ..all() }), back(0..30));
    }
}
