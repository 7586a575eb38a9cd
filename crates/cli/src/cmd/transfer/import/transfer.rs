//! Compares the source with Larder, and copies what differs.
//!
//! A full comparison scans each primary, and then, if the rules need it, scans Larder for keys that
//! the source lacks. `reconcile` handles each page of keys: it reads both sides, and writes or
//! deletes as `decide` says.
//!
//! # Invariants
//! - One task reads the source and sends the changes, so the last state that it read of a key is
//!   also the last that it writes.
//! - A key in Larder is deleted only if the source has changed it meanwhile, if this process has
//!   written it or found it equal, or if the user asks for it.

use std::{mem, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    changes::Changes,
    condition::WriteCount,
    forecast::Forecast,
    kinds::is_same,
    primaries::Primaries,
    read::{Cursor, SourceValue},
    report::{Report, Unfit},
    source::Trouble,
    target::Target,
};
use crate::{
    client::{AnyEntry, ScanOptions},
    cmd::{
        Printer,
        progress::{Progress, Unit},
        transfer::bulk_key::{BulkKey, Expiry, size},
    },
    state::{ValueLimit, ValueSize},
};

/// Keys that are compared at once.
const PAGE: usize = 1000;

/// TTLs that differ by at most this much are equal, because two clocks measure them. A key with a
/// shorter TTL may already be gone on one side.
const TOLERANCE: Duration = Duration::from_secs(2);
/// The tolerance grows by the TTL divided by this number, up to [`MOST_TOLERANCE`].
const TOLERANCE_PART: u32 = 50;
/// A write that waits for an election keeps its TTL, so its key expires that much later.
const MOST_TOLERANCE: Duration = Duration::from_secs(60);

/// What to do about differences.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    /// `--verify`: change nothing.
    pub(super) is_comparison: bool,
    /// Overwrite values that differ in Larder.
    pub(super) replace: bool,
    /// Delete all keys that only Larder has.
    pub(super) delete: bool,
    /// `--follow`: delete a key that the source has lost, if this process has written it or found
    /// it equal.
    pub(super) follow: bool,
    /// `--all`: every database of the source is imported.
    pub(super) is_of_all: bool,
    /// The cluster's limit for values.
    pub(super) value_limit: ValueLimit,
}

/// Why a key is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The scan of the source has returned the key.
    Listed,
    /// The source has reported a change of the key.
    Changed,
    /// The scan of Larder has returned the key, and the source does not have it.
    OnlyInLarder,
    /// A delete in Larder found another version of the key.
    DeleteFailed,
}

/// An import in progress.
pub(super) struct Transfer<'a> {
    pub(super) primaries: Primaries,
    pub(super) target: &'a mut Target,
    /// A dry run reads only the source, and counts its keys here.
    pub(super) forecast: Option<&'a mut Forecast>,
    pub(super) rules: Rules,
    pub(super) prefix: &'a [u8],
    pub(super) printer: Printer,
    pub(super) progress: Option<Progress>,
    pub(super) report: Report,
}

/// What to do about a key.
enum Change {
    Write(BulkKey),
    /// Deletes this version.
    Delete(Bytes, u64),
}

impl Transfer<'_> {
    /// Compares all keys, and begins a new report. Applies `changes` of the source meanwhile.
    pub(super) async fn compare_all(&mut self, changes: Option<&Changes>) -> Result<(), Trouble> {
        let total = self.primaries.count_keys().await?.filter(|_| self.prefix.is_empty());
        self.progress = Some(Progress::new(self.printer, Unit::Keys, total, 0));
        self.report = Report::default();
        // What was stale before this comparison does not matter.
        self.primaries.take_stale().await?;
        let mut writes = Vec::new();
        if self.rules.follow || self.rules.is_comparison {
            self.primaries.catch_up().await?;
            writes = self.write_counts().await?;
        }
        if self.rules.follow {
            self.report.evictions_before = self.target.evictions().await?;
        }
        let mut done = 0;
        for primary in 0..self.primaries.links.len() {
            self.compare_primary(primary, &mut done, changes).await?;
        }
        if self.rules.delete || self.rules.follow || self.rules.is_comparison {
            self.only_in_larder(changes).await?;
        }
        self.finish().await?;
        self.primaries.check().await?;
        if !writes.is_empty() {
            let pairs = self.write_counts().await?.into_iter().zip(writes);
            let mut known = pairs.filter_map(|(now, before)| now.zip(before));
            self.report.is_source_written =
                known.any(|(now, before)| now.shows_write_since(before));
        }
        self.note_stale().await
    }

    /// The count of each primary's writes, unless it includes keys that are not imported.
    async fn write_counts(&mut self) -> Result<Vec<Option<WriteCount>>, Trouble> {
        let mut counts = Vec::new();
        for link in self.primaries.links.iter_mut().filter(|_| self.prefix.is_empty()) {
            counts.push(link.write_count(self.rules.is_of_all).await?);
        }
        Ok(counts)
    }

    /// Reports if the source has had stale data since the comparison began.
    pub(super) async fn note_stale(&mut self) -> Result<(), Trouble> {
        self.report.stale = self.primaries.take_stale().await?.or(self.report.stale.take());
        Ok(())
    }

    /// Compares the keys of one primary, and adds their number to `done`.
    async fn compare_primary(
        &mut self,
        primary: usize,
        done: &mut u64,
        changes: Option<&Changes>,
    ) -> Result<(), Trouble> {
        let (mut cursor, mut keys, mut goes_on) = (Cursor::new(self.prefix), Vec::new(), true);
        while goes_on {
            let (link, report) = (&mut self.primaries.links[primary], &mut self.report);
            let mut unfit = |why: Unfit, key: &[u8]| report.unfit.entry(why).or_default().add(key);
            goes_on = link.scan(&mut cursor, &mut keys, &mut unfit).await?;
            let before = *done;
            if keys.len() >= PAGE || !goes_on {
                keys.sort_unstable();
                keys.dedup();
                *done += keys.len() as u64;
                self.reconcile(mem::take(&mut keys), Cause::Listed).await?;
                if let Some(progress) = &mut self.progress {
                    progress.set(*done, format!("{} equal", self.report.same));
                }
            }
            self.apply_changes(changes, (*done - before) as usize).await?;
            self.primaries.keep_alive().await?;
        }
        Ok(())
    }

    /// Applies about `most` of the changes that the source has reported, and returns their number.
    /// A comparison applies as many as it compares keys. Otherwise a busy source would have it read
    /// all hot keys again after each page.
    pub(super) async fn apply_changes(
        &mut self,
        changes: Option<&Changes>,
        most: usize,
    ) -> Result<usize, Trouble> {
        let Some(changes) = changes else { return Ok(0) };
        let keys = changes.take(most)?;
        for keys in keys.chunks(PAGE) {
            self.reconcile(keys.to_vec(), Cause::Changed).await?;
        }
        Ok(keys.len())
    }

    /// Waits until everything is written.
    pub(super) async fn finish(&mut self) -> Result<(), Trouble> {
        loop {
            let undeleted = self.target.finish().await?;
            if undeleted.is_empty() {
                break;
            }
            self.reconcile(undeleted, Cause::DeleteFailed).await?;
        }
        self.collect_results();
        Ok(())
    }

    /// Adds the answered writes to the report.
    pub(super) fn collect_results(&mut self) {
        let (counts, deleted) = self.target.take_counts();
        self.report.copied += counts.written;
        self.report.kept.keys += counts.kept;
        self.report.deleted += deleted;
        for refused in self.target.take_refused() {
            self.report.unfit.entry(Unfit::Refused(refused.why)).or_default().add(&refused.key);
        }
    }

    /// Scans Larder for keys that the source does not have, and deletes or reports them.
    async fn only_in_larder(&mut self, changes: Option<&Changes>) -> Result<(), Trouble> {
        let mut options = ScanOptions {
            prefix: Bytes::copy_from_slice(self.prefix),
            keys_only: true,
            limit: PAGE as u64,
            ..ScanOptions::default()
        };
        loop {
            let page = self.target.page(&options).await?;
            let Some(last) = page.entries.last() else { return Ok(()) };
            options.start_after = last.key.clone();
            let keys = page.entries.into_iter().map(|entry| entry.key).collect();
            let gone = self.primaries.missing(keys).await?;
            self.reconcile(gone, Cause::OnlyInLarder).await?;
            self.apply_changes(changes, PAGE).await?;
        }
    }

    /// Makes keys in Larder as they are in the source, as far as the rules allow.
    async fn reconcile(&mut self, keys: Vec<Bytes>, cause: Cause) -> Result<(), Trouble> {
        for (primary, keys) in self.primaries.split(keys).into_iter().enumerate() {
            let mut reading = self.primaries.links[primary].read(keys).await?;
            loop {
                let found = self.primaries.links[primary].next_found(&mut reading).await?;
                if found.is_empty() {
                    break;
                }
                self.reconcile_found(found, primary, cause).await?;
            }
            reading.changed.iter().for_each(|key| self.report.restless.add(key));
            for large in reading.large {
                self.reconcile_large(primary, large, cause).await?;
            }
        }
        Ok(())
    }

    /// Counts the keys that a primary has returned. Unless this is a dry run, reads them from
    /// Larder, and writes or deletes those that differ.
    pub(super) async fn reconcile_found(
        &mut self,
        mut found: Vec<(Bytes, SourceValue)>,
        primary: usize,
        cause: Cause,
    ) -> Result<(), Trouble> {
        found.iter_mut().for_each(|(_, one)| one.check(self.rules.value_limit));
        if cause == Cause::Listed {
            found.iter().for_each(|(key, found)| self.count(key, found));
        }
        if self.forecast.is_some() {
            return Ok(());
        }
        let has_field_ttls = self.primaries.links[primary].has_field_ttls;
        let stored = self.target.read_entries(&found, has_field_ttls).await?;
        let (mut writes, mut deletes) = (Vec::new(), Vec::new());
        for ((key, found), stored) in found.into_iter().zip(stored) {
            let Some(change) = self.decide(&key, found, stored.as_ref(), cause) else { continue };
            let ttl = stored.and_then(|stored| stored.ttl);
            if cause == Cause::Changed && !expires_soon(ttl) {
                self.report.changed.add(&key);
            }
            match change {
                Change::Write(key) => writes.push(key),
                Change::Delete(key, version) => deletes.push((key, version)),
            }
        }
        self.target.delete(deletes).await?;
        Ok(self.target.write(writes).await?)
    }

    /// Counts a key of the source in the report, as fitting or unfit, and in a dry run's forecast.
    fn count(&mut self, key: &[u8], found: &SourceValue) {
        match found {
            SourceValue::Missing => {}
            SourceValue::Unfit(why) => self.report.unfit.entry(why.clone()).or_default().add(key),
            SourceValue::Value(value, expires) => {
                self.count_size(key, size(value), expires.is_some());
            }
        }
    }

    /// Counts a key of the source whose value has this size.
    pub(super) fn count_size(&mut self, key: &[u8], size: ValueSize, expires: bool) {
        match self.forecast.as_mut().map(|all| all.add(key, size, expires)) {
            Some(Err(why)) => self.report.unfit.entry(Unfit::Refused(why)).or_default().add(key),
            _ => self.report.fits(size.counted(key)),
        }
    }

    /// Counts a key whose version in Larder equals the source's.
    pub(super) fn note_equal(&mut self, key: &[u8], version: u64, cause: Cause) {
        self.report.same += u64::from(cause != Cause::Changed);
        if self.rules.follow {
            self.target.adopt(key, version);
        }
    }

    /// Decides what to change, given the source's value (`found`) and Larder's (`stored`). Counts
    /// equal keys, and the differences that stay.
    fn decide(
        &mut self,
        key: &Bytes,
        found: SourceValue,
        stored: Option<&AnyEntry>,
        cause: Cause,
    ) -> Option<Change> {
        let Rules { is_comparison, replace, .. } = self.rules;
        let (value, expires) = match (found, stored) {
            (SourceValue::Value(value, expires), _) => (value, expires),
            (SourceValue::Missing | SourceValue::Unfit(_), None) => return None,
            (SourceValue::Missing | SourceValue::Unfit(_), Some(here)) => {
                if self.may_delete(cause, key, here.version) {
                    return Some(Change::Delete(key.clone(), here.version));
                }
                if cause == Cause::OnlyInLarder && !expires_soon(here.ttl) {
                    self.report.only_in_larder.add(key);
                }
                return None;
            }
        };
        let left = expires.map(|expires| expires.saturating_duration_since(Instant::now()));
        match stored {
            Some(here) if is_same(&value, &here.value) && is_same_ttl(left, here.ttl) => {
                self.note_equal(key, here.version, cause);
                None
            }
            Some(_) if !replace || is_comparison => {
                self.report.kept.add(key);
                None
            }
            None if is_comparison => {
                if !expires_soon(left) {
                    self.report.missing.add(key);
                }
                None
            }
            _ => {
                let expiry = expires.map_or(Expiry::Never, Expiry::At);
                Some(Change::Write(BulkKey { key: key.clone(), value, expiry }))
            }
        }
    }

    /// Whether to delete Larder's version of a key that is missing or unfit in the source.
    fn may_delete(&self, cause: Cause, key: &[u8], version: u64) -> bool {
        let Rules { is_comparison, delete, follow, .. } = self.rules;
        !is_comparison
            && match cause {
                Cause::Changed => true,
                Cause::OnlyInLarder if delete => true,
                _ => follow && self.target.is_copy(key, version),
            }
    }
}

/// Whether a TTL is so short that the key may have expired on the other side.
fn expires_soon(ttl: Option<Duration>) -> bool {
    ttl.is_some_and(|ttl| ttl <= TOLERANCE)
}

/// Whether two TTLs are equal within the tolerance.
pub(super) fn is_same_ttl(one: Option<Duration>, other: Option<Duration>) -> bool {
    match (one, other) {
        (None, None) => true,
        (Some(one), Some(other)) => {
            one.abs_diff(other) <= MOST_TOLERANCE.min(TOLERANCE + one / TOLERANCE_PART)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_may_differ_by_what_two_clocks_do() {
        let same = |one, other| {
            let time = |seconds: Option<u64>| seconds.map(Duration::from_secs);
            is_same_ttl(time(one), time(other))
        };
        assert!(same(None, None) && same(Some(1), Some(3)) && same(Some(1000), Some(1020)));
        assert!(!same(None, Some(1)) && !same(Some(10), Some(20)) && !same(Some(1000), Some(1030)));
        assert!(same(Some(86_400), Some(86_460)) && !same(Some(86_400), Some(86_461)));
        assert!(!same(Some(365 * 86_400), Some(364 * 86_400)));
    }
}
