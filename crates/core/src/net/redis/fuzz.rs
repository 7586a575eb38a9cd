//! Fuzzes the parser of RESP replies.

use super::{RedisReply, parse, redis_request};
use crate::fuzz::{Harness, take, within};

/// The input is the length of the longest bulk string, and the replies.
pub const REPLIES: Harness = Harness { corpus, run };

fn corpus() -> Vec<Vec<u8>> {
    let mut array = vec![9];
    redis_request(&mut array, &[b"a\r\nb", b""]);
    vec![array, b"\x09+OK\r\n:-12\r\n-ERR no\r\n$-1\r\n*-1\r\n$10\r\n".to_vec()]
}

fn run(mut input: &[u8]) -> bool {
    let longest = match take(&mut input) {
        [u8::MAX] => usize::MAX,
        [short] => short.into(),
    };
    while let Ok(Some((length, reply))) = within(0, || parse(input, longest)) {
        // A reply is complete with its last byte, whatever follows.
        assert_eq!(parse(&input[..length], longest).ok(), Some(Some((length, reply))));
        assert_eq!(parse(&input[..length - 1], longest).ok(), Some(None));
        assert_eq!(parse(&input[..length / 2], longest).ok(), Some(None));
        if let (b'$', RedisReply::Text(text)) = (input[0], reply) {
            assert!(text.len() <= longest);
        }
        input = &input[length..];
    }
    input.is_empty()
}
