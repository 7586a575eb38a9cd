//! An incremental parser of RESP requests: arrays of bulk strings, or inline commands.
//!
//! A request that is too large, or gets no memory, is *skipped*: the parser discards its bytes as
//! they arrive, and then returns an error reply in its place. The connection stays usable. A
//! *stranger* is a client that has not authenticated yet.
//!
//! # Invariants
//! * The result does not depend on how the bytes were split on their way.
//! * A partial request takes at most [`MAX_BYTES`], or what the cluster takes in one write. A
//!   stranger's has at most 10 arguments of 16 KiB.
//! * Arguments share the memory of the bytes that were read.
//! * After an error nothing more can be read, because the next request cannot be found.

use bytes::{Buf, Bytes, BytesMut};

use super::{
    arguments::{Arguments, number},
    reply::Reply,
};
use crate::state::{MAX_BATCH_BYTES, MAX_TXN_OPERATIONS, MAX_VALUE_BYTES, ValueLimit};

/// The bytes that a request may have in any cluster. One that also exceeds the size of one write is
/// skipped, so that its sender learns the limit.
pub(crate) const MAX_BYTES: usize =
    MAX_BATCH_BYTES + 64 * 1024 + 2 * MAX_TXN_OPERATIONS * ARGUMENT_BYTES;
/// What an argument costs besides its bytes.
pub(crate) const ARGUMENT_BYTES: usize = size_of::<Bytes>();
/// About what the operation and the outcome for an argument take.
pub(crate) const OPERATION_BYTES: usize = 192;
/// What follows an argument. Like Redis, the parser does not look at it.
const LINE_BREAK_BYTES: usize = 2;
/// The most arguments that a request may announce.
const MAX_ARGUMENTS: i64 = 1024 * 1024;
/// The longest argument that a request may announce.
const MAX_ARGUMENT_BYTES: i64 = 512 * 1024 * 1024;
/// What the argument of RESTORE may have besides the largest value.
const FRAME_BYTES: usize = 64 * 1024;
/// The longest line.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// The most arguments of a stranger's request, and the bytes of the longest one.
const STRANGERS_ARGUMENTS: i64 = 10;
const STRANGERS_ARGUMENT_BYTES: i64 = 16 * 1024;

/// The limits of the fast path, `take_whole`: the most arguments, and the most digits of a length.
const FEW_ARGUMENTS: usize = 16;
const FEW_DIGITS: usize = 6;

/// A request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// The name of the command and its arguments. Never empty.
    Command(Vec<Bytes>),
    /// The request was too large, or got no memory. This is its error.
    Skipped(Reply),
}

/// The client does not speak the protocol. The text is for the client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Broken(pub(crate) String);

/// The parser of one connection. It holds the part of the current request that has arrived.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    arguments: Vec<Bytes>,
    /// How many arguments are still to come.
    missing: usize,
    /// The bytes of the next argument that are still to come, with its line break.
    rest: Option<usize>,
    /// The announced bytes of the arguments so far, also of skipped ones, plus `ARGUMENT_BYTES` for
    /// each.
    bytes: usize,
    /// The error that `skip` has set. Boxed, as is `large`, to keep an idle connection small.
    refusal: Option<Box<Reply>>,
    /// Whether the request exceeds both `MAX_BYTES` and the cluster's limit, and so is skipped.
    is_too_large: bool,
    /// The number of arguments that the request has announced.
    count: u32,
    /// Set once an argument exceeds `MAX_VALUE_BYTES`, or the request exceeds `MAX_BYTES`.
    large: Option<Box<Large>>,
}

/// A request whose size must be compared with the cluster's value limit.
#[derive(Debug)]
struct Large {
    /// The number of its arguments.
    count: usize,
    /// The bytes of its longest argument.
    longest: usize,
    limit: ValueLimit,
}

impl Large {
    /// The most memory that the arguments may take. Options and scores are not part of the write,
    /// so this adds a margin to the write's limit.
    fn most_bytes(&self) -> usize {
        self.limit.write_bytes() + FRAME_BYTES + self.count * ARGUMENT_BYTES
    }

    fn has_too_many(&self) -> bool {
        self.count > self.limit.elements() + FEW_ARGUMENTS
    }

    fn fits(&self, bytes: usize) -> bool {
        bytes <= self.most_bytes()
            && self.longest <= self.limit.bytes() + FRAME_BYTES
            && !self.has_too_many()
    }

    fn refusal(&self, bytes: usize) -> Reply {
        let Self { count, longest, limit } = *self;
        let (size, unit, most) = match self.has_too_many() {
            _ if longest > limit.bytes() => return limit.exceeded_by("the value", longest).into(),
            true => (count - 1, "arguments", limit.elements()),
            false => (bytes - count * ARGUMENT_BYTES, "bytes", limit.write_bytes()),
        };
        Reply::Error(format!("ERR the command has {size} {unit} and the limit is {most}; split it"))
    }
}

impl Parser {
    /// Takes the next request from the front of `input`; `None` if it is not complete. `limit`
    /// returns the cluster's value limit, and is called only for a large request.
    pub(crate) fn next(
        &mut self,
        input: &mut BytesMut,
        is_stranger: bool,
        limit: impl Fn() -> ValueLimit,
    ) -> Result<Option<Request>, Broken> {
        if self.missing == 0
            && !is_stranger
            && let Some(arguments) = take_whole(input)
        {
            return Ok(Some(Request::Command(arguments)));
        }
        // Between requests: read an inline command, or an array's header. Empty ones are ignored.
        while self.missing == 0 {
            let Some(first) = input.first() else { return Ok(None) };
            if *first != b'*' {
                let Some(line) = take_line(input, "too big inline request")? else {
                    return Ok(None);
                };
                let words = words(&line).ok_or_else(|| broken("unbalanced quotes in request"))?;
                if !words.is_empty() {
                    return Ok(Some(Request::Command(words)));
                }
                continue;
            }
            let Some(line) = take_line(input, "too big mbulk count string")? else {
                return Ok(None);
            };
            let count = number(&line[1..])
                .filter(|count| *count <= MAX_ARGUMENTS)
                .ok_or_else(|| broken("invalid multibulk length"))?;
            if is_stranger && count > STRANGERS_ARGUMENTS {
                return Err(broken("unauthenticated multibulk length"));
            }
            self.count = u32::try_from(count).unwrap_or(0);
            self.missing = self.count as usize;
        }
        while self.missing > 0 {
            let Some(rest) = self.rest_of_argument(input, is_stranger, &limit)? else {
                return Ok(None);
            };
            if !self.take_argument(input, rest) {
                return Ok(None);
            }
        }
        let Self { arguments, bytes, refusal, is_too_large, large, .. } = std::mem::take(self);
        Ok(Some(match (large, refusal) {
            (Some(large), _) if is_too_large => Request::Skipped(large.refusal(bytes)),
            (_, Some(error)) => Request::Skipped(*error),
            (_, None) => Request::Command(arguments),
        }))
    }

    /// Skips the rest of the present request, which then gets this error.
    pub(crate) fn skip(&mut self, error: Reply) {
        (self.arguments, self.refusal) = (Vec::new(), Some(Box::new(error)));
    }

    fn skips(&self) -> bool {
        self.is_too_large || self.refusal.is_some()
    }

    /// How many more bytes the next argument needs, if that is known.
    pub(crate) fn expects(&self) -> usize {
        self.rest.filter(|_| !self.skips()).unwrap_or(0)
    }

    /// Whether a part of a request has arrived.
    pub(crate) fn is_in_request(&self) -> bool {
        self.missing > 0
    }

    /// Copies the arguments that have arrived, because they share memory with earlier requests.
    pub(crate) fn detach(&mut self) {
        self.arguments = copied(&self.arguments);
    }

    /// The bytes of the arguments that wait for the rest of their request.
    pub(crate) fn held(&self) -> usize {
        if self.skips() { 0 } else { self.bytes }
    }

    /// The memory of the whole request while it runs, if its other arguments are like those so far.
    pub(crate) fn estimate(&self) -> usize {
        /// A value and its options, as in `SET key value NX GET EX 60`.
        const LAST_ARGUMENTS: usize = 5;
        let count = self.arguments.len() + self.missing;
        if count <= 2 + LAST_ARGUMENTS {
            return self.held() + self.missing * OPERATION_BYTES;
        }
        let known = self.arguments.len() + usize::from(self.rest.is_some());
        let each = self.held().div_ceil(known.max(1)) + OPERATION_BYTES;
        let most = match self.large.as_deref().filter(|_| !self.skips()) {
            Some(large) => large.most_bytes() + count * OPERATION_BYTES,
            None => MAX_BYTES,
        };
        each.saturating_mul(count).min(most)
    }

    /// Reads the `$length` line of the next argument, if that is still to do, and checks the
    /// limits. Returns the argument's remaining bytes with its line break; `None` if the line is
    /// incomplete.
    fn rest_of_argument(
        &mut self,
        input: &mut BytesMut,
        is_stranger: bool,
        limit: impl Fn() -> ValueLimit,
    ) -> Result<Option<usize>, Broken> {
        if self.rest.is_some() {
            return Ok(self.rest);
        }
        let Some(line) = take_line(input, "too big bulk count string")? else { return Ok(None) };
        if line.first() != Some(&b'$') {
            let found = line.first().map_or('\r', |byte| char::from(*byte));
            return Err(broken(&format!("expected '$', got '{found}'")));
        }
        let length = number(&line[1..])
            .filter(|length| (0..=MAX_ARGUMENT_BYTES).contains(length))
            .ok_or_else(|| broken("invalid bulk length"))?;
        if is_stranger && length > STRANGERS_ARGUMENT_BYTES {
            return Err(broken("unauthenticated bulk length"));
        }
        let length = length as usize;
        self.bytes = self.bytes.saturating_add(length + ARGUMENT_BYTES);
        if length > MAX_VALUE_BYTES || self.bytes > MAX_BYTES {
            let count = self.count as usize;
            let large = self
                .large
                .get_or_insert_with(|| Box::new(Large { count, longest: 0, limit: limit() }));
            large.longest = large.longest.max(length);
            self.is_too_large |= self.bytes > MAX_BYTES && !large.fits(self.bytes);
        }
        if self.is_too_large {
            self.arguments = Vec::new();
        }
        self.rest = Some(length + LINE_BREAK_BYTES);
        Ok(self.rest)
    }

    /// Takes the next argument with its line break. Returns false if it is not complete.
    fn take_argument(&mut self, input: &mut BytesMut, rest: usize) -> bool {
        if self.skips() {
            // Nobody needs the argument, so it need not arrive as a whole.
            let here = rest.min(input.len());
            input.advance(here);
            if here < rest {
                self.rest = Some(rest - here);
                return false;
            }
        } else if input.len() < rest {
            return false;
        } else {
            let mut argument = input.split_to(rest);
            argument.truncate(rest - LINE_BREAK_BYTES);
            self.arguments.push(argument.freeze());
        }
        self.rest = None;
        self.missing -= 1;
        true
    }
}

/// Copies arguments into memory of their own.
pub(crate) fn copied(arguments: &Arguments) -> Vec<Bytes> {
    let whole = Bytes::from(arguments.concat());
    let mut end = 0;
    let own = |argument: &Bytes| {
        let begin = end;
        end += argument.len();
        whole.slice(begin..end)
    };
    arguments.iter().map(own).collect()
}

/// The memory that a copy takes.
pub(crate) fn bytes_of_copy(arguments: &Arguments) -> usize {
    /// The overhead of the buffer and the `Vec`, including the allocator's.
    const BESIDES: usize = 96;
    BESIDES + arguments.iter().map(|argument| ARGUMENT_BYTES + argument.len()).sum::<usize>()
}

/// The fast path: takes a small request that has arrived completely, as most do. Otherwise returns
/// `None` and consumes nothing; the incremental parser then applies the limits and reports errors.
fn take_whole(input: &mut BytesMut) -> Option<Vec<Bytes>> {
    let mut places = [(0, 0); FEW_ARGUMENTS];
    let (count, mut end) = length(input, 0, b'*')?;
    let places = places.get_mut(..count).filter(|places| !places.is_empty())?;
    for place in &mut *places {
        let (bytes, begin) = length(input, end, b'$')?;
        *place = (begin, begin + bytes);
        end = begin + bytes + LINE_BREAK_BYTES;
    }
    if end > input.len() || end + count * ARGUMENT_BYTES > MAX_BYTES {
        return None;
    }
    let request = input.split_to(end).freeze();
    Some(places.iter().map(|(begin, end)| request.slice(begin..end)).collect())
}

/// Parses the line at offset `at`, such as `$5`, which begins with `mark`. Returns its number, and
/// the offset of the next line.
fn length(input: &[u8], at: usize, mark: u8) -> Option<(usize, usize)> {
    let line = input.get(at..)?.strip_prefix(&[mark])?;
    let (mut value, mut digits) = (0, 0);
    while digits < FEW_DIGITS
        && let Some(digit @ b'0'..=b'9') = line.get(digits)
    {
        value = 10 * value + usize::from(digit - b'0');
        digits += 1;
    }
    let (number, rest) = line.split_at(digits);
    let is_canonical = matches!(number, [b'0'] | [b'1'..=b'9', ..]);
    (is_canonical && rest.starts_with(b"\r\n"))
        .then_some((value, at + 1 + digits + LINE_BREAK_BYTES))
}

/// Takes a line without its end; `None` if it is not complete.
fn take_line(input: &mut BytesMut, too_long: &str) -> Result<Option<Bytes>, Broken> {
    let window = &input[..input.len().min(MAX_LINE_BYTES)];
    let Some(end) = window.iter().position(|byte| *byte == b'\n') else {
        return if input.len() >= MAX_LINE_BYTES { Err(broken(too_long)) } else { Ok(None) };
    };
    let line = input.split_to(end + 1).freeze();
    let line = line.slice(..end);
    Ok(Some(match line.strip_suffix(b"\r") {
        Some(short) => line.slice(..short.len()),
        None => line,
    }))
}

fn broken(why: &str) -> Broken {
    Broken(format!("ERR Protocol error: {why}"))
}

/// The [`words`] of a shebang line. The line has a limit, because it is part of an argument, and
/// its words take some thirty times its size.
pub(crate) fn shebang_words(line: &[u8]) -> Result<Option<Vec<Bytes>>, Reply> {
    const MAX_SHEBANG_BYTES: usize = 16 * 1024;
    match line.len() {
        ..=MAX_SHEBANG_BYTES => Ok(words(line)),
        bytes if line.starts_with(b"#!") => Err(Reply::Error(format!(
            "ERR the shebang line has {bytes} bytes and the limit is {MAX_SHEBANG_BYTES}; begin \
             the code on a new line"
        ))),
        _ => Ok(None),
    }
}

/// Splits a line into words, which may be quoted; `None` if a quote does not end, or a word follows
/// it without a space.
fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let mut word = Vec::new();
        while let Some((first, after)) =
            rest.split_first().filter(|(b, _)| !b.is_ascii_whitespace())
        {
            rest = match first {
                b'"' | b'\'' => quoted(*first, after, &mut word)?,
                _ => {
                    word.push(*first);
                    after
                }
            };
        }
        words.push(word.into());
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

/// Reads up to the closing quote, and returns what follows it.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (byte, after) = match rest {
            [b'\\', b'x', high, low, after @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let digit = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
                (digit(*high) << 4 | digit(*low), after)
            }
            [b'\\', escaped, after @ ..] if quote == b'"' => {
                let byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                };
                (byte, after)
            }
            [b'\\', b'\'', after @ ..] if quote == b'\'' => (b'\'', after),
            [end, after @ ..] if *end == quote => {
                let ends = after.first().is_none_or(u8::is_ascii_whitespace);
                return ends.then_some(after);
            }
            [byte, after @ ..] => (*byte, after),
            [] => return None,
        };
        word.push(byte);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses everything that can be parsed, after each of the parts has arrived.
    fn parse(parts: &[&[u8]], is_stranger: bool) -> (Vec<Request>, Option<Broken>) {
        let (mut parser, mut input, mut found) = (Parser::default(), BytesMut::new(), Vec::new());
        for part in parts {
            input.extend_from_slice(part);
            loop {
                match parser.next(&mut input, is_stranger, ValueLimit::default) {
                    Ok(Some(request)) => found.push(request),
                    Ok(None) => break,
                    Err(broken) => return (found, Some(broken)),
                }
            }
            assert!(parser.held() <= MAX_BYTES);
        }
        (found, None)
    }

    fn command(words: &[&str]) -> Request {
        Request::Command(words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect())
    }

    fn error_of(input: &[u8], is_stranger: bool) -> String {
        parse(&[input], is_stranger).1.map_or_else(String::new, |broken| broken.0)
    }

    #[test]
    fn requests_are_the_same_under_every_split() {
        let input = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n\r\nPING\n*0\r\n*-3\r\n*1\r\n$0\r\n\r\n\
                      set 'a b' \"\\x41\\n\"  c\r\n*1\r\n$4\r\nQUIT\r\n";
        let expected = [
            command(&["GET", "a"]),
            command(&["PING"]),
            command(&[""]),
            command(&["set", "a b", "A\n", "c"]),
            command(&["QUIT"]),
        ];
        for first in 0..=input.len() {
            for second in first..=input.len() {
                let parts = [&input[..first], &input[first..second], &input[second..]];
                let (found, broken) = parse(&parts, false);
                assert_eq!((&found[..], broken), (&expected[..], None), "{first} {second}");
            }
        }
    }

    #[test]
    fn too_large_requests_are_skipped() {
        let large = MAX_ARGUMENT_BYTES as usize / 64;
        let mut input = format!("*2\r\n$3\r\nGET\r\n${large}\r\n").into_bytes();
        input.resize(input.len() + large, b'x');
        input.extend_from_slice(b"\r\nPING\r\n");
        let parts: Vec<&[u8]> = input.chunks(9999).collect();
        let (found, broken) = parse(&parts, false);
        let refusal = Request::Skipped(ValueLimit::LEAST.exceeded_by("the value", large).into());
        assert_eq!((found, broken), (vec![refusal, command(&["PING"])], None));

        // No argument is too large, and the request has arrived as a whole.
        let argument = [&b"$999999\r\n"[..], &[b'x'; 999_999], b"\r\n"].concat();
        let input = [b"*5\r\n", &argument.repeat(5)[..]].concat();
        let why = "ERR the command has 4999995 bytes and the limit is 4194304; split it";
        assert_eq!(parse(&[&input], false), (vec![Request::Skipped(Reply::error(why))], None));
    }

    #[test]
    fn what_is_no_request_gets_the_words_of_redis() {
        let long = b"*1".repeat(MAX_LINE_BYTES);
        for (input, is_stranger, expected) in [
            (&b"*1000000000\r\n"[..], false, "invalid multibulk length"),
            (b"*x\r\n", false, "invalid multibulk length"),
            (b"*01\r\n", false, "invalid multibulk length"),
            (b"*1\r\n*1\r\n", false, "expected '$', got '*'"),
            (b"*1\r\n$-1\r\n", false, "invalid bulk length"),
            (b"*1\r\n$600000000\r\n", false, "invalid bulk length"),
            (b"GET \"a\r\n", false, "unbalanced quotes in request"),
            (b"GET 'a'b\r\n", false, "unbalanced quotes in request"),
            (&long, false, "too big mbulk count string"),
            (&long[1..], false, "too big inline request"),
            (b"*11\r\n", true, "unauthenticated multibulk length"),
            (b"*1\r\n$16385\r\n", true, "unauthenticated bulk length"),
        ] {
            assert_eq!(error_of(input, is_stranger), format!("ERR Protocol error: {expected}"));
        }
        assert_eq!(error_of(b"*10\r\n$16384\r\n", true), "");
    }

    proptest! {
        #[test]
        fn no_input_panics_and_splits_do_not_matter(
            pieces in prop::collection::vec(
                prop_oneof![
                    prop::sample::select(vec![
                        &b"*1\r\n"[..], b"*2\r\n", b"*-1\r\n", b"$1\r\n", b"$0\r\n", b"$9\r\n",
                        b"$-1\r\n", b"\r\n", b"\n", b"a", b"'", b"\"", b"\\x4", b" ", b"$", b"*",
                    ]).prop_map(<[u8]>::to_vec),
                    prop::collection::vec(any::<u8>(), 0..4),
                ],
                0..20,
            ),
        ) {
            let parts: Vec<&[u8]> = pieces.iter().map(|piece| &piece[..]).collect();
            prop_assert_eq!(parse(&parts, false), parse(&[&pieces.concat()], false));
        }
    }
}
