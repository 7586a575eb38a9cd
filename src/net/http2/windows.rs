//! The receive windows of a connection, which follow the node's free memory.
//!
//! h2 buffers all that a window allows, even if the stream is not read. So with a memory limit,
//! streams begin with narrow windows. A connection that sends much gets wide ones while memory is
//! free. It loses them when it is idle, or when one of its requests waits for memory.
//!
//! # Invariants
//! - Streams that wait for memory cannot fill the connection's window. So the streams that have
//!   memory can finish.

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use bytes::Bytes;
use h2::{FlowControl, StreamId, server::Connection};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};

use crate::memory;

/// The default of HTTP/2. A client may send that much before it knows the settings.
const NARROW_BYTES: u32 = 65_535;
/// The largest value fits.
const WIDE_BYTES: u32 = 1024 * 1024 + 64 * 1024;
/// The window of all streams of a connection.
pub(super) const CONNECTION_BYTES: u32 = 4 * 1024 * 1024;
/// A stream asks for a wide window after each so many bytes.
pub(super) const BULK_BYTES: usize = 32 * 1024;
/// The connections with wide windows may fill this part of the free memory.
const FREE_PART: u64 = 4;
/// For how long windows stay narrow after a request has waited.
const CALM: Duration = Duration::from_secs(1);

/// The window of a new connection's streams.
pub(super) fn initial_bytes() -> u32 {
    if memory::watermarks().is_some() { NARROW_BYTES } else { WIDE_BYTES }
}

/// Counts the connections of a port that may have wide windows.
#[derive(Clone, Default)]
pub(super) struct Grants(Arc<Grant>);

/// Each clone counts.
type Grant = Arc<()>;

impl Grants {
    fn take(&self) -> Option<Grant> {
        let count: &Grant = &self.0;
        let bytes = Arc::strong_count(count) as u64 * u64::from(CONNECTION_BYTES);
        memory::has_room_for(bytes * FREE_PART).then(|| Arc::clone(count))
    }
}

/// What the streams of a connection need.
#[derive(Clone, Default)]
pub(super) struct Demand(Arc<Mutex<Streams>>);

#[derive(Default)]
struct Streams {
    /// Those that have received [`BULK_BYTES`].
    bulk: HashMap<StreamId, FlowControl>,
    wants_wide: bool,
    /// How many wait for memory, and when one last did.
    paused: u32,
    resumed: Option<Instant>,
    connection: Option<Waker>,
}

impl Demand {
    fn change(&self, change: impl FnOnce(&mut Streams)) {
        let mut streams = self.0.lock();
        change(&mut streams);
        streams.connection.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn add_bulk(&self, flow: &FlowControl) {
        self.change(|streams| {
            streams.bulk.entry(flow.stream_id()).or_insert_with(|| flow.clone());
            streams.wants_wide = true;
        });
    }

    pub(super) fn remove_bulk(&self, id: StreamId) {
        self.0.lock().bulk.remove(&id);
    }

    pub(super) fn pause(&self) -> Paused {
        self.change(|streams| streams.paused += 1);
        Paused(self.clone())
    }
}

pub(super) struct Paused(Demand);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.change(|streams| {
            streams.paused -= 1;
            streams.resumed = Some(Instant::now());
        });
    }
}

pub(super) struct Windows {
    demand: Demand,
    grants: Grants,
    /// It outlasts the wide windows, because their data may still be buffered.
    grant: Option<Grant>,
    /// Whether the grant was needed since [`Self::expire`].
    is_used: bool,
    /// The window that streams should have, and the one that was announced.
    wanted: u32,
    announced: u32,
    /// Whether a smaller window waits for its acknowledgement.
    is_shrinking: bool,
    connection_bytes: u32,
}

impl Windows {
    pub(super) fn new(grants: Grants) -> Self {
        Self {
            demand: Demand::default(),
            grants,
            grant: None,
            is_used: false,
            wanted: initial_bytes(),
            announced: initial_bytes(),
            is_shrinking: false,
            connection_bytes: CONNECTION_BYTES,
        }
    }

    pub(super) fn demand(&self) -> Demand {
        self.demand.clone()
    }

    /// Takes back wide windows that were not needed since the last call, or have lost their memory.
    pub(super) fn expire(&mut self) {
        if !std::mem::take(&mut self.is_used) || memory::is_short() {
            (self.grant, self.wanted) = (None, initial_bytes());
        }
    }

    /// Follows the demand. Returns whether h2 has frames to send. A link has limits of its own.
    pub(super) fn adjust(
        &mut self,
        h2: &mut Connection<impl AsyncRead + AsyncWrite + Unpin, Bytes>,
        is_link: bool,
        cx: &Context<'_>,
    ) -> bool {
        let mut streams = self.demand.0.lock();
        streams.connection.get_or_insert_with(|| cx.waker().clone());
        let wants_wide = std::mem::take(&mut streams.wants_wide);
        if is_link {
            self.wanted = WIDE_BYTES;
        } else if streams.paused > 0 {
            self.wanted = NARROW_BYTES;
        } else if wants_wide && streams.resumed.is_none_or(|at| at.elapsed() >= CALM) {
            self.grant = self.grant.take().or_else(|| self.grants.take());
            self.is_used = self.grant.is_some();
            self.wanted = if self.is_used { WIDE_BYTES } else { NARROW_BYTES };
        }

        // h2 refuses new settings until the previous ones are acknowledged.
        let is_due = self.wanted != self.announced || self.is_shrinking;
        let has_settings = is_due && h2.set_initial_window_size(self.wanted).is_ok();
        if has_settings {
            // A window may have become negative. h2 sends its update only after a release.
            for flow in streams.bulk.values_mut() {
                let _ = flow.release_capacity(0);
            }
            (self.is_shrinking, self.announced) = (self.wanted < self.announced, self.wanted);
        }

        let bytes = match (streams.paused, self.announced) {
            (paused @ 1.., NARROW_BYTES) => 2 * CONNECTION_BYTES + paused * NARROW_BYTES,
            _ => CONNECTION_BYTES,
        };
        let has_window = std::mem::replace(&mut self.connection_bytes, bytes) != bytes;
        if has_window {
            h2.set_target_window_size(bytes);
        }
        has_settings || has_window
    }
}
