//! Patterns for keys, as Redis matches them: `*`, `?`, `[a-c]`, `[^a]` and `\`.
//!
//! The literal prefix is compared directly. The rest runs as a bit-parallel NFA (Shift-And). A
//! *part* matches one byte: a literal, `?` or a set. A *place* is a state: at place N, the first N
//! parts have matched. A star is a self-loop of its place. Each byte of the text advances all
//! active places at once, so matching never backtracks, however many stars there are.

use bytes::Bytes;

use crate::{admission::quota, protocol::reply::Reply, state::MAX_KEY_BYTES};

/// The longest pattern: any key, with some special characters.
const MAX_BYTES: usize = MAX_KEY_BYTES + 64;
/// The most `u64` words of a bitset of places.
const MAX_WORDS: usize = MAX_BYTES / 64 + 1;

/// A pattern.
#[derive(Debug, Clone)]
pub(crate) struct Pattern {
    /// What every match begins with.
    prefix: Vec<u8>,
    rest: Rest,
}

/// What follows the prefix.
#[derive(Debug, Clone)]
enum Rest {
    Nothing,
    Anything,
    Parts(Box<Parts>),
}

/// The NFA. Each `Vec<u64>` is a bitset of places.
#[derive(Debug, Clone)]
struct Parts {
    /// The number of parts, which is also the accepting place.
    count: usize,
    /// The places with a star, where any byte may follow.
    stars: Vec<u64>,
    /// The row of each byte in `takes`. Bytes that the pattern does not name share the first one.
    rows: [u16; 256],
    /// For each row, the places from which its bytes lead to the next place.
    takes: Vec<Vec<u64>>,
}

impl Pattern {
    /// Reads the pattern in an argument.
    pub(crate) fn new(text: &Bytes) -> Result<Self, Reply> {
        if text.len() > MAX_BYTES {
            return Err(Reply::Error(format!(
                "ERR the pattern has {} bytes and the limit is {MAX_BYTES}; choose a shorter one",
                text.len()
            )));
        }
        let special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b'\\');
        let (prefix, rest) = text.split_at(text.iter().position(special).unwrap_or(text.len()));
        let rest = match rest {
            [] => Rest::Nothing,
            b"*" => Rest::Anything,
            rest => Rest::Parts(Box::new(Parts::new(rest))),
        };
        Ok(Self { prefix: prefix.to_vec(), rest })
    }

    /// The pattern that all keys match.
    pub(crate) fn all() -> Self {
        Self { prefix: Vec::new(), rest: Rest::Anything }
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Whether matching takes about as long as copying the text: the bitsets have only one word.
    pub(crate) fn is_cheap(&self) -> bool {
        !matches!(&self.rest, Rest::Parts(parts) if parts.stars.len() > 1)
    }

    /// Whether the pattern matches a whole text. False if the request's quota ends meanwhile.
    pub(crate) fn matches(&self, text: &[u8]) -> bool {
        let Some(text) = text.strip_prefix(&self.prefix[..]) else { return false };
        match &self.rest {
            Rest::Nothing => text.is_empty(),
            Rest::Anything => true,
            Rest::Parts(parts) => parts.match_all(text),
        }
    }
}

impl Parts {
    fn new(mut text: &[u8]) -> Self {
        let words = text.len() / 64 + 1;
        let mut parts =
            Self { count: 0, stars: vec![0; words], rows: [0; 256], takes: vec![vec![0; words]] };
        while let [first, rest @ ..] = text {
            text = match (first, rest) {
                (b'*', _) => {
                    parts.stars[parts.count / 64] |= 1 << (parts.count % 64);
                    rest
                }
                (b'?', _) => {
                    parts.add([true; 256]);
                    rest
                }
                (b'[', _) => {
                    let (set, rest) = set(rest);
                    parts.add(set);
                    rest
                }
                (b'\\', [literal, rest @ ..]) | (literal, rest) => {
                    parts.add_byte(*literal);
                    rest
                }
            };
        }
        parts
    }

    /// Adds a part that one byte matches.
    fn add_byte(&mut self, byte: u8) {
        let row = self.row(byte);
        self.takes[row][self.count / 64] |= 1 << (self.count % 64);
        self.count += 1;
    }

    /// Adds a part that matches the bytes whose flag is set.
    fn add(&mut self, bytes: [bool; 256]) {
        let (word, bit) = (self.count / 64, 1 << (self.count % 64));
        // Most sets have few bytes, or all but a few. `usual` is the flag of the majority, which
        // can go on sharing row 0. Only the other bytes need rows of their own.
        let usual = bytes.iter().filter(|is_in| **is_in).count() > 128;
        for byte in (0..=u8::MAX).filter(|byte| bytes[usize::from(*byte)] != usual) {
            self.row(byte);
        }
        let rows = (0..=u8::MAX).map(|byte| (usize::from(self.rows[usize::from(byte)]), byte));
        let matching = rows.filter(|(row, byte)| *row > 0 && bytes[usize::from(*byte)]);
        for row in matching.map(|(row, _)| row).chain(usual.then_some(0)) {
            self.takes[row][word] |= bit;
        }
        self.count += 1;
    }

    /// Returns the byte's own row. A byte that still shares row 0 first gets a copy of it.
    fn row(&mut self, byte: u8) -> usize {
        let row = &mut self.rows[usize::from(byte)];
        if *row == 0 {
            *row = self.takes.len() as u16;
            self.takes.push(self.takes[0].clone());
        }
        usize::from(*row)
    }

    fn match_all(&self, text: &[u8]) -> bool {
        let mut places = [0; MAX_WORDS];
        let places = &mut places[..self.stars.len()];
        places[0] = 1;
        let (last, end) = (self.count / 64, 1 << (self.count % 64));
        for (at, byte) in text.iter().enumerate() {
            if at % 128 == 127 && quota::step(places.len()).is_err() {
                return false;
            }
            // A trailing star matches the rest of the text.
            if places[last] & self.stars[last] & end != 0 {
                return true;
            }
            let (mut carry, mut any) = (0, 0);
            let takes = &self.takes[usize::from(self.rows[usize::from(*byte)])];
            for ((word, takes), stars) in places.iter_mut().zip(takes).zip(&self.stars) {
                let moved = *word & takes;
                *word = moved << 1 | carry | *word & stars;
                (carry, any) = (moved >> 63, any | *word);
            }
            if any == 0 {
                return false;
            }
        }
        places[last] & end != 0
    }
}

/// Parses a set after its `[`. Returns a flag for each byte, and the rest of the pattern. A set
/// without `]` extends to the end of the pattern.
fn set(mut text: &[u8]) -> ([bool; 256], &[u8]) {
    let is_negated = text.first() == Some(&b'^');
    if is_negated {
        text = &text[1..];
    }
    let mut bytes = [is_negated; 256];
    loop {
        let (from, to);
        (from, to, text) = match text {
            [] => return (bytes, text),
            [b']', after @ ..] => return (bytes, after),
            [b'\\', literal, after @ ..] => (*literal, *literal, after),
            [from, b'-', to, after @ ..] => (*from.min(to), *from.max(to), after),
            [literal, after @ ..] => (*literal, *literal, after),
        };
        bytes[usize::from(from)..=usize::from(to)].fill(!is_negated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: impl Into<Bytes>) -> Pattern {
        Pattern::new(&text.into()).unwrap()
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (text, key, expected) in [
            ("*", "", true),
            ("", "", true),
            ("", "a", false),
            ("a*c*e", "abcde", true),
            ("a*c*e", "abcd", false),
            ("a**e", "ae", true),
            ("?b", "ab", true),
            ("?", "", false),
            ("[a-c]x", "bx", true),
            ("[c-a]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[^a-c]x", "dx", true),
            ("[a\\]]x", "]x", true),
            ("[ab", "b", true),
            ("\\*x", "*x", true),
            ("\\*x", "ax", false),
            ("a\\", "a\\", true),
            ("user:[0-9]*", "user:7:name", true),
            ("*.*.*.x", "a.b.c.d.x", true),
            ("*[^x]?[b-c]", "xxaxc", true),
            ("*[^x]?[b-c]", "xxxxc", false),
        ] {
            assert_eq!(pattern(text).matches(key.as_bytes()), expected, "{text:?} {key}");
        }
    }

    #[test]
    fn long_patterns_match_too() {
        let text = "ab?[c-e]".repeat(100);
        let key = "abxd".repeat(100);
        assert!(pattern(text.clone()).matches(key.as_bytes()));
        assert!(pattern(format!("*{text}*")).matches(format!("abxd{key}ab").as_bytes()));
        assert!(!pattern(text).matches(&key.as_bytes()[1..]));
        assert!(Pattern::new(&"a".repeat(MAX_BYTES).into()).is_ok());
        assert!(Pattern::new(&"a".repeat(MAX_BYTES + 1).into()).is_err());
    }

    #[test]
    fn no_text_takes_long() {
        let stars = pattern("*a".repeat(2000));
        assert!(!stars.matches("a".repeat(1999).as_bytes()));
        assert!(stars.matches("a".repeat(4096).as_bytes()));
        // Each byte of the text begins a match that fails late.
        let late = pattern(format!("*{}b", "a".repeat(4000)));
        assert!(!late.matches("a".repeat(1_000_000).as_bytes()));
    }
}
