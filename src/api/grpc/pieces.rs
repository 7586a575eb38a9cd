//! Encodes gRPC responses, and large ones without copying their values.
//!
//! prost encodes a message into one buffer, and so copies its values. `MessageFrames` instead
//! encodes a message as a list of *pieces*. A piece is either encoded fields, or a value that
//! shares its memory with the state. Each value follows the other fields of its message, which
//! protobuf allows. Small pieces are joined into frames only while the response is sent.
//!
//! The generated messages have no field for a string of several pages, and joining the pages would
//! copy them for each waiting response. So such a string travels in the two fields that otherwise
//! exclude each other: see [`fields_of_string`]. Only this module may encode a response.

use std::{any::Any, collections::VecDeque, mem::take};

use bytes::{BufMut, Bytes, BytesMut};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};

use super::requests::PREFIX_BYTES;
use crate::{
    admission::{ClientWait, ResponsePermit},
    proto::v1::{self as pb, batch_result, pipeline_response},
    state::{PAGE_BYTES, PagedBytes},
};

/// A shorter value is copied at once, because its piece would take nearly as much memory.
const SHARED_BYTES: usize = 256;
/// Pieces are joined to frames of up to this size.
const FRAME_BYTES: usize = 32 * 1024;

/// A string as the fields `value` and `hash` of a `GetResponse` or an `Entry`. If it has several
/// pages, `value` is the first, and the fields of `hash` are the others. That adds 8 bytes for each
/// page to the message's `encoded_len`, but not to what is sent.
pub(super) fn fields_of_string(string: PagedBytes) -> (Bytes, Option<pb::Hash>) {
    let mut pages = match string.try_into_bytes() {
        Ok(whole) => return (whole, None),
        Err(paged) => paged.into_pages().into_iter(),
    };
    let first = pages.next().unwrap_or_default();
    let fields = pages.map(|value| pb::HashField { name: Bytes::new(), value }).collect();
    (first, Some(pb::Hash { fields }))
}

/// The fewest bytes that are sent of a message with this `encoded_len`.
pub(super) fn least_sent(length: usize) -> usize {
    length - length / PAGE_BYTES * 8
}

/// Whether a message with this `encoded_len` can contain a string of several pages.
fn may_have_pages(length: usize) -> bool {
    length > PAGE_BYTES
}

/// Appends a whole message with its prefix. `length` is its `encoded_len`.
pub(super) fn append(data: &mut BytesMut, message: impl Message + 'static, length: usize) {
    data.reserve(PREFIX_BYTES + length);
    if may_have_pages(length) {
        let pieces = Encoder::pieces(BytesMut::new(), message);
        return pieces.iter().for_each(|piece| data.put_slice(piece));
    }
    put_prefix(data, length);
    put_fields(data, &message);
}

/// Writes gRPC's message prefix: 0 for "not compressed", and the length.
fn put_prefix(data: &mut BytesMut, length: usize) {
    data.put_u8(0);
    data.put_u32(length as u32);
}

fn begin_field(data: &mut BytesMut, number: u32, length: usize) {
    encode_key(number, WireType::LengthDelimited, data);
    encode_varint(length as u64, data);
}

fn put_fields(data: &mut BytesMut, message: &impl Message) {
    // `encode` would compute the length once more.
    message.encode_raw(data);
}

/// The frames of a message.
pub(super) struct MessageFrames {
    /// The pieces that have not been sent.
    rest: VecDeque<Bytes>,
    /// The permits for the message's memory, and the guard by which the node detects a client that
    /// does not read. The last frame holds them until it is written to the socket.
    held: Option<(Vec<ResponsePermit>, ClientWait)>,
}

impl MessageFrames {
    /// A message that follows the data in `before`. `length` is its encoded length.
    pub(super) fn new(
        before: BytesMut,
        message: impl Message + 'static,
        length: usize,
        permits: Vec<ResponsePermit>,
        client_wait: ClientWait,
    ) -> Box<Self> {
        let rest = if may_have_pages(length) {
            Encoder::pieces(before, message).into()
        } else {
            let mut data = before;
            append(&mut data, message, length);
            [data.freeze()].into()
        };
        Box::new(Self { rest, held: Some((permits, client_wait)) })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Takes the next piece, or joins as many pieces as fit into `FRAME_BYTES`. A page fills a
    /// frame of HTTP/2 by itself, so joining others to it would gain nothing.
    pub(super) fn next_frame(&mut self) -> Bytes {
        let (mut count, mut bytes) = (0, 0);
        while (count, bytes) != (1, PAGE_BYTES)
            && let Some(piece) = self.rest.get(count).filter(|one| bytes + one.len() <= FRAME_BYTES)
        {
            (count, bytes) = (count + 1, bytes + piece.len());
        }
        let frame = if count > 1 {
            let mut joined = BytesMut::with_capacity(bytes);
            self.rest.drain(..count).for_each(|piece| joined.put_slice(&piece));
            joined.freeze()
        } else {
            self.rest.pop_front().unwrap_or_default()
        };
        match self.held.take_if(|_| self.rest.is_empty()) {
            Some(held) => ResponsePermit::hold_all(held, frame),
            None => frame,
        }
    }
}

/// Encodes a message as pieces.
struct Encoder {
    /// The finished pieces.
    done: Vec<Bytes>,
    /// The piece that is being written.
    tail: BytesMut,
}

impl Encoder {
    /// The pieces of the data in `before`, and of a message with its prefix.
    fn pieces(before: BytesMut, mut message: impl Message + 'static) -> Vec<Bytes> {
        let mut out = Self { done: Vec::new(), tail: before };
        out.measured(put_prefix, |out| {
            if !out.share_any(&mut message) {
                out.tail.reserve(message.encoded_len());
                put_fields(&mut out.tail, &message);
            }
        });
        out.done
    }

    /// Encodes `body`, and before it the `head` that has its length. Ends the piece.
    fn measured(&mut self, head: impl FnOnce(&mut BytesMut, usize), body: impl FnOnce(&mut Self)) {
        self.end_piece();
        let first = self.done.len();
        body(self);
        self.end_piece();
        head(&mut self.tail, self.done[first..].iter().map(Bytes::len).sum());
        self.done.insert(first, self.tail.split().freeze());
    }

    /// Encodes a message of a type that has values. Returns false for any other.
    fn share_any(&mut self, message: &mut dyn Any) -> bool {
        self.share::<pb::GetResponse>(message)
            || self.share::<pb::PipelineResponse>(message)
            || self.share::<pb::BatchResponse>(message)
            || self.share::<pb::TxnResponse>(message)
            || self.share::<pb::ScanResponse>(message)
            || self.share::<pb::WatchResponse>(message)
    }

    /// Encodes the message if its type is `M`, and returns whether it is.
    fn share<M: HasValues + Default + 'static>(&mut self, message: &mut dyn Any) -> bool {
        message.downcast_mut::<M>().map(|message| take(message).put(self)).is_some()
    }

    fn end_piece(&mut self) {
        if !self.tail.is_empty() {
            self.done.push(self.tail.split().freeze());
        }
    }

    /// Encodes `others`, a message without its value, and then the value as field `number`.
    /// `pages` are the rest of the value.
    fn value(&mut self, others: &impl Message, number: u32, value: Bytes, pages: Option<pb::Hash>) {
        put_fields(&mut self.tail, others);
        if value.is_empty() {
            return;
        }
        let pages = pages.unwrap_or_default().fields;
        let length = value.len() + pages.iter().map(|page| page.value.len()).sum::<usize>();
        begin_field(&mut self.tail, number, length);
        if length < SHARED_BYTES {
            self.tail.put_slice(&value);
            return pages.iter().for_each(|page| self.tail.put_slice(&page.value));
        }
        self.end_piece();
        self.done.push(value);
        self.done.extend(pages.into_iter().map(|page| page.value));
    }

    /// Encodes `others`, and then each of `messages` as field `number`.
    fn nested<M: HasValues>(
        &mut self,
        others: &impl Message,
        number: u32,
        messages: impl IntoIterator<Item = M>,
    ) {
        put_fields(&mut self.tail, others);
        for message in messages {
            let length = message.encoded_len();
            if may_have_pages(length) {
                let head = |data: &mut _, length| begin_field(data, number, length);
                self.measured(head, |out| message.put(out));
            } else {
                begin_field(&mut self.tail, number, length);
                message.put(self);
            }
        }
    }
}

/// A message that contains stored values. The numbers are those of their fields in the protos.
trait HasValues: Message {
    /// Encodes the message, with each long value as a piece of its own.
    fn put(self, out: &mut Encoder);
}

macro_rules! has_values {
    ($($message:ident.$field:ident = $number:literal $(and $pages:ident)?: $how:ident;)+) => {$(
        impl HasValues for pb::$message {
            fn put(mut self, out: &mut Encoder) {
                let field = take(&mut self.$field);
                $(let $pages = self.$pages.take_if(|_| !field.is_empty());)?
                out.$how(&self, $number, field $(, $pages)?);
            }
        }
    )+};
}

// Each row: the field with the values, its number, the field with further pages, and the method of
// `Encoder` that writes them.
has_values! {
    GetResponse.value = 3 and hash: value;
    Entry.value = 2 and hash: value;
    BatchResponse.results = 2: nested;
    TxnResponse.results = 3: nested;
    ScanResponse.entries = 2: nested;
    WatchResponse.changes = 2: nested;
}

impl HasValues for pb::WatchedChange {
    fn put(mut self, out: &mut Encoder) {
        let (entry, previous) = (self.entry.take(), self.previous.take());
        out.nested(&self, 3, entry);
        out.nested(&(), 4, previous);
    }
}

impl HasValues for pb::BatchResult {
    fn put(self, out: &mut Encoder) {
        match self.result {
            Some(batch_result::Result::Get(get)) => out.nested(&(), 1, [get]),
            _ => put_fields(&mut out.tail, &self),
        }
    }
}

impl HasValues for pb::PipelineResponse {
    fn put(self, out: &mut Encoder) {
        use pipeline_response::Result::{Batch, Get, Txn};
        let others = Self { id: self.id, result: None };
        match self.result {
            Some(Get(get)) => out.nested(&others, 2, [get]),
            Some(Txn(txn)) => out.nested(&others, 7, [txn]),
            Some(Batch(batch)) => out.nested(&others, 8, [batch]),
            _ => put_fields(&mut out.tail, &self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::Connection;

    /// Checks the frames of a message that has this value so often.
    fn check<M: Message + Default + Clone + PartialEq + std::fmt::Debug + 'static>(
        message: M,
        value: &Bytes,
        copies: usize,
    ) {
        let (before, client_wait) = (BytesMut::from("before"), Connection::alone().wait());
        let mut pieces = MessageFrames::new(
            before,
            message.clone(),
            message.encoded_len(),
            Vec::new(),
            client_wait,
        );
        let frames = std::iter::from_fn(|| (!pieces.is_empty()).then(|| pieces.next_frame()));
        let frames: Vec<Bytes> = frames.collect();
        let shared = frames.iter().filter(|frame| frame.as_ptr() == value.as_ptr()).count();
        assert!(value.len() < FRAME_BYTES || shared == copies, "{shared} of {copies} are shared");
        assert!(frames.iter().all(|frame| frame.len() <= FRAME_BYTES.max(value.len())));
        let (whole, mut expected) = (frames.concat(), BytesMut::from("before"));
        put_prefix(&mut expected, message.encoded_len());
        let (prefix, rest) = whole.split_at(expected.len());
        assert_eq!((prefix, rest.len()), (&expected[..], message.encoded_len()));
        assert!(M::decode(rest).unwrap() == message, "{}", std::any::type_name::<M>());
    }

    #[test]
    fn values_are_sent_from_where_they_are() {
        use pipeline_response::Result as Outcome;
        for length in [0, 1, SHARED_BYTES - 1, SHARED_BYTES, 20_000, FRAME_BYTES, 1 << 20] {
            let value = Bytes::from_iter((0..length).map(|n| n as u8));
            let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
            let get = pb::GetResponse { value: value.clone(), version: 3, ..Default::default() };
            let entry = pb::Entry { key: "key".into(), value: value.clone(), ..Default::default() };
            let results = Vec::from(
                [
                    batch_result::Result::Get(get.clone()),
                    batch_result::Result::Set(pb::SetResponse::default()),
                    batch_result::Result::Get(pb::GetResponse::default()),
                    batch_result::Result::Get(get.clone()),
                ]
                .map(|result| pb::BatchResult { result: Some(result) }),
            );
            let batch = pb::BatchResponse { header: header.clone(), results: results.clone() };
            let txn = pb::TxnResponse { header, succeeded: true, results };
            let entries = vec![entry.clone(); 5];
            let change = pb::WatchedChange {
                entry: Some(entry.clone()),
                previous: Some(pb::Entry { version: 1, ..entry }),
                is_collection: true,
                ..Default::default()
            };
            check(get.clone(), &value, 1);
            check(batch.clone(), &value, 2);
            check(txn.clone(), &value, 2);
            check(pb::ScanResponse { entries, done: true, ..Default::default() }, &value, 5);
            check(pb::WatchResponse { changes: vec![change], ..Default::default() }, &value, 2);
            let set = Outcome::Set(pb::SetResponse { version: 1, ..Default::default() });
            for (result, copies) in [
                (Outcome::Get(get), 1),
                (Outcome::Txn(txn), 2),
                (Outcome::Batch(batch), 2),
                (set, 0),
            ] {
                check(pb::PipelineResponse { id: 9, result: Some(result) }, &value, copies);
            }
            check(pb::SetResponse { version: 1, ..Default::default() }, &value, 0);
        }
    }
}
