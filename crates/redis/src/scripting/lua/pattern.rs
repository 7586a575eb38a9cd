//! A backtracking matcher of Lua patterns, for functions such as `string.find`.
//!
//! Lua's own matcher may take hours for a short pattern, and nothing can interrupt it. This one
//! calls `is_late` regularly, and gives up once that returns true.
//!
//! Throughout, `place` is an offset in the text, and `at` an offset in the pattern. A *class* is
//! the part `at..end` of the pattern that matches one byte, such as `x`, `.`, `%a` or `[^,]`.

use std::ops::Range;

/// The most captures in a pattern.
const MAX_CAPTURES: usize = 32;
/// The deepest recursion. Each repeated part of a pattern takes a level.
const MAX_DEPTH: usize = 200;
/// The comparisons between two calls of `is_late`.
const STEPS: usize = 10_000;
/// The error that ends the script. No client sees this text.
const LATE: &str = "the script is over";

/// Where a pattern matches.
pub(super) struct Match {
    pub(super) range: Range<usize>,
    pub(super) captures: Vec<Capture>,
}

/// A part in parentheses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Capture {
    pub(super) start: usize,
    pub(super) length: Length,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Length {
    /// The closing parenthesis was not reached yet.
    Open,
    /// The position capture `()`.
    Place,
    Bytes(usize),
}

/// Finds a text that begins at `from` or later.
///
/// # Errors
/// If `is_late` says so.
pub(super) fn plain(
    text: &[u8],
    wanted: &[u8],
    from: usize,
    is_late: &dyn Fn() -> bool,
) -> Result<Option<Match>, &'static str> {
    let mut steps = 0;
    for start in from..=text.len() {
        let same = text[start..].iter().zip(wanted).take_while(|(one, other)| one == other).count();
        if same == wanted.len() {
            return Ok(Some(Match { range: start..start + same, captures: Vec::new() }));
        }
        steps += same + 1;
        if steps >= STEPS {
            steps = 0;
            if is_late() {
                return Err(LATE);
            }
        }
    }
    Ok(None)
}

/// Finds the first match that begins at `from` or later.
///
/// # Errors
/// Lua's error message if the pattern is malformed; also an error if `is_late` says so.
pub(super) fn search(
    text: &[u8],
    pattern: &[u8],
    from: usize,
    is_late: &dyn Fn() -> bool,
) -> Result<Option<Match>, &'static str> {
    let (pattern, is_anchored) = match pattern {
        [b'^', rest @ ..] => (rest, true),
        pattern => (pattern, false),
    };
    let captures = Vec::new();
    let mut matcher = Matcher { text, pattern, captures, depth: 0, steps: 0, is_late };
    for start in from..=text.len() {
        matcher.captures.clear();
        if let Some(end) = matcher.run(start, 0)? {
            if matcher.captures.iter().any(|capture| capture.length == Length::Open) {
                return Err("unfinished capture");
            }
            return Ok(Some(Match { range: start..end, captures: matcher.captures }));
        }
        if is_anchored {
            break;
        }
    }
    Ok(None)
}

struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    depth: usize,
    steps: usize,
    is_late: &'a dyn Fn() -> bool,
}

/// The offset in the text at which the match ends, or `None` if there is no match.
type Found = Result<Option<usize>, &'static str>;

impl Matcher<'_> {
    /// Matches the pattern from `at` with the text from `place`. Returns the end of the match.
    fn run(&mut self, place: usize, at: usize) -> Found {
        if self.depth == MAX_DEPTH {
            return Err("pattern too complex");
        }
        self.depth += 1;
        let found = self.run_here(place, at);
        self.depth -= 1;
        found
    }

    fn run_here(&mut self, mut place: usize, mut at: usize) -> Found {
        loop {
            match self.pattern[at..] {
                [] => return Ok(Some(place)),
                [b'(', b')', ..] => return self.open(place, at + 2, Length::Place),
                [b'(', ..] => return self.open(place, at + 1, Length::Open),
                [b')', ..] => return self.close(place, at + 1),
                [b'$'] => return Ok((place == self.text.len()).then_some(place)),
                [b'%', b'b', open, close, ..] => match self.balanced(place, open, close)? {
                    Some(end) => (place, at) = (end, at + 4),
                    None => return Ok(None),
                },
                [b'%', b'b', ..] => return Err("unbalanced pattern"),
                // A frontier: the previous byte is not in the set, and the next one is.
                [b'%', b'f', ref set @ ..] => {
                    if set.first() != Some(&b'[') {
                        return Err("missing '[' after '%f' in pattern");
                    }
                    let end = self.end_of_class(at + 2)?;
                    // Beyond both ends of the text is a zero.
                    let before = place.checked_sub(1).map_or(0, |before| self.text[before]);
                    let here = self.text.get(place).copied().unwrap_or(0);
                    if self.is_in(before, at + 2, end) || !self.is_in(here, at + 2, end) {
                        return Ok(None);
                    }
                    at = end;
                }
                [b'%', digit @ b'0'..=b'9', ..] => match self.back_reference(place, digit)? {
                    Some(end) => (place, at) = (end, at + 2),
                    None => return Ok(None),
                },
                _ => {
                    let end = self.end_of_class(at)?;
                    match self.pattern.get(end) {
                        Some(b'?') => {
                            if self.fits(place, at, end)?
                                && let Some(found) = self.run(place + 1, end + 1)?
                            {
                                return Ok(Some(found));
                            }
                            at = end + 1;
                        }
                        Some(b'*') => return self.repeat_greedily(place, place, at, end),
                        Some(b'+') if self.fits(place, at, end)? => {
                            return self.repeat_greedily(place + 1, place + 1, at, end);
                        }
                        Some(b'+') => return Ok(None),
                        Some(b'-') => return self.repeat_lazily(place, at, end),
                        _ if self.fits(place, at, end)? => (place, at) = (place + 1, end),
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    /// Opens a capture, and matches the rest of the pattern.
    fn open(&mut self, place: usize, at: usize, length: Length) -> Found {
        if self.captures.len() == MAX_CAPTURES {
            return Err("too many captures");
        }
        self.captures.push(Capture { start: place, length });
        let found = self.run(place, at)?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    /// Closes the innermost open capture, and matches the rest of the pattern.
    fn close(&mut self, place: usize, at: usize) -> Found {
        let open = self.captures.iter().rposition(|capture| capture.length == Length::Open);
        let open = open.ok_or("invalid pattern capture")?;
        self.captures[open].length = Length::Bytes(place - self.captures[open].start);
        let found = self.run(place, at)?;
        if found.is_none() {
            self.captures[open].length = Length::Open;
        }
        Ok(found)
    }

    /// Matches a back-reference, such as `%1`.
    fn back_reference(&mut self, place: usize, digit: u8) -> Found {
        let number = usize::from(digit - b'0').checked_sub(1);
        let capture = number.and_then(|number| self.captures.get(number));
        let Some(&Capture { start, length: Length::Bytes(length) }) = capture else {
            return Err("invalid capture index");
        };
        let is_same = self.text[place..].starts_with(&self.text[start..start + length]);
        self.step()?;
        Ok(is_same.then_some(place + length))
    }

    /// Matches `%b`: from `open` to the `close` that balances it.
    fn balanced(&mut self, place: usize, open: u8, close: u8) -> Found {
        if self.text.get(place) != Some(&open) {
            return Ok(None);
        }
        let mut level = 1;
        for (at, byte) in self.text.iter().enumerate().skip(place + 1) {
            self.step()?;
            if *byte == close {
                level -= 1;
                if level == 0 {
                    return Ok(Some(at + 1));
                }
            } else if *byte == open {
                level += 1;
            }
        }
        Ok(None)
    }

    /// Matches `*` or `+`: repeats the class greedily, then backtracks as far as the offset
    /// `least`.
    fn repeat_greedily(&mut self, least: usize, mut place: usize, at: usize, end: usize) -> Found {
        while self.fits(place, at, end)? {
            place += 1;
        }
        loop {
            if let Some(found) = self.run(place, end + 1)? {
                return Ok(Some(found));
            }
            if place == least {
                return Ok(None);
            }
            place -= 1;
        }
    }

    /// Matches `-`: repeats the class only until the rest of the pattern matches.
    fn repeat_lazily(&mut self, mut place: usize, at: usize, end: usize) -> Found {
        loop {
            if let Some(found) = self.run(place, end + 1)? {
                return Ok(Some(found));
            }
            if !self.fits(place, at, end)? {
                return Ok(None);
            }
            place += 1;
        }
    }

    fn step(&mut self) -> Result<(), &'static str> {
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS) && (self.is_late)() {
            return Err(LATE);
        }
        Ok(())
    }

    /// Whether the text has a byte at `place`, and the class matches it.
    fn fits(&mut self, place: usize, at: usize, end: usize) -> Result<bool, &'static str> {
        self.step()?;
        Ok(self.text.get(place).is_some_and(|byte| self.is_in(*byte, at, end)))
    }

    /// Where the class that begins at `at` ends.
    fn end_of_class(&self, at: usize) -> Result<usize, &'static str> {
        match self.pattern[at] {
            b'%' if at + 1 == self.pattern.len() => Err("malformed pattern (ends with '%')"),
            b'%' => Ok(at + 2),
            b'[' => {
                let mut end = at + 1 + usize::from(self.pattern.get(at + 1) == Some(&b'^'));
                // The first byte may be a bracket.
                loop {
                    let byte = self.pattern.get(end).ok_or("malformed pattern (missing ']')")?;
                    end += if *byte == b'%' { 2 } else { 1 };
                    if self.pattern.get(end) == Some(&b']') {
                        return Ok(end + 1);
                    }
                }
            }
            _ => Ok(at + 1),
        }
    }

    fn is_in(&self, byte: u8, at: usize, end: usize) -> bool {
        match self.pattern[at..end] {
            [b'.'] => true,
            [b'%', class] => is_of_class(byte, class),
            [b'[', b'^', ref set @ .., b']'] => !is_in_set(byte, set),
            [b'[', ref set @ .., b']'] => is_in_set(byte, set),
            [only] => only == byte,
            _ => false,
        }
    }
}

fn is_in_set(byte: u8, mut set: &[u8]) -> bool {
    loop {
        let (is_in, rest) = match set {
            [] => return false,
            [b'%', class, rest @ ..] => (is_of_class(byte, *class), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [one, rest @ ..] => (*one == byte, rest),
        };
        if is_in {
            return true;
        }
        set = rest;
    }
}

/// Whether a byte is in a class such as `%a`. A capital letter means all others.
fn is_of_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The match and its captures, as in `string.match`.
    fn found(text: &str, pattern: &str) -> Option<Vec<String>> {
        let never = || false;
        let found = search(text.as_bytes(), pattern.as_bytes(), 0, &never).unwrap()?;
        let mut parts = vec![text[found.range].to_owned()];
        for Capture { start, length } in found.captures {
            parts.push(match length {
                Length::Bytes(length) => text[start..start + length].into(),
                _ => start.to_string(),
            });
        }
        Some(parts)
    }

    #[test]
    fn patterns_match_as_in_lua() {
        for (text, pattern, expected) in [
            ("hello world", "o w", &["o w"][..]),
            ("hello world", "(o)%s(w)", &["o w", "o", "w"]),
            ("key:12:x", "^(%a+):(%d+)", &["key:12", "key", "12"]),
            ("key:12:x", "^(%d+)", &[]),
            ("aaa", "a-$", &["aaa"]),
            ("aaa", "a-", &[""]),
            ("[[x]]", "%b[]", &["[[x]]"]),
            ("THE (quick) fox", "%f[%a]%a+%f[%A]", &["THE"]),
            ("say \"hi\" now", "([\"'])(.-)%1", &["\"hi\"", "\"", "hi"]),
            ("a-b]c", "[]-]+", &["-"]),
            ("a-b]c", "[^%a]", &["-"]),
            ("x7", "()%d()", &["7", "1", "2"]),
            ("color colour", "colou?r$", &["colour"]),
            ("", "", &[""]),
            ("a.b", "%.", &["."]),
            ("0x1F", "%x+", &["0"]),
        ] {
            let expected: Vec<_> = expected.iter().map(|part| (*part).to_owned()).collect();
            assert_eq!(found(text, pattern).unwrap_or_default(), expected, "{text} {pattern}");
        }
    }

    #[test]
    fn a_malformed_pattern_is_an_error_and_a_slow_one_ends() {
        let late = || true;
        let error = |text: &str, pattern: &str| {
            search(text.as_bytes(), pattern.as_bytes(), 0, &late).err().unwrap_or_default()
        };
        assert_eq!(error("a", "%"), "malformed pattern (ends with '%')");
        assert_eq!(error("a", "[a"), "malformed pattern (missing ']')");
        assert_eq!(error("a", "(a"), "unfinished capture");
        assert_eq!(error("a", "a)"), "invalid pattern capture");
        assert_eq!(error("a", "%1"), "invalid capture index");
        assert_eq!(error(&"a".repeat(300), &"a?".repeat(300)), "pattern too complex");
        assert_eq!(error(&"a".repeat(99), &format!("{}b", "a*".repeat(30))), LATE);
    }
}
