//! The receive windows of a connection, which follow the node's free memory.
//!
//! The node buffers all that a window allows, even if the stream is not read. The streams report
//! their `Demand`, and `Windows` chooses one window for all streams of the connection:
//!
//! | window | when |
//! |---|---|
//! | wide | the node has no memory limit; or the client sends much, and the connection has grants |
//! | narrow | usually |
//! | one frame | requests were just refused, or are paused on a crowded port |
//! | least | the port is crowded, and the client sends only small requests |
//!
//! - A stream is *paused* while its request waits for memory.
//! - A *grant* is the right to buffer `CONNECTION_BYTES`. Wide windows need one grant, and further
//!   *queue grants* for the data of paused streams.
//! - A port is *crowded* if free memory is below `CROWDED_BYTES` for each of its connections.
//!
//! # Invariants
//! - Paused streams cannot fill the connection's window. So the streams that have memory can
//!   finish.

use std::{
    collections::HashMap,
    ops::Range,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use bytes::Bytes;
use h2::{FlowControl, StreamId, server};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};

use crate::{admission::Connection, memory};

/// The default of HTTP/2. A client may send that much before it knows the settings.
const NARROW_BYTES: u32 = 65_535;
/// A request with a value of 1 MiB fits into this window.
const WIDE_BYTES: u32 = 1024 * 1024 + 64 * 1024;
/// The window of all streams of a connection.
pub(super) const CONNECTION_BYTES: u32 = 4 * 1024 * 1024;
/// The largest frame.
const FRAME_BYTES: u32 = 16 * 1024;
/// Two frames of this size fit the first buffer of h2, which therefore does not grow.
const LEAST_BYTES: u32 = 4000;
/// The free memory for each connection below which a port is crowded.
const CROWDED_BYTES: u64 = 4 * NARROW_BYTES as u64;
/// A stream asks for a wide window each time it has read this many further bytes.
const BULK_BYTES: usize = 32 * 1024;
/// A stream that has read this many bytes is *long*. It keeps at least the narrow window, because a
/// smaller one would cost too many round trips.
const LONG_BYTES: usize = 8 * BULK_BYTES;
/// All grants of a port together take at most the free memory divided by this number.
const FREE_MEMORY_DIVISOR: u64 = 4;
/// The most queue grants of one connection.
const MOST_QUEUE_GRANTS: u32 = 5;
/// For how long windows stay small after a request was paused or refused.
const COOLDOWN: Duration = Duration::from_secs(1);

fn is_crowded(connection: &Connection) -> bool {
    !memory::has_room_for(connection.port_connections() as u64 * CROWDED_BYTES)
}

/// Issues the grants of a port. The outer `Arc` lets connections share it without counting as
/// grants.
#[derive(Clone, Default)]
pub(super) struct Grants(Arc<Grant>);

/// The reference count is the number of grants, plus one. Dropping a grant returns it.
type Grant = Arc<()>;

impl Grants {
    /// A new grant, if the free memory allows one more.
    fn take(&self) -> Option<Grant> {
        let count: &Grant = &self.0;
        let bytes = Arc::strong_count(count) as u64 * u64::from(CONNECTION_BYTES);
        memory::has_room_for(bytes * FREE_MEMORY_DIVISOR).then(|| Arc::clone(count))
    }
}

/// What the streams of a connection need.
#[derive(Clone, Default)]
pub(super) struct Demand(Arc<Mutex<Streams>>);

#[derive(Default)]
struct Streams {
    /// The open streams that have read [`LEAST_BYTES`]. Their windows can become negative when the
    /// announced window shrinks.
    sending: HashMap<StreamId, FlowControl>,
    /// How many of them have received [`LONG_BYTES`].
    long: usize,
    /// Whether `sending` has had any stream since the last [`Windows::expire`].
    has_sent: bool,
    /// Whether a stream has asked for a wide window since the last `choose`.
    wants_wide: bool,
    /// The number of paused streams.
    paused: u32,
    /// When a pause last ended.
    resumed: Option<Instant>,
    /// When a request was last refused for overload, until `COOLDOWN` has passed.
    refused: Option<Instant>,
    /// Wakes the connection's task, which then adjusts the windows.
    connection: Option<Waker>,
}

impl Demand {
    fn change(&self, change: impl FnOnce(&mut Streams)) {
        let mut streams = self.0.lock();
        change(&mut streams);
        streams.connection.take().into_iter().for_each(Waker::wake);
    }

    /// Notes that a stream has read its bytes in this range.
    pub(super) fn record_read(&self, flow: &FlowControl, read: Range<usize>) {
        let passes = |mark: usize| read.start < mark && mark <= read.end;
        let is_first = passes(LEAST_BYTES as usize);
        let is_bulk = read.start / BULK_BYTES < read.end / BULK_BYTES;
        if is_first || is_bulk {
            self.change(|streams| {
                if is_first {
                    streams.sending.insert(flow.stream_id(), flow.clone());
                }
                streams.long += usize::from(passes(LONG_BYTES));
                streams.has_sent = true;
                streams.wants_wide |= is_bulk;
            });
        }
    }

    /// Notes the end of a stream that has read `read` bytes.
    pub(super) fn record_end(&self, id: impl FnOnce() -> StreamId, read: usize) {
        if read >= LEAST_BYTES as usize {
            let (id, mut streams) = (id(), self.0.lock());
            streams.sending.remove(&id);
            streams.long -= usize::from(read >= LONG_BYTES);
        }
    }

    pub(super) fn record_refusal(&self) {
        self.change(|streams| streams.refused = Some(Instant::now()));
    }

    pub(super) fn pause(&self) -> Paused {
        self.change(|streams| streams.paused += 1);
        Paused(self.clone())
    }
}

/// Counts a stream as paused until it is dropped.
pub(super) struct Paused(Demand);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.change(|streams| {
            streams.paused -= 1;
            streams.resumed = Some(Instant::now());
        });
    }
}

/// Chooses the windows of one connection, and announces them through h2.
pub(super) struct Windows {
    demand: Demand,
    grants: Grants,
    /// The grant for wide windows. It outlasts them, because their data may still be buffered.
    grant: Option<Grant>,
    /// The grants for the data of streams that were paused with wide windows.
    queue_grants: Vec<Grant>,
    /// The most queue grants that the connection has had. The client keeps the connection's window
    /// that it once got.
    most_granted: u32,
    /// Whether the grant was needed since [`Self::expire`].
    is_used: bool,
    is_wide: bool,
    /// As of the last [`Self::expire`].
    is_crowded: bool,
    /// The window of each stream, as last sent in SETTINGS.
    announced: u32,
    /// Whether a smaller window waits for its acknowledgement. `adjust` then repeats the settings,
    /// which succeeds once the acknowledgement is there.
    is_shrinking: bool,
    /// The target of the connection's window, as last given to h2.
    connection_bytes: u32,
}

impl Windows {
    pub(super) fn new(grants: Grants, connection: &Connection) -> Self {
        let (is_wide, is_crowded) = (memory::watermarks().is_none(), is_crowded(connection));
        let limited = if is_crowded { LEAST_BYTES } else { NARROW_BYTES };
        Self {
            demand: Demand::default(),
            grants,
            grant: None,
            queue_grants: Vec::new(),
            most_granted: 0,
            is_used: false,
            is_wide,
            is_crowded,
            announced: if is_wide { WIDE_BYTES } else { limited },
            is_shrinking: is_crowded,
            connection_bytes: CONNECTION_BYTES,
        }
    }

    /// The window of each stream.
    pub(super) fn announced(&self) -> u32 {
        self.announced
    }

    pub(super) fn demand(&self) -> Demand {
        self.demand.clone()
    }

    /// Called periodically. Ends the wide windows if they were not needed since the last call, or
    /// if memory is short. Returns unneeded grants, and checks whether the port is crowded.
    pub(super) fn expire(&mut self, connection: &Connection) {
        if !std::mem::take(&mut self.is_used) || memory::is_short() {
            (self.grant, self.is_wide) = (None, memory::watermarks().is_none());
        }
        self.is_crowded = is_crowded(connection);
        let mut streams = self.demand.0.lock();
        streams.has_sent = !streams.sending.is_empty();
        if streams.paused == 0 {
            self.queue_grants = Vec::new();
        }
    }

    /// The window that streams should have. Takes and returns the grants for it.
    fn choose(&mut self, streams: &mut Streams) -> u32 {
        // The queue grants that cover a wide window for each paused stream. KiB avoid an overflow.
        let needed = (streams.paused * (WIDE_BYTES / 1024)).div_ceil(CONNECTION_BYTES / 1024);
        if self.is_wide && needed <= MOST_QUEUE_GRANTS {
            let missing = self.queue_grants.len()..needed as usize;
            self.queue_grants.extend(missing.map_while(|_| self.grants.take()));
        }
        streams.refused.take_if(|at| at.elapsed() >= COOLDOWN);
        let is_calm = || needed == 0 && streams.resumed.is_none_or(|at| at.elapsed() >= COOLDOWN);
        if streams.refused.is_some() || needed as usize > self.queue_grants.len() {
            self.is_wide = false;
        } else if streams.wants_wide && (self.is_wide || is_calm()) {
            self.grant = self.grant.take().or_else(|| self.grants.take());
            self.is_used = self.grant.is_some();
            self.is_wide = self.is_used;
        }
        streams.wants_wide = false;
        if self.is_wide {
            WIDE_BYTES
        } else if streams.long > 0 {
            NARROW_BYTES
        } else if self.is_crowded && !streams.has_sent {
            LEAST_BYTES
        } else if streams.refused.is_some() || self.is_crowded && streams.paused > 0 {
            FRAME_BYTES
        } else {
            NARROW_BYTES
        }
    }

    /// Announces the windows that the demand calls for. Returns whether h2 has frames to send. A
    /// link from another shard always has wide windows, because it has limits of its own.
    pub(super) fn adjust(
        &mut self,
        h2: &mut server::Connection<impl AsyncRead + AsyncWrite + Unpin, Bytes>,
        is_link: bool,
        cx: &Context<'_>,
    ) -> bool {
        let demand = self.demand();
        let mut streams = demand.0.lock();
        streams.connection.get_or_insert_with(|| cx.waker().clone());
        let wanted = if is_link { WIDE_BYTES } else { self.choose(&mut streams) };

        // h2 refuses new settings until the previous ones are acknowledged.
        let is_due = wanted != self.announced || self.is_shrinking;
        let has_settings = is_due && h2.set_initial_window_size(wanted).is_ok();
        if has_settings {
            // A window may have become negative. h2 sends its update only after a release.
            for flow in streams.sending.values_mut() {
                let _ = flow.release_capacity(0);
            }
            (self.is_shrinking, self.announced) = (wanted < self.announced, wanted);
        }

        // The connection's window exceeds what paused streams can buffer: see the invariant.
        let granted = self.queue_grants.len() as u32;
        self.most_granted = self.most_granted.max(granted);
        let bytes = match (streams.paused, self.announced) {
            (paused @ 1.., ..=NARROW_BYTES) => {
                (2 + self.most_granted) * CONNECTION_BYTES + paused * NARROW_BYTES
            }
            _ => (1 + granted) * CONNECTION_BYTES,
        };
        let has_window = std::mem::replace(&mut self.connection_bytes, bytes) != bytes;
        if has_window {
            h2.set_target_window_size(bytes);
        }
        has_settings || has_window
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(windows: &mut Windows) -> u32 {
        windows.choose(&mut windows.demand().0.lock())
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_queue_keeps_wide_windows() {
        let mut windows = Windows::new(Grants::default(), &Connection::alone());
        let demand = windows.demand();
        let mut paused = Vec::from_iter((0..18).map(|_| demand.pause()));
        assert_eq!(choose(&mut windows), WIDE_BYTES);
        assert!(windows.queue_grants.len() as u32 * CONNECTION_BYTES >= 18 * WIDE_BYTES);
        paused.push(demand.pause());
        assert_eq!(choose(&mut windows), NARROW_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn small_windows_end_by_themselves_and_spare_long_requests() {
        let mut windows = Windows::new(Grants::default(), &Connection::alone());
        let demand = windows.demand();
        demand.record_refusal();
        assert_eq!(choose(&mut windows), FRAME_BYTES);
        demand.change(|streams| streams.long = 1);
        assert_eq!(choose(&mut windows), NARROW_BYTES);
        demand.change(|streams| streams.long = 0);
        tokio::time::advance(COOLDOWN).await;
        assert_eq!(choose(&mut windows), NARROW_BYTES);
        windows.is_crowded = true;
        assert_eq!(choose(&mut windows), LEAST_BYTES);
        demand.change(|streams| streams.has_sent = true);
        assert_eq!(choose(&mut windows), NARROW_BYTES);
        let _paused = demand.pause();
        assert_eq!(choose(&mut windows), FRAME_BYTES);
    }
}
