//! The text of a token, and its hash.

use larder_client::credentials::files::tokens_in;
use ring::digest::{SHA256, digest};

/// The SHA-256 of a token.
pub(super) type Hash = [u8; 32];

/// What a command hashes when the variable or the file with the token is empty.
const NOTHING: [&[u8]; 4] = [b"", b"\n", b"\r\n", b" "];

pub(super) fn hash(token: &[u8]) -> Hash {
    digest(&SHA256, token).as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// The first line of a token, without comments: a client may send its whole file. A text that
/// begins with an empty line has no token.
pub(super) fn first_line(token: &[u8]) -> &[u8] {
    let line = token.split(|byte| b"\r\n".contains(byte)).next().unwrap_or(token);
    if is_empty(line) {
        return line;
    }
    let first = std::str::from_utf8(token).ok().and_then(|text| tokens_in(text).next());
    first.map_or(line, str::as_bytes)
}

/// Whether a token has no visible character. Such a token proves nothing, whatever the rules say.
pub(super) fn is_empty(token: &[u8]) -> bool {
    token.trim_ascii().is_empty()
}

/// Whether this is the hash of an empty token.
pub(super) fn is_hash_of_nothing(hash: &Hash) -> bool {
    NOTHING.iter().any(|nothing| self::hash(nothing) == *hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_of_a_file_is_its_first_token() {
        for (file, expected) in [
            ("new\r\nold\n", "new"),
            ("#old\nnew\n", "new"),
            ("# since May\nnew # replaces old\nold\n", "new"),
            // The token of a role may begin with a comment mark, which is never removed.
            ("#old\n", "#old"),
            ("\nnew", ""),
        ] {
            assert_eq!(first_line(file.as_bytes()), expected.as_bytes(), "{file}");
        }
    }
}
