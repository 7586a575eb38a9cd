//! Changes of streams: of their [`StreamMetadata`]s, and of entries that go.
//!
//! A write copies the nodes that it shares with a frozen stream, so that is dropped first.

use std::ops::Range;

use bytes::Bytes;

use super::{
    operations::write,
    stream_entries::{STREAM, last},
};
use crate::{
    admission::{Collection, budget},
    api::redis::protocol::reply::Reply,
    service::CheckedTxn,
    state::{Edit, EntryId, Operation, Removed, StreamMetadata, compare_marks},
};

/// New marks of a stream, and those that go.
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

    /// Writes them to the stream. The last change of a mark counts.
    pub(crate) fn write(
        mut self,
        txn: &mut CheckedTxn<'_>,
        key: &Bytes,
        stream: Collection,
    ) -> Result<(), Reply> {
        let order = |(one, _): &(Bytes, _), (other, _): &(Bytes, _)| compare_marks(one, other);
        budget::sort_by(&mut self.0, |(mark, _)| mark.len(), order)?;
        // From the last place on, so that the others stay where they are. Neighbours share an
        // operation. If there are many, so do those with a few marks between them, because a
        // transaction has a limit.
        let between = if self.0.len() > 1000 { 2 } else { 0 };
        let (mut places, mut marks, mut after) = (0..0, Vec::new(), None);
        let mut splices = Vec::new();
        for (element, stays) in self.0.iter().rev() {
            budget::step(1)?;
            let Some(mark) = StreamMetadata::of(element) else { continue };
            if after.is_some_and(|after| compare_marks(element, after).is_eq()) {
                continue;
            }
            after = Some(element);
            let found = stream.find_mark(&mark);
            let at = found.unwrap_or_else(|at| at);
            let end = at + usize::from(found.is_ok());
            if end + between >= places.start && places.start >= end {
                let same = stream.range(end..places.start).map(Bytes::copy_from_slice);
                marks.extend(same.collect::<Vec<_>>().into_iter().rev());
            } else {
                splices.push((places, std::mem::take(&mut marks)));
                places = end..end;
            }
            places.start = at;
            marks.extend(stays.then(|| element.clone()));
        }
        drop(stream);
        splices.push((places, marks));
        splices.into_iter().try_for_each(|(places, marks)| splice(txn, key, places, marks))
    }
}

/// Replaces neighbouring elements of a stream. The new ones are given from the last one on.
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

/// Sets the ID that new entries must exceed, and the numbers of those that have gone.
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

/// Deletes neighbouring entries. The stream keeps their number, and the ID of its last entry.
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
    // The mark is the first element. One change is enough if the entries follow it.
    let mut end = usize::from(known);
    if places.start == end {
        end = places.end;
    } else {
        splice(txn, key, places, Vec::new())?;
    }
    splice(txn, key, 0..end, vec![mark])
}
