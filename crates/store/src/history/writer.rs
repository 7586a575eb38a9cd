//! The thread that owns the history's database: it appends the queued events, syncs them at most
//! once a second, and reads pages for readers.
//!
//! After a failure it closes the database, and reopens it with exponential backoff. Events wait in
//! the queue meanwhile. It also records events of its own: an unclean stop, a damaged history, and
//! dropped events.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use super::{
    Event, Kind, Options, Page, Position,
    database::{Database, Fault},
    event::is_end,
    queue::{Queue, Read},
    stamp,
};
use crate::time::UnixMillis;
use larder_base::error::{Error, Result};

/// The minimum time between two flushes.
const FLUSH_EVERY: Duration = Duration::from_secs(1);
/// The most events between two flushes, so that a flood does not keep the disk busy.
const MAX_UNFLUSHED: usize = 256;
/// The first delay after a failure. The file lock of a database that was just closed is usually
/// released within this time.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The delay doubles after each failure, up to this time.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The most events in a page. An event has less than 2 KiB.
const PAGE_EVENTS: usize = 256;
/// The most events read for one page, because other readers and new events wait meanwhile.
const MAX_SCANNED_EVENTS: usize = 4096;

/// The state of the thread.
pub(super) struct Writer {
    queue: Arc<Queue>,
    options: Options,
    /// `None` until it is opened, and after a failure.
    database: Option<Database>,
    /// Why the database is closed, for readers.
    closed_reason: String,
    /// When to reopen the database after a failure, in monotonic time.
    retry_at: Duration,
    /// The delay after the next failure.
    pause: Duration,
    /// The monotonic time of the last flush.
    flushed_at: Option<Duration>,
    /// The number of events since the last flush.
    unflushed: usize,
    /// How many dropped events an `EventsLost` event already accounts for.
    recorded_lost: u64,
    /// The wall clock at startup.
    begun_ms: i64,
    /// Whether the end of the previous run was checked.
    has_checked_last_run: bool,
}

impl Writer {
    pub(super) fn new(queue: Arc<Queue>, options: Options) -> Self {
        Self {
            recorded_lost: options.lost.get(),
            begun_ms: options.clock.wall().0,
            queue,
            options,
            database: None,
            closed_reason: "it is being opened".into(),
            retry_at: Duration::ZERO,
            pause: MIN_RETRY_DELAY,
            flushed_at: None,
            unflushed: 0,
            has_checked_last_run: false,
        }
    }

    /// Runs until the history is closed.
    pub(super) fn run(mut self) {
        loop {
            if self.database.is_none() && self.now() >= self.retry_at {
                self.open();
            }
            let room = if self.database.is_some() { MAX_UNFLUSHED - self.unflushed } else { 0 };
            let work = self.queue.next(room, self.timeout());
            self.write(work.events);
            work.reads.into_iter().for_each(|read| self.answer(read));
            let due = self.flushed_at.is_none_or(|at| self.now() >= at + FLUSH_EVERY);
            if self.unflushed > 0 && (due || work.closing) {
                self.flush();
            }
            if work.closing && !self.has_events_to_drain() {
                break;
            }
        }
        if let Some(database) = self.database.take() {
            database.close();
        }
        self.queue.closed();
    }

    /// Whether a closing history still has events that can be written.
    fn has_events_to_drain(&self) -> bool {
        self.database.is_some() && self.queue.has_events()
    }

    fn now(&self) -> Duration {
        self.options.clock.monotonic()
    }

    /// How long to wait for work: until the next flush or retry, or without a limit.
    fn timeout(&self) -> Option<Duration> {
        let next = match (&self.database, self.flushed_at) {
            (None, _) => self.retry_at,
            (Some(_), _) if self.unflushed == 0 => return None,
            (Some(_), at) => at.unwrap_or_default() + FLUSH_EVERY,
        };
        Some(next.saturating_sub(self.now()))
    }

    fn open(&mut self) {
        let Options { dir, max_bytes, clock, .. } = &self.options;
        if let Err(why) = self.check_space() {
            return self.fail(Fault::Unavailable(why));
        }
        match Database::open(dir, *max_bytes, clock.wall().0) {
            Ok(database) => self.database = Some(database),
            Err(fault) => return self.fail(fault),
        }
        let has_checked_last_run = std::mem::replace(&mut self.has_checked_last_run, true);
        // The last event of a damaged history is unknown.
        if !self.record_damage() && !has_checked_last_run {
            self.record_unclean_stop();
        }
    }

    /// Records an unclean stop if the previous run did not end properly.
    fn record_unclean_stop(&mut self) {
        let Some(database) = &self.database else { return };
        match database.last() {
            Ok(Some(last)) if !is_end(&last) => {
                let kind = Kind::UncleanStop { last_event_ms: last.time_ms };
                // Use the start time, because events of this run are already queued.
                self.append(Event { time_ms: self.begun_ms, ..stamp(&self.options, &kind) });
            }
            Ok(_) => {}
            Err(fault) => self.fail(fault),
        }
    }

    /// Records that a part of the history was damaged. Returns whether that was the case.
    fn record_damage(&mut self) -> bool {
        let damage = self.database.as_mut().and_then(Database::take_damage);
        let is_damaged = damage.is_some();
        if let Some(error) = damage {
            let dir = self.options.dir.display();
            tracing::warn!(error, %dir,
                "the history is damaged; setting it aside and starting a new one");
            self.append_own(&Kind::HistoryDamaged { error });
        }
        is_damaged
    }

    /// Closes the database after a failure. Events wait until the next attempt.
    fn fail(&mut self, fault: Fault) {
        let (Fault::Unavailable(why) | Fault::Damaged(why)) = fault;
        // Report each cause once, and ignore a lock that is released within the first delay.
        if self.closed_reason != why && self.pause > MIN_RETRY_DELAY {
            tracing::warn!("the history cannot be written; events wait in memory: {why}");
        }
        self.closed_reason = why;
        self.retry_at = self.now() + self.pause;
        self.pause = (2 * self.pause).min(MAX_RETRY_DELAY);
        self.unflushed = 0;
        if let Some(database) = self.database.take() {
            database.close();
        }
    }

    /// Checks the free space first, because sled cannot recover from a full disk.
    fn check_space(&self) -> std::result::Result<(), String> {
        let dir = self.options.dir.parent().unwrap_or(&self.options.dir);
        match (self.options.space_probe)(dir) {
            Ok(free) if free < self.options.keep_free => {
                Err(format!("the disk has only {free} bytes free; free space on it"))
            }
            // A failed query says nothing about the free space.
            _ => Ok(()),
        }
    }

    /// Appends events, and puts those that it cannot write back into the queue.
    fn write(&mut self, mut events: VecDeque<Event>) {
        if events.is_empty() {
            return;
        }
        if let Err(why) = self.check_space() {
            self.fail(Fault::Unavailable(why));
        }
        while let Some(event) = events.front_mut() {
            let Some(database) = &mut self.database else { break };
            match database.append(event) {
                Ok(()) => {
                    events.pop_front();
                    self.unflushed += 1;
                }
                Err(fault) => self.fail(fault),
            }
        }
        self.queue.put_back(events);
        self.record_damage();
        let lost = self.options.lost.get();
        if self.database.is_some() && lost > self.recorded_lost {
            self.append_own(&Kind::EventsLost { count: lost - self.recorded_lost });
            self.recorded_lost = lost;
        }
    }

    /// Records an event about the history.
    fn append_own(&mut self, kind: &Kind) {
        self.append(stamp(&self.options, kind));
    }

    fn append(&mut self, mut event: Event) {
        let Some(database) = &mut self.database else { return };
        match database.append(&mut event) {
            Ok(()) => self.unflushed = (self.unflushed + 1).min(MAX_UNFLUSHED),
            Err(fault) => self.fail(fault),
        }
    }

    /// Events before this wall clock time have expired.
    fn oldest_ms(&self) -> i64 {
        let age = i64::try_from(self.options.max_age.as_millis()).unwrap_or(i64::MAX);
        self.options.clock.wall().0.saturating_sub(age)
    }

    fn flush(&mut self) {
        let oldest = self.oldest_ms();
        let Some(database) = &mut self.database else { return };
        match database.flush(oldest) {
            Ok(()) => (self.unflushed, self.pause) = (0, MIN_RETRY_DELAY),
            Err(fault) => self.fail(fault),
        }
        self.flushed_at = Some(self.now());
    }

    fn answer(&mut self, read: Read) {
        // The reader may have given up.
        let _ = read.reply.send(self.page(read.from));
        self.record_damage();
    }

    /// Reads the next page, without the events that have expired.
    fn page(&mut self, from: Position) -> Result<Page> {
        let since = from.since.max(UnixMillis(self.oldest_ms()));
        let Some(database) = &mut self.database else {
            return Err(Error::Unavailable(format!(
                "the history cannot be read: {}",
                self.closed_reason
            )));
        };
        let mut page = Page { next: from.after, ..Page::default() };
        let mut looks = 0;
        let read = database.read(from.after, |event| {
            if looks == MAX_SCANNED_EVENTS || page.events.len() == PAGE_EVENTS {
                page.more = true;
                return false;
            }
            looks += 1;
            page.next = event.sequence;
            if event.time_ms >= since.0 {
                page.events.push(event);
            }
            true
        });
        match read {
            Ok(()) => Ok(page),
            Err(fault) => {
                self.fail(fault);
                Err(Error::Unavailable(format!(
                    "the history cannot be read: {}",
                    self.closed_reason
                )))
            }
        }
    }
}
