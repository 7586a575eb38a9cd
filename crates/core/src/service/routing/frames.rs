//! Sends and receives the messages of a link between shards, in the bodies of an HTTP/2 stream.
//!
//! Each protobuf message follows its length, which has four bytes in big-endian order.

use std::{collections::VecDeque, convert::Infallible, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::stream::unfold;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::{sync::Notify, task::yield_now};
use tonic::body::Body;

use crate::{
    admission::{ResponsePermit, pool::Permit},
    proto::link::Reply,
};

const LENGTH_BYTES: usize = 4;
/// The longest reply. The elements in the answer to one read take at most half of it.
const MAX_REPLY_BYTES: usize = 256 * 1024 * 1024;

/// The messages that wait for a stream. Those that are ready together leave in one frame.
#[derive(Default)]
pub(crate) struct Outbox {
    waiting: Mutex<Waiting>,
    changed: Notify,
}

/// The encoded messages that have not been sent.
#[derive(Default)]
struct Waiting {
    /// Finished frames: each is a large message, or the small ones before it.
    parts: VecDeque<Bytes>,
    /// The small messages after `parts`, which will share a frame.
    last: BytesMut,
    /// The memory permits of the messages in `last`.
    permits: Vec<ResponsePermit>,
    /// The size of `parts` and `last` together.
    bytes: usize,
    is_closed: bool,
    /// Whether the body was dropped. New messages are then discarded, to free their permits.
    is_gone: bool,
}

impl Waiting {
    /// Takes the small messages as one frame, which holds their permits until it is dropped.
    fn take_last(&mut self) -> Bytes {
        let last = self.last.split().freeze();
        if self.permits.is_empty() {
            return last;
        }
        ResponsePermit::hold_all(std::mem::take(&mut self.permits), last)
    }
}

/// The body's handle on its outbox. Dropping it discards all messages.
struct Sending(Arc<Outbox>);

impl Drop for Sending {
    fn drop(&mut self) {
        *self.0.waiting.lock() = Waiting { is_gone: true, ..Waiting::default() };
    }
}

impl Outbox {
    /// Adds a message. It keeps its permits until it is written to the socket.
    pub(crate) fn push(
        &self,
        message: &impl Message,
        permits: impl IntoIterator<Item = ResponsePermit>,
    ) {
        let length = message.encoded_len();
        let encode = |to: &mut BytesMut| {
            to.reserve(LENGTH_BYTES + length);
            to.put_u32(length as u32);
            message.encode_raw(to);
        };
        let large = ResponsePermit::is_needed(length).then(|| {
            let mut own = BytesMut::new();
            encode(&mut own);
            own.freeze()
        });
        let mut waiting = self.waiting.lock();
        match large {
            _ if waiting.is_gone => return,
            Some(large) => {
                let large = ResponsePermit::hold_all(Vec::from_iter(permits), large);
                let parts = [waiting.take_last(), large];
                waiting.parts.extend(parts.into_iter().filter(|part| !part.is_empty()));
            }
            None => {
                encode(&mut waiting.last);
                waiting.permits.extend(permits);
            }
        }
        let was_empty = waiting.bytes == 0;
        waiting.bytes += LENGTH_BYTES + length;
        drop(waiting);
        if was_empty {
            self.changed.notify_one();
        }
    }

    /// The bytes that wait.
    pub(crate) fn bytes(&self) -> usize {
        self.waiting.lock().bytes
    }

    /// Ends the stream after the messages that wait.
    pub(crate) fn close(&self) {
        self.waiting.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// The body with all messages.
    pub(crate) fn body(self: Arc<Self>) -> Body {
        Body::new(StreamBody::new(unfold(Sending(self), async |outbox| {
            let part = outbox.0.next().await?;
            Some((Ok::<_, Infallible>(Frame::data(part)), outbox))
        })))
    }

    async fn next(&self) -> Option<Bytes> {
        loop {
            {
                let waiting = &mut *self.waiting.lock();
                let part = waiting.parts.pop_front();
                let part = part.unwrap_or_else(|| waiting.take_last());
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

/// The messages that arrive in a body. Each method returns `None` once the stream has ended, or is
/// broken.
pub(crate) struct Inbox {
    body: Body,
    /// What is left of the last frame.
    rest: Bytes,
}

impl Inbox {
    pub(crate) fn new(body: Body) -> Self {
        Self { body, rest: Bytes::new() }
    }

    /// The next reply. The caller of a write cannot know its size, so a large one waits for memory.
    /// All later replies wait too.
    pub(crate) async fn reply(&mut self) -> Option<Reply> {
        let length = self.length().await.filter(|length| *length <= MAX_REPLY_BYTES)?;
        let _permit = Permit::take_for_reply(length).await;
        Reply::decode(self.take(length).await?).ok()
    }

    /// The length of the next message.
    pub(crate) async fn length(&mut self) -> Option<usize> {
        Some(u32::from_be_bytes(self.take(LENGTH_BYTES).await?[..].try_into().ok()?) as usize)
    }

    /// Whether `length` bytes can be taken without waiting.
    pub(crate) fn has(&self, length: usize) -> bool {
        length <= self.rest.len()
    }

    /// Reads `length` bytes without keeping them.
    pub(crate) async fn skip(&mut self, mut length: usize) -> Option<()> {
        while !self.has(length) {
            length -= self.rest.len();
            self.rest = self.frame().await?;
        }
        self.rest.advance(length);
        Some(())
    }

    /// The next `length` bytes.
    pub(crate) async fn take(&mut self, length: usize) -> Option<Bytes> {
        if self.rest.is_empty() && length > 0 {
            self.rest = self.frame().await?;
        }
        if self.has(length) {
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
    use futures::{FutureExt, stream};

    use super::*;
    use crate::admission::ResponseBudget;

    #[tokio::test]
    async fn small_messages_keep_their_permits_until_they_are_written() {
        let (outbox, budget) = (Arc::<Outbox>::default(), ResponseBudget::new(2048));
        for id in 0..2 {
            outbox.push(&Reply { id, ..Reply::default() }, budget.reserve_any(1, None).await);
        }
        let frame = outbox.next().await;
        assert!(budget.reserve_any(1, None).now_or_never().is_none());
        drop(frame);
        assert!(budget.reserve_any(2048, None).now_or_never().is_some());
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
        let reply = |(id, bytes)| Reply { id, answer: vec![7; bytes].into(), ..Reply::default() };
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
            let mut inbox = Inbox::new(body);
            for one in &sent {
                assert_eq!(inbox.reply().await.as_ref(), Some(one));
            }
            assert_eq!(inbox.reply().await, None);
        }
    }
}
