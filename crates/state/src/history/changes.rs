//! Answers the queries of watches, page by page, from the history of changes.
//!
//! A watch reads from a [`Position`]: a revision, and a number of changes within it. A *floor* is
//! the position after which all changes are still kept; a watch below it gets `Compacted`. Of some
//! older changes the node keeps *stubs*, which lack the values. A *place* is one partition of a
//! spread keyspace, or (`None`) a whole keyspace.
//!
//! The history stays behind when a keyspace moves, and a watch always lags a little. So each node
//! of the source shard keeps the last changes for a while, as a [`Departure`]. Departures are not
//! replicated state: a node that restarts from a snapshot has none.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Answer, Elements, Found, MAX_VALUE_BYTES, MAX_WATCHED_RANGES, Machine, PartitionSet, Position,
    ValueType,
    history::{KeyChange, WatchedRange, key_event::KeyEvent},
    keyspace::TreeGroup,
    machine::garbage::Dismantle,
    planted::{self, Bug},
    shards::partitions_at,
    threshold,
    time::UnixMillis,
};

threshold! {
    /// How many changes a query passes over at most, while it holds the lock.
    const MAX_LOOKED = 2048, at least 4;
    /// The most changes in an answer.
    const MAX_CHANGES = 256, at least 2;
}
/// The size from which an answer takes no further changes, in bytes.
const CHANGES_BYTES: usize = 64 * 1024;
/// How long a departure is kept. A client may have to connect again meanwhile.
const DEPARTURE_MS: i64 = 30_000;
/// The most changes of a departure. Clients wait while they are collected.
const DEPARTURE_CHANGES: usize = 16 * 1024;
/// A hash with more counted bytes does not fit into one value, so no watch shows its fields.
const SHOWN_HASH_BYTES: u64 = 4 * MAX_VALUE_BYTES as u64;

/// The last changes of a keyspace that has moved to another shard.
#[derive(Debug)]
pub(crate) struct Departure {
    keyspace: u32,
    place: TreeGroup,
    /// The departure has all changes after this position, up to the freeze at `end`.
    floor: Position,
    end: Position,
    changes: Vec<KeyChange>,
    /// The fields of large hashes, by the positions of their last changes.
    hashes: BTreeMap<Position, Elements>,
    /// The size that counts against the limit for all departures.
    bytes: u64,
    /// When the node forgets the departure, on the replicated clock.
    until: UnixMillis,
}

impl Dismantle for Arc<Departure> {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        for change in Arc::into_inner(*self).into_iter().flat_map(|last| last.changes) {
            drop(change);
            rest();
        }
    }
}

/// The most changes that a query examines. Each change is compared with every range, so the limit
/// is lower for the node's own watch of all databases, which has more ranges than a client may.
fn max_examined(ranges: &[WatchedRange]) -> usize {
    (MAX_LOOKED.get() * MAX_WATCHED_RANGES).div_ceil(ranges.len().max(MAX_WATCHED_RANGES))
}

/// The position of a change, and the change if it is in the ranges.
fn select(change: &KeyChange, ranges: &[WatchedRange]) -> (Position, Option<KeyChange>) {
    (change.at, ranges.iter().any(|range| change.is_in(range)).then(|| change.clone()))
}

/// Builds one answer from the changes in `all`, which follow `position` and come from [`select`].
/// Stops at `end`, or when the answer is full. `fields_of` returns the fields of a large hash.
///
/// Returns `None` if the watch needs values and only a stub is left.
fn page(
    all: impl Iterator<Item = (Position, Option<KeyChange>)>,
    mut position: Position,
    end: Position,
    ranges: &[WatchedRange],
    fields_of: impl Fn(&KeyChange) -> Option<Elements>,
) -> Option<Found> {
    let (mut changes, mut hashes, mut bytes) = (Vec::new(), BTreeMap::new(), 0);
    let needs_values = ranges.iter().any(|range| !range.events_only);
    for (looked, (at, change)) in all.take_while(|(at, _)| *at <= end).enumerate() {
        if MAX_LOOKED.reached_if(looked == max_examined(ranges))
            || MAX_CHANGES.reached_if(bytes >= CHANGES_BYTES)
        {
            let position = if planted::has(Bug::SkippedChange) { at } else { position };
            return Some(Found::Changes { changes, hashes, position, more: true });
        }
        position = at;
        let Some(change) = change else { continue };
        if change.is_stub && needs_values {
            return None;
        }
        // The fixed charge for each change enforces `MAX_CHANGES`.
        bytes += change.payload() + CHANGES_BYTES / MAX_CHANGES.get();
        if let Some(fields) = fields_of(&change) {
            bytes += fields.summary().counted as usize;
            hashes.insert(changes.len(), fields);
        }
        changes.push(change);
    }
    Some(Found::Changes { changes, hashes, position: position.max(end), more: false })
}

impl Machine {
    /// The next page of changes in these ranges after a position. Without `after`, returns only the
    /// current position.
    pub(crate) fn changes(&self, ranges: &[WatchedRange], after: Option<Position>) -> Found {
        if ranges.iter().any(|range| self.visible(range.keyspace).is_none()) {
            return Found::NoKeyspace;
        }
        // After a freeze, the revisions of the target count. A range with several partitions is
        // refused while one of them is frozen.
        let freeze = |range| {
            let mut places = self.places_of(range);
            let (id, place) = places.next().filter(|_| places.next().is_none())?;
            self.freeze_of(id, place)
        };
        let now = Position::after(ranges.iter().filter_map(freeze).min().unwrap_or(self.revision));
        // The changes from before a move are on the source shard, so a watch that still needs them
        // is compacted. `first` is the earliest revision at which a place arrived here, or 0 if one
        // did not arrive by a move.
        let (position, mut first) = (after.unwrap_or(now), None::<u64>);
        for range in ranges {
            let Some(keyspace) = self.visible(range.keyspace) else { continue };
            for arrival in self.places_of(range).map(|(_, place)| keyspace.arrival_at(place)) {
                if arrival.at > 0 && position < Position::after(arrival.since) {
                    return Found::Compacted { oldest: arrival.at };
                }
                first = Some(first.map_or(arrival.at, |first| first.min(arrival.at)));
            }
        }
        // If all places came from other shards, none has a change here before `first`.
        let first = first.filter(|first| *first > 0);
        let position = first.map_or(position, |first| position.max(Position::after(first)));
        // Below the floor of the history, the watch continues with stubs of the trimmed changes.
        let (floor, trimmed) = (self.history.floor(), self.history.trimmed());
        let (is_behind, compacted) =
            (position < floor, Found::Compacted { oldest: floor.revision });
        if is_behind && ranges.iter().any(|range| position < trimmed.floor_of(range.keyspace)) {
            return compacted;
        }
        let dropped = is_behind.then(|| trimmed.since(position)).into_iter().flatten();
        let dropped = dropped.map(|event| {
            (event.at, ranges.iter().any(|range| range.has_event(&event)).then(|| event.to_stub()))
        });
        let kept = self.history.since(position.max(floor)).into_iter().flatten();
        let since = dropped.chain(kept.map(|change| select(change, ranges)));
        page(since, position, now, ranges, |one| self.present_fields(one)).unwrap_or(compacted)
    }

    /// The places that a range covers, each with the keyspace's id.
    fn places_of(&self, range: &WatchedRange) -> impl Iterator<Item = (u32, TreeGroup)> + use<> {
        let (id, is_spread) = (range.keyspace, self.partition_map(range.keyspace).is_some());
        let needed = if is_spread { range.needed_partitions() } else { PartitionSet::EMPTY };
        let places = needed.iter().map(Some).chain((!is_spread).then_some(None));
        places.map(move |place| (id, place))
    }

    /// Like `changes`, for a keyspace or a partition that has left this shard, or is frozen here.
    /// Returns `None` if this node has no changes after the position, or the ranges cover several
    /// places.
    pub fn last_changes(&self, ranges: &[WatchedRange], after: Position) -> Option<Answer> {
        let mut places = ranges.iter().flat_map(|range| self.places_of(range));
        let (id, place) = places.next()?;
        if places.any(|other| other != (id, place)) {
            return None;
        }
        let follows = |one: &&Arc<Departure>| {
            let has_place = one.place.is_none() || one.place == place;
            one.keyspace == id && has_place && (one.floor..one.end).contains(&after)
        };
        let found = match self.departures.iter().find(follows) {
            Some(departure) => {
                let Departure { changes, hashes, end, .. } = &**departure;
                let since = changes[changes.partition_point(|one| one.at <= after)..].iter();
                let since = since.map(|change| select(change, ranges));
                page(since, after, *end, ranges, |one| hashes.get(&one.at).cloned())?
            }
            None => self.freeze_of(id, place).map(|_| self.changes(ranges, Some(after)))?,
        };
        match found {
            Found::Changes { position, .. } if position > after => {
                Some(Answer { revision: position.revision, clock: self.clock, found })
            }
            _ => None,
        }
    }

    /// The revision at which a keyspace of this shard was frozen.
    fn freeze_of(&self, keyspace: u32, place: TreeGroup) -> Option<u64> {
        self.shard_table()?.freeze(keyspace, place).map(|(number, _)| number)
    }

    /// The fields of a large hash, if this change of it is the latest.
    fn present_fields(&self, change: &KeyChange) -> Option<Elements> {
        let after = change.after.as_ref()?;
        if after.value_type() != ValueType::LargeHash {
            return None;
        }
        let keyspace = self.visible(change.keyspace)?;
        let present = keyspace.get(after.key()).filter(|present| present.is(after))?;
        keyspace.tree(present).cloned()
    }

    /// Keeps the last changes of a keyspace that is about to be discarded, if it is frozen.
    pub(crate) fn keep_departure(&mut self, id: u32, place: TreeGroup) {
        let Some((freeze, keyspace)) = self.freeze_of(id, place).zip(self.visible(id)) else {
            return;
        };
        let (arrival, floor) = (keyspace.arrival_at(place), self.history.trimmed().floor_of(id));
        // If no change since the arrival is lost, the departure also serves a watch that has seen
        // only the last change on the previous shard.
        let has_all = arrival.at > 0 && floor <= Position::after(arrival.at);
        let mut departure = Departure {
            keyspace: id,
            place,
            floor: if has_all { Position::after(arrival.since) } else { floor },
            end: Position::after(freeze),
            changes: Vec::new(),
            hashes: BTreeMap::new(),
            bytes: 0,
            until: UnixMillis(self.clock.0.saturating_add(DEPARTURE_MS)),
        };
        let partitions = partitions_at(place);
        let range = WatchedRange {
            keyspace: id,
            partitions: place.map(PartitionSet::of),
            ..Default::default()
        };
        let dropped = self.history.trimmed().since(floor.max(Position::after(arrival.at)));
        let dropped = dropped.filter(|event| range.has_event(event)).map(KeyEvent::to_stub);
        let kept = self.history.iter().filter(|change| change.concerns(id, partitions));
        let size = |change: &KeyChange| change.counted() + change.payload() as u64;
        // Collect from the newest change back: with values while they fit, then as stubs.
        let mut keeps_values = true;
        for mut change in dropped.chain(kept.cloned()).rev() {
            let mut fields = self.present_fields(&change);
            if let Some(large) = fields.take_if(|all| all.summary().counted > SHOWN_HASH_BYTES) {
                change = change.without_fields(&large);
            }
            let of_fields = fields.as_ref().map_or(0, |fields| fields.summary().counted);
            let mut bytes = departure.bytes + size(&change) + of_fields;
            keeps_values &= bytes <= self.departures_limit();
            if !keeps_values {
                (change, fields) = (change.event().to_stub(), None);
                bytes = departure.bytes + size(&change);
            }
            if bytes > self.departures_limit() || departure.changes.len() == DEPARTURE_CHANGES {
                departure.floor = change.at;
                break;
            }
            departure.bytes = bytes;
            departure.hashes.extend(fields.map(|fields| (change.at, fields)));
            departure.changes.push(change);
        }
        departure.changes.reverse();
        self.departures.push_back(Arc::new(departure));
    }

    /// Forgets the departures whose time is over, and the oldest ones above the limit.
    pub(crate) fn trim_departures(&mut self) {
        while let Some(oldest) = self.departures.front()
            && (oldest.until <= self.clock
                || self.departures.iter().map(|one| one.bytes).sum::<u64>()
                    > self.departures_limit())
            && let Some(oldest) = self.departures.pop_front()
        {
            self.garbage.add(0, oldest);
        }
    }

    /// The most bytes of all departures. The keyspace and its history have just had that memory.
    fn departures_limit(&self) -> u64 {
        self.history_limit()
    }
}
