//! Changes the metadata of a stream, and deletes its entries.
//!
//! A stream is one list of elements: first the sorted *marks*, then the entries. A mark is an
//! encoded [`StreamMetadata`]: the last ID, a group, a consumer or a pending entry. So each change
//! is a splice of that list.
//!
//! A write must copy the tree nodes that a frozen copy of the stream shares. So the functions that
//! own such a copy drop it before they write.

use std::ops::Range;

use bytes::Bytes;

use super::{
    operations::write,
    stream_entries::{STREAM, last},
};
use crate::{
    admission::{Collection, quota},
    protocol::reply::Reply,
    service::CheckedTxn,
    state::{Edit, EntryId, Operation, Removed, StreamMetadata, compare_marks},
};

/// From this many bytes of marks on, a change begins another splice: an operation has limits.
const SPLICE_BYTES: usize = 256 * 1024;

/// Changes of marks that are not written yet: each mark, with `true` to set it or `false` to remove
/// it.
#[derive(Default)]
pub(crate) struct MetadataChanges(Vec<(Bytes, bool)>);

impl MetadataChanges {
    /// Adds a mark, or replaces it.
    pub(crate) fn set(&mut self, mark: &StreamMetadata<'_>) {
        self.0.push((mark.element(), true));
    }

    pub(crate) fn remove(&mut self, mark: &StreamMetadata<'_>) {
        self.0.push((mark.element(), false));
    }

    /// Writes the changes to the stream. If a mark has several changes, the last one counts.
    pub(crate) fn write(
        mut self,
        txn: &mut CheckedTxn<'_>,
        key: &Bytes,
        stream: Collection,
    ) -> Result<(), Reply> {
        let order = |(one, _): &(Bytes, _), (other, _): &(Bytes, _)| compare_marks(one, other);
        quota::sort_by(&mut self.0, |(mark, _)| mark.len(), order)?;
        // Splice from the end, so that lower indexes stay valid. Neighbouring changes share a
        // splice. A transaction has a limit of operations, so with many changes a splice also spans
        // up to `between` unchanged marks.
        let between = if self.0.len() > 1000 { 2 } else { 0 };
        // The current splice replaces `places` with `marks`, which are in reverse order. `after` is
        // the previous change, which overrides earlier changes of the same mark.
        let (mut places, mut marks, mut after) = (0..0, Vec::new(), None);
        let (mut splices, mut bytes) = (Vec::new(), 0);
        for (element, stays) in self.0.iter().rev() {
            quota::step(1)?;
            let Some(mark) = StreamMetadata::of(element) else { continue };
            if after.is_some_and(|after| compare_marks(element, after).is_eq()) {
                continue;
            }
            after = Some(element);
            let found = stream.find_mark(&mark);
            let at = found.unwrap_or_else(|at| at);
            let end = at + usize::from(found.is_ok());
            if end + between >= places.start && places.start >= end && bytes < SPLICE_BYTES {
                let same = stream.range(end..places.start).map(Bytes::copy_from_slice);
                let same = same.inspect(|mark| bytes += mark.len());
                marks.extend(same.collect::<Vec<_>>().into_iter().rev());
            } else {
                splices.push((places, std::mem::take(&mut marks)));
                (places, bytes) = (end..end, 0);
            }
            (places.start, bytes) = (at, bytes + element.len());
            marks.extend(stays.then(|| element.clone()));
        }
        drop(stream);
        splices.push((places, marks));
        splices.into_iter().try_for_each(|(places, marks)| splice(txn, key, places, marks))
    }
}

/// Replaces the elements at the indexes `places`. `elements` are in reverse order.
pub(crate) fn splice(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    places: Range<usize>,
    mut elements: Vec<Bytes>,
) -> Result<(), Reply> {
    if places.is_empty() && elements.is_empty() {
        return Ok(());
    }
    elements.reverse();
    let edit = Edit::Splice { at: places.start as u64, removed: places.len() as u64, elements };
    write(txn, Operation::Edit { key: key.clone(), value_type: STREAM, edit })
}

/// Sets the ID that new entries must exceed, and the counters of removed entries.
pub(crate) fn set_last(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    stream: &Collection,
    last: EntryId,
    removed: &Removed,
) -> Result<(), Reply> {
    let known = stream.find_mark(&StreamMetadata::Last(last)).is_ok();
    splice(txn, key, 0..usize::from(known), vec![removed.mark(last)])
}

/// Deletes the entries at the indexes `places`, and updates the mark with the last ID and the
/// counters. As in Redis, trimming (`is_trimmed`) does not raise the highest deleted ID.
pub(crate) fn delete_entries(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    stream: Collection,
    places: Range<usize>,
    is_trimmed: bool,
) -> Result<(), Reply> {
    let Some(highest) = places.clone().last().and_then(|at| stream.at(at)) else { return Ok(()) };
    let mut removed = Removed::of(&stream);
    removed.count += places.len() as u64;
    if !is_trimmed {
        removed.deleted = removed.deleted.max(EntryId::of(highest));
    }
    let last = last(&stream);
    let (mark, known) = (removed.mark(last), stream.find_mark(&StreamMetadata::Last(last)).is_ok());
    drop(stream);
    // That mark is the first element. One splice is enough if the entries follow it directly.
    let mut end = usize::from(known);
    if places.start == end {
        end = places.end;
    } else {
        splice(txn, key, places, Vec::new())?;
    }
    splice(txn, key, 0..end, vec![mark])
}
