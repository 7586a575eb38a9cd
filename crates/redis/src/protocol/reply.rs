//! Replies, their encoding in RESP2 and RESP3, and a connection's buffer of unsent replies.
//!
//! [`Output`] keeps the encoded bytes as a queue of *parts*. Small values are copied into a shared
//! part. A large value, or each of its pages, is a part of its own, so it needs no copy.

use std::{collections::VecDeque, io::IoSlice, iter::repeat_n};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{admission::quota, state::PagedBytes, threshold};

/// The most bytes of values in the reply to one command.
pub(crate) const MAX_REPLY_BYTES: usize = crate::state::LARGEST_VALUE_BYTES + 64 * 1024;
pub(crate) const TOO_MANY_VALUES: &str =
    "ERR the values have more than 64 MiB; get them by several commands";

threshold! {
    /// A long reply is written in parts of about this size, so that its buffer is never copied.
    const PART_BYTES = 256 * 1024, at least 16;
    /// Values of at least this many bytes are not copied into the buffer of a reply.
    const LARGE_BYTES = 16 * 1024, at least 4;
    /// The same once a part is full.
    const DEFERRED_BYTES = 256, at least 2;
}
/// The most parts that one system call sends.
const SENT_PARTS: usize = 512;
/// About what the protocol adds to each value.
const FRAMING_BYTES: usize = 8;

/// The version of the protocol that a client has chosen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Version {
    #[default]
    Two,
    Three,
}

/// A reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A simple string, such as `OK`.
    Simple(&'static str),
    /// A simple string that a script has returned.
    Status(String),
    /// A code and a text.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    /// A bulk string of several pages: see [`Self::string`].
    Paged(PagedBytes),
    /// No value.
    Null,
    /// No array, which is the same as no value in version 3.
    NullArray,
    Array(Vec<Reply>),
    /// Pairs, which version 2 writes as one array.
    Map(Vec<(Reply, Reply)>),
    /// Pairs in an order, which version 2 writes as one array.
    Pairs(Vec<(Reply, Reply)>),
    /// Pairs, of which version 2 writes each as an array.
    Entries(Vec<(Reply, Reply)>),
    Set(Vec<Reply>),
    /// A message that is not the reply to a command. In version 2 it is an array.
    Push(Vec<Reply>),
    /// A verbatim string, with the three letters of its format, such as `txt`.
    Text([u8; 3], Bytes),
    Boolean(bool),
    /// A decimal number, as text.
    Double(String),
    /// An integer of any length, as text.
    BigNumber(String),
    /// A whole reply that is already encoded, for example by another node.
    Encoded(Bytes),
}

impl Reply {
    /// The bytes of the longest string in it.
    pub(crate) fn longest_text(&self) -> usize {
        match self {
            Self::Bulk(text) | Self::Text(_, text) => text.len(),
            Self::Paged(text) => text.len(),
            Self::Array(all) | Self::Set(all) | Self::Push(all) => {
                all.iter().map(Self::longest_text).max().unwrap_or(0)
            }
            Self::Map(all) | Self::Pairs(all) | Self::Entries(all) => {
                let both = all.iter().flat_map(|(name, value)| [name, value]);
                both.map(Self::longest_text).max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    pub(crate) const OK: Self = Self::Simple("OK");

    pub(crate) fn bulk(text: impl Into<Vec<u8>>) -> Self {
        Self::Bulk(Bytes::from(text.into()))
    }

    pub(crate) fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    /// Text for people.
    pub(crate) fn text(text: String) -> Self {
        Self::Text(*b"txt", text.into())
    }

    pub(crate) fn is_error(&self) -> bool {
        match self {
            Self::Error(_) => true,
            Self::Encoded(reply) => reply.starts_with(b"-"),
            _ => false,
        }
    }

    /// About the memory that the reply takes: its values, and a `Reply` for each nested element.
    pub(crate) fn value_bytes(&self) -> usize {
        self.bytes_with(size_of::<Self>())
    }

    /// The strings of an array. Any other reply is the error.
    pub(crate) fn into_words(self) -> Result<Vec<Bytes>, Self> {
        let word = |part| match part {
            Self::Bulk(word) => Some(word),
            Self::Paged(word) => Some(word.into_bytes()),
            _ => None,
        };
        match self {
            Self::Array(parts) => Ok(parts.into_iter().filter_map(word).collect()),
            error => Err(error),
        }
    }

    /// About its size in the protocol.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.bytes_with(FRAMING_BYTES)
    }

    /// The bytes of the reply's values, plus `overhead` for each nested element.
    fn bytes_with(&self, overhead: usize) -> usize {
        let of_part = |part: &Self| overhead + part.bytes_with(overhead);
        match self {
            Self::Bulk(value) | Self::Text(_, value) | Self::Encoded(value) => value.len(),
            Self::Paged(value) => value.len(),
            Self::Array(items) | Self::Set(items) | Self::Push(items) => {
                items.iter().map(of_part).sum()
            }
            Self::Status(text) | Self::Error(text) | Self::Double(text) | Self::BigNumber(text) => {
                text.len()
            }
            Self::Map(pairs) | Self::Pairs(pairs) | Self::Entries(pairs) => {
                pairs.iter().map(|(key, value)| of_part(key) + of_part(value)).sum()
            }
            Self::Simple(_)
            | Self::Integer(_)
            | Self::Boolean(_)
            | Self::Null
            | Self::NullArray => 0,
        }
    }

    /// Returns the reply if the request's quota has the memory to encode it, and otherwise the
    /// error. The elements of a reply may share memory, but the encoding copies each of them.
    pub(crate) fn within_quota(self) -> Result<Self, Self> {
        let bytes = self.encoded_bytes();
        quota::check_reply(|| bytes)?;
        // A single value is sent as it is.
        quota::reserve(if matches!(self, Self::Bulk(_) | Self::Paged(_)) { 0 } else { bytes })?;
        Ok(self)
    }

    pub(crate) fn value(found: Option<Bytes>) -> Self {
        found.map_or(Self::Null, Self::Bulk)
    }

    /// The same for a stored string, whose pages are sent without a copy.
    pub(crate) fn string(found: Option<PagedBytes>) -> Self {
        found
            .map_or(Self::Null, |found| found.try_into_bytes().map_or_else(Self::Paged, Self::Bulk))
    }
}

impl From<usize> for Reply {
    fn from(number: usize) -> Self {
        Self::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

impl From<bool> for Reply {
    fn from(yes: bool) -> Self {
        Self::Integer(yes.into())
    }
}

/// An array for each pair, one at a time.
pub(crate) fn in_arrays(pairs: Vec<(Reply, Reply)>) -> impl ExactSizeIterator<Item = Reply> {
    pairs.into_iter().map(|(key, value)| Reply::Array(vec![key, value]))
}

/// A connection's buffer of encoded replies that are not sent yet.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Complete parts before `tail`, and how often each is sent.
    parts: VecDeque<(Bytes, usize)>,
    /// The last part, to which new bytes are appended.
    tail: BytesMut,
    /// The bytes of `parts` in memory.
    bytes: usize,
    /// The bytes of their repeats.
    repeated: usize,
    /// How much of the first part was sent.
    sent: usize,
    /// Whether bytes were written to the socket since its last flush.
    needs_flush: bool,
}

impl Output {
    /// The bytes in memory.
    pub(crate) fn len(&self) -> usize {
        self.bytes + self.tail.len()
    }

    /// The bytes that remain to be sent. Unlike `len`, this counts each repeat of a part.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.bytes + self.repeated + self.tail.len() - self.sent
    }

    /// Whether everything was sent.
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.tail.is_empty() && !self.needs_flush
    }

    /// Frees the spare capacity of `tail` if it exceeds the unsent bytes by more than `most`. `len`
    /// counts only unsent bytes, so a few of them must not keep a large buffer alive.
    pub(crate) fn shrink(&mut self, most: usize) {
        if self.tail.try_reclaim(self.tail.len() + most + 1) {
            self.tail = BytesMut::from(&self.tail[..]);
        }
        self.parts.shrink_to(16);
    }

    /// Calls `send` with the bytes to send next. `None` if there are none.
    pub(crate) fn with_next<T>(&self, send: impl FnOnce(&[IoSlice<'_>]) -> T) -> Option<T> {
        if self.parts.is_empty() {
            return (!self.tail.is_empty()).then(|| send(&[IoSlice::new(&self.tail)]));
        }
        let parts = self.parts.iter().flat_map(|(part, times)| repeat_n(&part[..], *times));
        let parts = parts.chain([&self.tail[..]]).take(SENT_PARTS);
        let mut next: Vec<_> = parts.map(IoSlice::new).collect();
        next[0].advance(self.sent);
        Some(send(&next))
    }

    /// Consumes the first `bytes` of [the next ones](Self::with_next), because they were sent.
    pub(crate) fn advance(&mut self, bytes: usize) {
        self.needs_flush = true;
        self.sent += bytes;
        while let Some((first, times)) = self.parts.front_mut() {
            let Some(rest) = self.sent.checked_sub(first.len()) else { return };
            (self.sent, *times) = (rest, *times - 1);
            if *times == 0 {
                self.bytes -= first.len();
                self.parts.pop_front();
            } else {
                self.repeated -= first.len();
            }
        }
        self.tail.advance(std::mem::take(&mut self.sent));
    }

    /// Everything that was written. Nothing may have been sent.
    pub(crate) fn into_bytes(mut self) -> Bytes {
        if self.parts.is_empty() {
            return self.tail.freeze();
        }
        self.end_part();
        let parts = self.parts.iter().flat_map(|(part, times)| repeat_n(&part[..], *times));
        parts.collect::<Vec<_>>().concat().into()
    }

    /// Records that the socket was flushed.
    pub(crate) fn flushed(&mut self) {
        self.needs_flush = false;
    }

    /// Adds a reply that may repeat many times in a row. Equal replies share one part.
    pub(crate) fn write_often(&mut self, version: Version, reply: Reply) {
        self.end_part();
        self.write(version, reply);
        match self.parts.back_mut() {
            Some((last, times)) if *last == self.tail => {
                self.tail.clear();
                self.repeated += last.len();
                *times += 1;
            }
            _ => self.end_part(),
        }
    }

    fn end_part(&mut self) {
        if !self.tail.is_empty() {
            let tail = self.tail.split().freeze();
            self.push(tail);
        }
    }

    fn push(&mut self, part: Bytes) {
        self.bytes += part.len();
        self.parts.push_back((part, 1));
    }

    pub(crate) fn write(&mut self, version: Version, reply: Reply) {
        let is_three = version == Version::Three;
        match reply {
            Reply::Simple(word) => self.line(b'+', word.as_bytes()),
            Reply::Status(word) => self.text(b'+', &word),
            Reply::Error(text) => self.text(b'-', &text),
            Reply::Integer(number) => self.number(b':', number),
            Reply::Bulk(value) => self.bulk(value),
            Reply::Paged(value) => {
                self.number(b'$', value.len() as i64);
                value.into_pages().into_iter().for_each(|page| self.put(page));
                self.tail.put_slice(b"\r\n");
            }
            Reply::Null | Reply::NullArray if is_three => self.tail.put_slice(b"_\r\n"),
            Reply::Null => self.tail.put_slice(b"$-1\r\n"),
            Reply::NullArray => self.tail.put_slice(b"*-1\r\n"),
            Reply::Array(items) => self.items(b'*', version, items),
            Reply::Set(items) => self.items(if is_three { b'~' } else { b'*' }, version, items),
            Reply::Push(items) => self.items(if is_three { b'>' } else { b'*' }, version, items),
            Reply::Pairs(pairs) if is_three => self.items(b'*', version, in_arrays(pairs)),
            Reply::Entries(pairs) if !is_three => self.items(b'*', version, in_arrays(pairs)),
            Reply::Pairs(pairs) | Reply::Entries(pairs) => self.write(version, Reply::Map(pairs)),
            Reply::Map(pairs) => {
                let (mark, count) =
                    if is_three { (b'%', pairs.len()) } else { (b'*', 2 * pairs.len()) };
                self.number(mark, count as i64);
                for (key, value) in pairs {
                    self.write(version, key);
                    self.write(version, value);
                }
            }
            Reply::Text(format, text) if is_three => {
                self.number(b'=', text.len() as i64 + 4);
                self.tail.put_slice(&format);
                self.tail.put_u8(b':');
                self.tail.put_slice(&text);
                self.tail.put_slice(b"\r\n");
            }
            Reply::Text(_, text) => self.bulk(text),
            Reply::Boolean(value) if is_three => self.line(b'#', if value { b"t" } else { b"f" }),
            Reply::Boolean(value) => self.number(b':', value.into()),
            Reply::Double(number) if is_three => self.text(b',', &number),
            Reply::BigNumber(number) if is_three => self.text(b'(', &number),
            Reply::Double(number) | Reply::BigNumber(number) => self.bulk(number.into()),
            Reply::Encoded(reply) => self.put(reply),
        }
    }

    fn items<I>(&mut self, mark: u8, version: Version, items: I)
    where
        I: IntoIterator<Item = Reply, IntoIter: ExactSizeIterator>,
    {
        let items = items.into_iter();
        self.number(mark, items.len() as i64);
        for item in items {
            self.write(version, item);
        }
    }

    fn bulk(&mut self, value: Bytes) {
        self.number(b'$', value.len() as i64);
        self.put(value);
        self.tail.put_slice(b"\r\n");
    }

    /// Appends a value: copied into `tail` if it is small, or else as a part of its own.
    fn put(&mut self, bytes: Bytes) {
        let is_deferred = bytes.len() >= DEFERRED_BYTES.get() && self.len() >= PART_BYTES.get();
        LARGE_BYTES.note_if(|| bytes.len() >= LARGE_BYTES.get());
        DEFERRED_BYTES.note_if(|| is_deferred && bytes.len() < LARGE_BYTES.get());
        if bytes.len() < LARGE_BYTES.get() && !is_deferred {
            if PART_BYTES.reached_if(self.tail.len() + bytes.len() > PART_BYTES.get()) {
                self.end_part();
            }
            self.tail.put_slice(&bytes);
        } else {
            self.end_part();
            self.push(bytes);
        }
    }

    /// Writes a line of text. Line breaks become spaces, so that the text cannot forge another
    /// reply.
    fn text(&mut self, mark: u8, text: &str) {
        self.line(mark, text.replace(['\r', '\n'], " ").as_bytes());
    }

    fn number(&mut self, mark: u8, number: i64) {
        self.line(mark, itoa::Buffer::new().format(number).as_bytes());
    }

    fn line(&mut self, mark: u8, text: &[u8]) {
        self.tail.reserve(text.len() + 3);
        self.tail.put_u8(mark);
        self.tail.put_slice(text);
        self.tail.put_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_unsent_bytes_keep_no_large_buffer() {
        for left in [0, 1, 9000] {
            let mut output = Output::default();
            (0..1000).for_each(|_| output.write(Version::Two, Reply::bulk([b'x'; 200])));
            let all = next(&output).unwrap();
            output.advance(all.len() - left);
            output.shrink(256);
            assert_eq!(next(&output).unwrap_or_default(), &all[all.len() - left..]);
            output.advance(left);
            assert!(!output.tail.try_reclaim(2 * left + 257), "{left} bytes keep their buffer");
        }
    }

    fn next(output: &Output) -> Option<Vec<u8>> {
        output.with_next(|parts| parts.iter().map(|part| &**part).collect::<Vec<_>>().concat())
    }

    /// Sends everything, a few bytes at a time.
    fn sent(output: &mut Output) -> String {
        let mut bytes = Vec::new();
        while let Some(next) = next(output) {
            let next = next[..next.len().min(1000)].to_vec();
            output.advance(next.len());
            bytes.extend(next);
        }
        output.flushed();
        assert_eq!((output.is_empty(), output.len()), (true, 0));
        String::from_utf8(bytes).unwrap()
    }

    fn written(version: Version, reply: Reply) -> String {
        let mut output = Output::default();
        output.write(version, reply);
        let expected = output.len();
        let sent = sent(&mut output);
        assert_eq!(sent.len(), expected);
        sent
    }

    #[test]
    fn a_repeated_error_takes_no_more_memory() {
        let (mut output, error) = (Output::default(), || Reply::error("no"));
        output.write(Version::Two, Reply::OK);
        (0..1000).for_each(|_| output.write_often(Version::Two, error()));
        output.write(Version::Two, Reply::OK);
        output.write_often(Version::Two, error());
        assert!(output.len() < 100);
        let expected = format!("+OK\r\n{}+OK\r\n-no\r\n", "-no\r\n".repeat(1000));
        assert_eq!(sent(&mut output), expected);
    }

    #[test]
    fn both_versions_are_written() {
        let large = "x".repeat(LARGE_BYTES.get());
        let map = || Reply::Map(vec![(Reply::bulk("a"), Reply::Integer(-7))]);
        for (reply, two, three) in [
            (Reply::OK, "+OK\r\n", "+OK\r\n"),
            (Reply::error("ERR a\r\nb"), "-ERR a  b\r\n", "-ERR a  b\r\n"),
            (Reply::Null, "$-1\r\n", "_\r\n"),
            (Reply::NullArray, "*-1\r\n", "_\r\n"),
            (Reply::text("é".into()), "$2\r\né\r\n", "=6\r\ntxt:é\r\n"),
            (Reply::Boolean(false), ":0\r\n", "#f\r\n"),
            (Reply::Double("0.5".into()), "$3\r\n0.5\r\n", ",0.5\r\n"),
            (Reply::BigNumber("12".into()), "$2\r\n12\r\n", "(12\r\n"),
            (map(), "*2\r\n$1\r\na\r\n:-7\r\n", "%1\r\n$1\r\na\r\n:-7\r\n"),
            (
                Reply::Array(vec![map()]),
                "*1\r\n*2\r\n$1\r\na\r\n:-7\r\n",
                "*1\r\n%1\r\n$1\r\na\r\n:-7\r\n",
            ),
            (Reply::Set(vec![]), "*0\r\n", "~0\r\n"),
            (Reply::Push(vec![Reply::Null]), "*1\r\n$-1\r\n", ">1\r\n_\r\n"),
            (
                Reply::bulk(large.clone()),
                &format!("$16384\r\n{large}\r\n"),
                &format!("$16384\r\n{large}\r\n"),
            ),
        ] {
            assert_eq!(written(Version::Two, reply.clone()), two);
            assert_eq!(written(Version::Three, reply), three);
        }
    }
}
