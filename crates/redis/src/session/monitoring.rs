//! The lines that MONITOR shows of a client, without its credentials.

use std::{borrow::Cow, fmt::Display};

use bytes::Bytes;

use super::client::Client;
use crate::{node::Node, protocol::arguments::Arguments, time::UnixMillis, values::date::date_of};

/// The most bytes that are shown of an argument.
const SHOWN_BYTES: usize = 4096;

/// Shows the commands that a client's scripts have called, each as [`quoted`] returns it.
pub(crate) fn show_script_calls(client: &Client, calls: &[Bytes]) {
    calls.iter().for_each(|call| show_text(client, &"lua", &String::from_utf8_lossy(call)));
}

pub(crate) fn show_text(client: &Client, from: &dyn Display, words: &str) {
    let Node { channels, frontend, .. } = &*client.node;
    let now = date_of(frontend.ttl_clock(UnixMillis(0)), frontend.date_ahead_ms());
    channels.show(line(now, client.database, from, words));
}

/// A line as Redis writes it.
fn line(UnixMillis(now): UnixMillis, database: u32, from: &dyn Display, words: &str) -> Bytes {
    let (seconds, micros) = (now.div_euclid(1000), now.rem_euclid(1000) * 1000);
    format!("+{seconds}.{micros:06} [{database} {from}]{words}\r\n").into()
}

/// The command without the credentials that it may have. Larder refuses to set passwords, but tools
/// try it.
pub(crate) fn redacted(words: &Arguments) -> Cow<'_, Arguments> {
    let is = |at: usize, name: &str| words[at].eq_ignore_ascii_case(name.as_bytes());
    if words.len() > 2 && (is(0, "acl") || is(0, "config") && is(1, "set")) {
        return [&words[..2], &[Bytes::from_static(b"(redacted)")]].concat().into();
    }
    words.into()
}

/// The words of a command as MONITOR shows them, each after a space.
pub(crate) fn quoted(words: &Arguments) -> String {
    let mut text = String::new();
    for word in &*redacted(words) {
        let shown = word[..word.len().min(SHOWN_BYTES)].escape_ascii().to_string();
        let rest = if word.len() > SHOWN_BYTES { "..." } else { "" };
        text.push_str(&format!(" \"{}{rest}\"", shown.replace("\\'", "'")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_that_of_redis() {
        let words = [&b"set"[..], b"a\r\n\"'\\\xff", &[b'x'; SHOWN_BYTES + 1]];
        let words: Vec<_> = words.into_iter().map(Bytes::copy_from_slice).collect();
        let from = "10.0.0.1:7";
        let line = line(UnixMillis(1_700_000_000_012), 3, &from, &quoted(&words));
        let long = "x".repeat(SHOWN_BYTES);
        assert_eq!(
            line,
            format!(
                "+1700000000.012000 [3 10.0.0.1:7] \"set\" \"a\\r\\n\\\"'\\\\\\xff\" \"{long}...\"\r\n"
            )
        );
    }
}
