//! The latest requests of all protocols that took long, for `SLOWLOG`.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::time::{Clock, SystemClock, UnixMillis};

/// The default of Redis's `slowlog-log-slower-than`, in microseconds.
const THRESHOLD_US: i64 = 10_000;
/// The default of Redis's `slowlog-max-len`.
const LENGTH: usize = 128;
/// The highest limit on the number of entries. A full log then takes at most 5 MiB.
const MAX_LENGTH: usize = 1024;
/// The most arguments in an entry, as in Redis.
const MAX_ARGUMENTS: usize = 32;
/// The most bytes that an entry keeps of one argument, as in Redis.
const MAX_ARGUMENT_BYTES: usize = 128;

/// A request, and who has sent it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowRequest {
    /// How long it took.
    pub took: Duration,
    /// The command with its arguments, as [`SlowRequest::shorten`] returns them.
    pub arguments: Vec<Bytes>,
    /// The client's address.
    pub address: SocketAddr,
    /// The name that the client has given itself.
    pub client: Bytes,
    /// The name of its role.
    pub role: String,
}

impl SlowRequest {
    /// Copies the beginning of a command, and says how much is left out.
    pub fn shorten(arguments: &[Bytes]) -> Vec<Bytes> {
        let shorten = |argument: &Bytes| match argument.split_at_checked(MAX_ARGUMENT_BYTES) {
            Some((kept, rest)) if !rest.is_empty() => {
                [kept, format!("... ({} more bytes)", rest.len()).as_bytes()].concat().into()
            }
            _ => Bytes::copy_from_slice(argument),
        };
        if arguments.len() <= MAX_ARGUMENTS {
            return arguments.iter().map(shorten).collect();
        }
        let (kept, rest) = arguments.split_at(MAX_ARGUMENTS - 1);
        let rest = format!("... ({} more arguments)", rest.len());
        kept.iter().map(shorten).chain([rest.into()]).collect()
    }
}

/// An entry of the slow log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowEntry {
    /// Counts the entries since startup.
    pub id: u64,
    /// When the request ended.
    pub time: UnixMillis,
    /// The request.
    pub request: SlowRequest,
}

/// The slow log of a node.
#[derive(Debug)]
pub struct SlowLog {
    threshold_us: AtomicI64,
    entries: Mutex<Entries>,
}

#[derive(Debug)]
struct Entries {
    newest_first: VecDeque<SlowEntry>,
    /// The limit on the number of entries.
    length: usize,
    next_id: u64,
}

impl Default for SlowLog {
    fn default() -> Self {
        let entries = Entries { newest_first: VecDeque::new(), length: LENGTH, next_id: 0 };
        Self { threshold_us: THRESHOLD_US.into(), entries: entries.into() }
    }
}

impl SlowLog {
    /// Whether a request that took so long belongs into the log.
    pub fn is_slow(&self, took: Duration) -> bool {
        u64::try_from(self.threshold_us()).is_ok_and(|us| took >= Duration::from_micros(us))
    }

    /// Adds a request, and forgets the oldest one if the log is full.
    pub fn add(&self, request: SlowRequest) {
        let time = SystemClock::new().wall();
        let Entries { newest_first, length, next_id } = &mut *self.entries.lock();
        newest_first.push_front(SlowEntry { id: *next_id, time, request });
        newest_first.truncate(*length);
        *next_id += 1;
    }

    /// The wanted entries, the newest first.
    pub fn entries(&self, is_wanted: impl Fn(&SlowRequest) -> bool) -> Vec<SlowEntry> {
        self.entries
            .lock()
            .newest_first
            .iter()
            .filter(|one| is_wanted(&one.request))
            .cloned()
            .collect()
    }

    /// Removes the entries whose requests match `is_meant`.
    pub fn remove(&self, is_meant: impl Fn(&SlowRequest) -> bool) {
        self.entries.lock().newest_first.retain(|one| !is_meant(&one.request));
    }

    /// The least duration of a slow request, in microseconds. A negative one logs nothing.
    pub fn threshold_us(&self) -> i64 {
        self.threshold_us.load(Relaxed)
    }

    /// Changes [`Self::threshold_us`].
    pub fn set_threshold_us(&self, threshold_us: i64) {
        self.threshold_us.store(threshold_us, Relaxed);
    }

    /// The most entries that it keeps.
    pub fn length(&self) -> usize {
        self.entries.lock().length
    }

    /// Changes [`Self::length`], to at most 1,024.
    pub fn set_length(&self, length: usize) {
        let mut entries = self.entries.lock();
        entries.length = length.min(MAX_LENGTH);
        entries.newest_first.truncate(length);
    }
}
