//! The body of a request, which tells the connection what window it needs.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use parking_lot::Mutex;

use super::inbox::Inbox;

/// The requests of a connection that may receive more frames, by the ID of their stream.
#[derive(Clone, Default)]
pub(super) struct OpenBodies(Arc<Mutex<BTreeMap<u32, Arc<Mutex<Inbox>>>>>);

impl OpenBodies {
    /// Makes the body of a new request, and registers it unless it has arrived completely.
    pub(super) fn add(&self, mut inbox: Inbox) -> RequestBody {
        let Some(id) = inbox.begin() else { return RequestBody(Source::Complete(inbox)) };
        let inbox = Arc::new(Mutex::new(inbox));
        self.0.lock().insert(id, Arc::clone(&inbox));
        RequestBody(Source::Open { inbox, id, bodies: self.clone() })
    }

    /// Takes the frames of these streams out of h2.
    pub(super) fn drain(&self, streams: &[u32]) {
        let bodies = self.0.lock();
        streams.iter().filter_map(|id| bodies.get(id)).for_each(|inbox| inbox.lock().drain());
    }
}

/// The data of a request. Its trailers are ignored.
pub struct RequestBody(Source);

enum Source {
    /// Most requests arrive with their headers, and need no allocation.
    Complete(Inbox),
    /// More frames may arrive. The connection shares the inbox, to move small frames into it.
    Open { inbox: Arc<Mutex<Inbox>>, id: u32, bodies: OpenBodies },
}

impl RequestBody {
    /// Shrinks the connection's windows until the result is dropped, while the request waits for
    /// memory.
    pub fn pause(&self) -> impl Send + use<> {
        self.with_inbox(|inbox| inbox.demand().pause())
    }

    /// Notes that the node refuses this request for overload. The connection's windows shrink for a
    /// while, so that its next requests send less.
    pub fn record_refusal(&self) {
        self.with_inbox(|inbox| inbox.demand().record_refusal());
    }

    /// The next data; `None` at the end.
    pub fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, h2::Error>> {
        match &mut self.0 {
            Source::Complete(inbox) => inbox.poll_data(cx),
            Source::Open { inbox, .. } => inbox.lock().poll_data(cx),
        }
    }

    fn with_inbox<T>(&self, read: impl FnOnce(&Inbox) -> T) -> T {
        match &self.0 {
            Source::Complete(inbox) => read(inbox),
            Source::Open { inbox, .. } => read(&inbox.lock()),
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Source::Open { id, bodies, .. } = &self.0 {
            bodies.0.lock().remove(id);
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        self.poll_data(cx).map(|data| data.map(|data| data.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.with_inbox(Inbox::is_at_end)
    }
}
