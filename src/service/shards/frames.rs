//! Rows of messages in the bodies of an HTTP/2 stream. Each follows its length.

use std::{
    collections::VecDeque,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::unfold;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tokio::{sync::Notify, task::yield_now, time::timeout};
use tonic::body::Body;

use super::lock;
use crate::service::{ResponseBudget, ResponsePermit};

const LENGTH_BYTES: usize = 4;
/// The longest message. The elements in the answer to one read take at most half of it.
const MAX_MESSAGE_BYTES: usize = 256 * 1024 * 1024;

/// How long a large message waits for room. All behind it wait too, so it then comes without.
const BUDGET_PATIENCE: Duration = Duration::from_millis(200);

/// The messages that wait for a stream. Those that are ready together leave in one frame.
#[derive(Default)]
pub(super) struct Outbox {
    waiting: Mutex<Waiting>,
    changed: Notify,
}

#[derive(Default)]
struct Waiting {
    parts: VecDeque<Bytes>,
    /// Small messages after these parts.
    last: BytesMut,
    bytes: usize,
    is_closed: bool,
    /// Whether the stream has gone. Nothing may wait then, because it would keep its permit.
    is_gone: bool,
}

/// The stream of an outbox.
struct Sending(Arc<Outbox>);

impl Drop for Sending {
    fn drop(&mut self) {
        *lock(&self.0.waiting) = Waiting { is_gone: true, ..Waiting::default() };
    }
}

impl Outbox {
    /// Adds a message. A large one keeps its permit until it is written to the socket.
    pub(super) fn push(&self, message: &impl Message, permit: Option<ResponsePermit>) {
        let length = message.encoded_len();
        let encode = |to: &mut BytesMut| {
            to.reserve(LENGTH_BYTES + length);
            to.put_u32(length as u32);
            message.encode_raw(to);
        };
        let large = ResponsePermit::is_needed(length).then(|| {
            let mut own = BytesMut::new();
            encode(&mut own);
            permit.into_iter().fold(own.freeze(), |bytes, permit| permit.hold(bytes))
        });
        let mut waiting = lock(&self.waiting);
        match large {
            _ if waiting.is_gone => return,
            Some(large) => {
                let before = waiting.last.split().freeze();
                waiting.parts.extend([before, large].into_iter().filter(|part| !part.is_empty()));
            }
            None => encode(&mut waiting.last),
        }
        let was_empty = waiting.bytes == 0;
        waiting.bytes += LENGTH_BYTES + length;
        drop(waiting);
        if was_empty {
            self.changed.notify_one();
        }
    }

    /// The bytes that wait.
    pub(super) fn bytes(&self) -> usize {
        lock(&self.waiting).bytes
    }

    /// Ends the stream after the messages that wait.
    pub(super) fn close(&self) {
        lock(&self.waiting).is_closed = true;
        self.changed.notify_one();
    }

    /// The body with all messages.
    pub(super) fn body(self: Arc<Self>) -> Body {
        Body::new(StreamBody::new(unfold(Sending(self), async |outbox| {
            let part = outbox.0.next().await?;
            Some((Ok::<_, Infallible>(Frame::data(part)), outbox))
        })))
    }

    async fn next(&self) -> Option<Bytes> {
        loop {
            {
                let waiting = &mut *lock(&self.waiting);
                let part = waiting.parts.pop_front();
                let part = part.unwrap_or_else(|| waiting.last.split().freeze());
                waiting.bytes -= part.len();
                if !part.is_empty() || waiting.is_closed {
                    return Some(part).filter(|part| !part.is_empty());
                }
            }
            self.changed.notified().await;
            // The tasks that are ready add their messages first.
            yield_now().await;
        }
    }
}

/// The messages that arrive in a body.
pub(super) struct Inbox {
    body: Body,
    /// What is left of the last frame.
    rest: Bytes,
    /// Counts the large messages that are in use, unless their receivers do that.
    budget: Option<ResponseBudget>,
}

impl Inbox {
    pub(super) fn new(body: Body, budget: Option<ResponseBudget>) -> Self {
        Self { body, rest: Bytes::new(), budget }
    }

    /// The next message; `None` once the stream has ended, or is broken. A large one waits a while
    /// for room in the budget.
    pub(super) async fn next<M: Message + Default>(&mut self) -> Option<M> {
        let length = u32::from_be_bytes(self.take(LENGTH_BYTES).await?[..].try_into().ok()?);
        let length = Some(length as usize).filter(|length| *length <= MAX_MESSAGE_BYTES)?;
        let permit = match self.budget.as_ref().filter(|_| ResponsePermit::is_needed(length)) {
            Some(budget) => {
                timeout(BUDGET_PATIENCE, budget.reserve(length, None)).await.ok().flatten()
            }
            None => None,
        };
        let bytes = self.take(length).await?;
        M::decode(permit.into_iter().fold(bytes, |bytes, permit| permit.hold(bytes))).ok()
    }

    async fn take(&mut self, length: usize) -> Option<Bytes> {
        if self.rest.is_empty() && length > 0 {
            self.rest = self.frame().await?;
        }
        if length <= self.rest.len() {
            return Some(self.rest.split_to(length));
        }
        let mut whole = BytesMut::with_capacity(length);
        loop {
            whole.put(self.rest.split_to(self.rest.len().min(length - whole.len())));
            if whole.len() == length {
                return Some(whole.freeze());
            }
            self.rest = self.frame().await?;
        }
    }

    async fn frame(&mut self) -> Option<Bytes> {
        self.body.frame().await?.ok()?.into_data().ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;
    use crate::proto::link::Reply;

    #[tokio::test(start_paused = true)]
    async fn a_message_that_is_kept_does_not_stop_the_others() {
        let (outbox, bytes) = (Arc::<Outbox>::default(), 100_000);
        (0..2).for_each(|id| {
            outbox.push(&Reply { id, answer: vec![7; bytes].into(), failure: None }, None)
        });
        let mut inbox = Inbox::new(outbox.body(), Some(ResponseBudget::new(bytes)));
        let (kept, begun) = (inbox.next::<Reply>().await, tokio::time::Instant::now());
        assert_eq!(inbox.next::<Reply>().await.unwrap().id, 1);
        assert_eq!((kept.unwrap().id, begun.elapsed()), (0, BUDGET_PATIENCE));
    }

    #[tokio::test]
    async fn a_stream_that_has_gone_keeps_no_permit() {
        let (outbox, budget) = (Arc::<Outbox>::default(), ResponseBudget::new(100_000));
        let reply = Reply { answer: vec![7; 90_000].into(), ..Reply::default() };
        let mut body = Some(Arc::clone(&outbox).body());
        for _ in 0..3 {
            let mut permit = None;
            assert!(budget.resize(&mut permit, 90_000));
            outbox.push(&reply, permit);
            drop(body.take());
        }
    }

    #[tokio::test]
    async fn messages_arrive_in_order_however_the_frames_are_cut() {
        let reply = |(id, bytes)| Reply { id, answer: vec![7; bytes].into(), failure: None };
        let sent = [(0, 0), (1, 10), (2, 300_000), (3, 1), (4, 70_000)].map(reply);
        let outbox = Arc::<Outbox>::default();
        sent.iter().for_each(|one| outbox.push(one, None));
        outbox.close();
        let all = Arc::clone(&outbox).body().collect().await.unwrap().to_bytes();
        assert_eq!(outbox.bytes(), 0);
        for cut in [3, 1000, all.len()] {
            let frames = all.chunks(cut).map(|part| Frame::data(all.slice_ref(part)));
            let frames: Vec<_> = frames.map(Ok::<_, Infallible>).collect();
            let body = Body::new(StreamBody::new(stream::iter(frames)));
            let mut inbox = Inbox::new(body, None);
            for one in &sent {
                assert_eq!(inbox.next::<Reply>().await.as_ref(), Some(one));
            }
            assert_eq!(inbox.next::<Reply>().await, None);
        }
    }
}
