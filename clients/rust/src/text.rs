//! Text as people save it: with a byte order mark, or in UTF-16.
//!
//! Editors on Windows put a mark in front of UTF-8, and its PowerShell writes UTF-16. Every file
//! that a person may write is read through this module.

use std::io;

/// What some editors put in front of UTF-8.
const MARK: &[u8] = b"\xef\xbb\xbf";

/// How a text is encoded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, or any bytes that look like it at their beginning.
    #[default]
    Utf8,
    /// UTF-16 with the lower byte first, as on Windows.
    Utf16Le,
    /// UTF-16 with the higher byte first.
    Utf16Be,
}

impl Encoding {
    /// The encoding of a text that starts with these bytes; two are enough.
    ///
    /// UTF-16 without a mark is found by its first character, which is ASCII in every format that
    /// Larder reads.
    pub fn of(start: &[u8]) -> Self {
        match start {
            [0xff, 0xfe, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] => Self::Utf16Be,
            [low, 0, ..] if *low > 0 => Self::Utf16Le,
            [0, low, ..] if *low > 0 => Self::Utf16Be,
            _ => Self::Utf8,
        }
    }

    /// Converts a text, or a line of it, to UTF-8 without a mark. Bytes that are not UTF-16 stay as
    /// they are.
    ///
    /// # Errors
    /// `InvalidData` if UTF-16 is damaged.
    pub fn to_utf8(self, mut text: Vec<u8>) -> io::Result<Vec<u8>> {
        let unit = match self {
            Self::Utf8 => {
                if text.starts_with(MARK) {
                    text.drain(..MARK.len());
                }
                return Ok(text);
            }
            Self::Utf16Le => u16::from_le_bytes,
            Self::Utf16Be => u16::from_be_bytes,
        };
        let (pairs, rest) = text.as_chunks::<2>();
        let decoded = char::decode_utf16(pairs.iter().map(|pair| unit(*pair)));
        match decoded.collect::<Result<String, _>>() {
            Ok(text) if rest.is_empty() => {
                Ok(text.strip_prefix('\u{feff}').unwrap_or(&text).as_bytes().to_vec())
            }
            _ => Err(damaged("it is UTF-16 with an invalid character; save it as UTF-8")),
        }
    }
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Converts the content of a file to text.
///
/// # Errors
/// `InvalidData` if it is neither UTF-8 nor UTF-16. The message says what to do.
pub fn decode(content: Vec<u8>) -> io::Result<String> {
    let text = Encoding::of(&content).to_utf8(content)?;
    String::from_utf8(text).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = before.split(|byte| *byte == b'\n').count();
        damaged(&format!("line {line} has a character that is not UTF-8; save the file as UTF-8"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn text_is_the_same_however_it_was_saved() {
        let text = "name = \"caf\u{e9} \u{1f980}\"\r\n";
        let marked = format!("\u{feff}{text}");
        for content in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            utf16(text, u16::to_le_bytes),
            utf16(text, u16::to_be_bytes),
        ] {
            assert_eq!(decode(content.clone()).unwrap(), text, "{content:x?}");
        }
        for short in ["", "a", "\u{feff}"] {
            assert_eq!(decode(short.into()).unwrap(), short.trim_start_matches('\u{feff}'));
        }
    }

    #[test]
    fn other_encodings_are_named() {
        let latin = decode(b"a = 1\nb = \"caf\xe9\"".to_vec()).unwrap_err().to_string();
        assert!(latin.contains("line 2") && latin.contains("save the file as UTF-8"), "{latin}");
        for half in [&b"\xff\xfea"[..], b"\xff\xfe\x00\xd8"] {
            assert!(decode(half.to_vec()).unwrap_err().to_string().contains("UTF-16"));
        }
    }
}
