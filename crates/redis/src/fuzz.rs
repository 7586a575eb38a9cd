//! Fuzzes the parsers of RESP requests, of RDB payloads, and of commands that a node forwards.
//!
//! Each `Harness` has a function that makes valid inputs, and one that parses an input and returns
//! whether it was accepted. The latter checks that the result survives a round trip, and `within`
//! panics if a parser allocates more than the given bytes.

use bytes::{Bytes, BytesMut};

use super::{
    execution::remote::message::{RemoteCommand, RemoteCommands, RemoteReplies, RemoteStep},
    protocol::request::{Broken, Parser, Request},
    values::rdb::{self, Unreadable, Value},
};
use crate::{
    net::redis_request,
    state::{Compare, EntryId, MAX_STAGED_BYTES, Pending, Score, StreamMetadata, Test},
    time::UnixMillis,
};
use larder_core::fuzz::{Harness, chunk_bytes, take, within};

pub use super::scripting::lua::fuzz::{CJSON, CMSGPACK, STRUCT};

/// The input is a flag for an unauthenticated client, the size of the chunks, and the requests.
pub const REQUESTS: Harness = Harness { corpus: requests, run: run_requests };
/// The input is a payload of RESTORE without its version and checksum.
pub const VALUES: Harness = Harness { corpus: values, run: run_value };
/// The same for FUNCTION RESTORE.
pub const FUNCTIONS: Harness = Harness { corpus: functions, run: run_functions };
/// The input is a message with commands for the leader, or with their replies.
pub const FORWARDED: Harness = Harness { corpus: forwarded, run: run_forwarded };

fn requests() -> Vec<Vec<u8>> {
    let mut arrays = Vec::new();
    redis_request(&mut arrays, &[b"SET", b"", b"a\r\nb"]);
    let mut long = arrays.clone();
    redis_request(&mut long, &[&b"DEL"[..]; 17]);
    let inline = b"PING\n\r\n*0\r\n*-1\r\nset 'a \\' b' \"\\x41\\n\\t\"  c\r\n";
    vec![
        [&[0, 0], &long[..]].concat(),
        [&[1, 6], &arrays[..]].concat(),
        [&[0, 2], &inline[..]].concat(),
    ]
}

/// The requests in a stream that arrives in chunks of this size, and the error behind them.
fn parse(stream: &[u8], chunk: usize, is_stranger: bool) -> (Vec<Request>, Option<Broken>) {
    let (mut parser, mut buffer, mut found) = (Parser::default(), BytesMut::new(), Vec::new());
    for bytes in stream.chunks(chunk) {
        buffer.extend_from_slice(bytes);
        loop {
            match parser.next(&mut buffer, is_stranger, Default::default) {
                Ok(Some(request)) => found.push(request),
                Ok(None) => break,
                Err(broken) => return (found, Some(broken)),
            }
        }
    }
    (found, None)
}

fn run_requests(mut input: &[u8]) -> bool {
    let [flags, chunk] = take(&mut input);
    // The worst case per byte: a request of two bytes allocates a list for four arguments. An
    // announced length allocates nothing.
    let parse_in = |chunk| within(192 * input.len(), || parse(input, chunk, flags & 1 == 1));
    let whole = parse_in(usize::MAX);
    assert_eq!(whole, parse_in(chunk_bytes(chunk, input)));
    // Encode the requests as arrays, and parse them again.
    let mut again = Vec::new();
    for request in &whole.0 {
        let Request::Command(words) = request else { return false };
        assert!(!words.is_empty());
        redis_request(&mut again, &words.iter().map(|word| &word[..]).collect::<Vec<_>>());
    }
    // An inline command with many words may be too large as an array, and is then skipped.
    let (read, broken) = parse(&again, usize::MAX, false);
    assert_eq!((read.len(), broken), (whole.0.len(), None));
    for (read, written) in read.iter().zip(&whole.0) {
        assert!(read == written || matches!(read, Request::Skipped(_)), "{read:?} {written:?}");
    }
    whole.1.is_none()
}

/// What a decoded payload may take in memory.
const MAX_VALUE_MEMORY: usize = 2 * MAX_STAGED_BYTES;
/// The version, and a checksum of 0, which fits every payload.
const TRAILER: [u8; 10] = [9, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// The first byte of a string that is compressed with LZF.
const LZF: u8 = 0xc3;
/// The RDB type bytes of a string, and of the versions of a stream.
const STRING: u8 = 0;
const STREAMS: [u8; 5] = [15, 19, 21, 26, 27];

fn without_trailer(payload: &[u8]) -> Vec<u8> {
    payload[..payload.len() - TRAILER.len()].to_vec()
}

/// A string of RDB.
fn string(text: &[u8]) -> Vec<u8> {
    without_trailer(&rdb::encode(&Value::String(Bytes::copy_from_slice(text))))[1..].to_vec()
}

/// A compressed string with a beginning of up to 32 bytes, 264 repetitions of its last two bytes
/// for each of `runs`, and an end of up to 32 bytes.
fn compressed(beginning: &[u8], runs: usize, end: &[u8]) -> Vec<u8> {
    let literal = |bytes: &[u8]| [&[bytes.len() as u8 - 1], bytes].concat();
    let packed = [literal(beginning), [0xe0, 0xff, 1].repeat(runs), literal(end)].concat();
    let lengths = [packed.len(), beginning.len() + 264 * runs + end.len()];
    let [short, long] = lengths.map(|length| (0x4000 | length as u16).to_be_bytes());
    [&[LZF][..], &short, &long, &packed].concat()
}

fn values() -> Vec<Vec<u8>> {
    let id = EntryId { ms: 1000, number: 1 };
    let entry = Pending { id, consumer: b"c", delivered_ms: 5, deliveries: 1 };
    let stream = vec![
        StreamMetadata::Group { group: b"g", last: id }.element(),
        StreamMetadata::Consumer { group: b"g", name: b"c", seen_ms: 5 }.element(),
        StreamMetadata::Pending { group: b"g", entry }.element(),
        id.entry([(&b"f"[..], &[7; 70][..])]),
    ];
    let [a, b] = ["a", "12"].map(Bytes::from);
    let encoded = [
        Value::String(a.clone()),
        Value::Hash(vec![(a.clone(), b.clone())]),
        Value::ExpiringHash(vec![
            (a.clone(), b.clone(), Some(UnixMillis(1000))),
            (b.clone(), a.clone(), None),
        ]),
        Value::List(vec![a.clone(), b.clone()]),
        Value::Set(vec![a.clone(), b]),
        Value::SortedSet(vec![(a, Score::default())]),
        Value::Stream(stream),
    ];
    let encoded = encoded.iter().map(|value| without_trailer(&rdb::encode(value)));
    encoded.chain(values_of_redis()).collect()
}

/// Payloads in the encodings that Larder reads and never writes. Each begins with its RDB type.
fn values_of_redis() -> Vec<Vec<u8>> {
    let packed =
        |head: usize, elements: &[u8]| string(&[&vec![0; head], elements, &[0xff]].concat());
    let ziplist = packed(10, b"\0\x01a\x03\xf2\x02\xc0\x01\x02\x04\xf0\x01\x02\x03");
    let listpack = packed(
        6,
        b"\x81a\x02\x05\x01\xc1\x02\x02\xf1\x01\x02\x03\xe0\x011\x03\xf2\x01\x02\x03\x04",
    );
    // One entry with the fields of the master entry, and a group with a compressed name.
    let entries =
        packed(6, b"\x01\x01\0\x01\x01\x01\x81f\x02\0\x01\x02\x01\0\x01\0\x01\x81v\x02\x04\x01");
    let stream = [
        &[1][..],
        &string(&[&[0; 15][..], &[1]].concat()),
        &entries,
        &[1, 0, 1, 0, 1, 0, 0, 1, 1],
        &compressed(b"gg", 2, b"g"),
        &[0, 1, 1, 0, 1, 1, b'c'],
        &[0; 17],
    ]
    .concat();
    let values: [&[&[u8]]; 18] = [
        &[&[STRING], &compressed(b"ab", 60, b"c")],
        &[b"\x01\x03\xc0\x01\xc1\x01\x02\xc2\x01\x02\x03\x04"],
        &[b"\x03\x02\x01a\x031.5\x01b\xfe"],
        &[&[10], &ziplist],
        &[&[11], &string(b"\x02\0\0\0\x02\0\0\0\x01\0\x02\0")],
        &[&[12], &ziplist],
        &[&[13], &ziplist],
        &[&[14, 2], &ziplist, &ziplist],
        &[&[16], &listpack],
        &[&[17], &listpack],
        &[&[18, 2, 1, 1, b'a', 2], &listpack],
        &[&[20], &listpack],
        &[&[20], &compressed(&[0, 0, 0, 0, 0, 0, 7, 1], 2, &[0xff])],
        &[&[21], &stream],
        &[b"\x16\x01\x01a\x01b", &1000_i64.to_le_bytes()],
        &[&[25], &[0; 8], &listpack],
        &[&[26], &stream, b"\0\0\x01\x01p\x01\x01i\0\x01\0\0"],
        &[&[27], &stream, &[0; 6]],
    ];
    values.map(<[&[u8]]>::concat).into()
}

/// An upper bound of the bytes of a payload after decompression, by the lengths that it declares.
/// One LZF back reference yields at most 264 bytes.
fn declared_bytes(payload: &[u8]) -> usize {
    let length = |rest: &mut &[u8]| match take(rest) {
        [0x80] => u32::from_be_bytes(take(rest)) as usize,
        [0x81] => u64::from_be_bytes(take(rest)) as usize,
        [high @ 64..128] => usize::from(u16::from_be_bytes([high & 63, take::<1>(rest)[0]])),
        [short] => short.into(),
    };
    let declared = (0..payload.len()).filter(|at| payload[*at] == LZF).map(|at| {
        let mut rest = &payload[at + 1..];
        let packed = length(&mut rest).min(rest.len());
        length(&mut rest).min(264 * packed)
    });
    payload.len() + declared.sum::<usize>()
}

fn run_value(input: &[u8]) -> bool {
    let (payload, bytes) = ([input, &TRAILER].concat(), declared_bytes(input));
    let limit = match input.first() {
        Some(&STRING) => 2 * bytes,
        // Each entry may repeat the names of fields.
        Some(kind) if STREAMS.contains(kind) => bytes.saturating_mul(256 + bytes),
        _ => 256 * bytes,
    };
    let value = match within(limit.min(4 * MAX_VALUE_MEMORY), || rdb::decode(&payload)) {
        Ok(value) => value,
        Err(why) => {
            assert_ne!(why, Unreadable::Foreign);
            return false;
        }
    };
    let again = rdb::decode(&rdb::encode(&value));
    if again != Err(Unreadable::TooLarge) {
        assert_eq!(again, Ok(value));
    }
    true
}

fn functions() -> Vec<Vec<u8>> {
    let codes = ["#!lua name=a\nreturn", ""].map(Bytes::from);
    let plain = without_trailer(&rdb::encode_functions(codes.iter()));
    vec![[&plain[..1], &compressed(b"--", 8, b"\n")].concat(), plain]
}

fn run_functions(input: &[u8]) -> bool {
    let (payload, limit) =
        ([input, &TRAILER].concat(), 96 * input.len() + 2 * declared_bytes(input));
    let Some(codes) = within(limit, || rdb::decode_functions(&payload)) else { return false };
    assert_eq!(rdb::decode_functions(&rdb::encode_functions(codes.iter())), Some(codes));
    true
}

fn forwarded() -> Vec<Vec<u8>> {
    let words = ["append", "key", ""].map(Bytes::from).to_vec();
    let step = RemoteStep::Words(words.clone());
    let commands = RemoteCommands {
        keyspace: "jobs".to_owned().try_into().expect("the name is valid"),
        commands: vec![
            RemoteCommand::One(step.clone()),
            RemoteCommand::Transaction {
                steps: vec![step.clone(), step],
                watched: vec![Compare { key: "key".into(), test: Test::Exists(true) }],
            },
        ],
        ..RemoteCommands::default()
    };
    let replies = RemoteReplies { replies: words.clone(), written: words, ..Default::default() };
    vec![commands.encode().into(), replies.encode().into()]
}

fn run_forwarded(input: &[u8]) -> bool {
    let (message, limit) = (Bytes::copy_from_slice(input), 128 * input.len());
    let replies = within(limit, || RemoteReplies::decode(&message));
    // Each message repeats its channel.
    if replies.messages.len() < 64 {
        assert_eq!(RemoteReplies::decode(&replies.encode()), replies);
    }
    let Some(commands) = within(limit, || RemoteCommands::decode(&message)) else { return false };
    assert_eq!(RemoteCommands::decode(&commands.encode()), Some(commands));
    true
}
