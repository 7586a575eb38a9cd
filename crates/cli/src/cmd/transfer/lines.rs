//! Reads text line by line, in UTF-8 or UTF-16.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Chain, Cursor, Read, Seek, SeekFrom},
    mem,
    os::unix::fs::FileExt,
};

use crate::text::Encoding;

const BUFFER_BYTES: usize = 256 * 1024;

/// An open text.
pub(crate) struct Lines {
    input: Box<dyn BufRead>,
    encoding: Encoding,
    /// Whether the last call has returned only a piece of a line.
    is_within_line: bool,
}

impl Lines {
    /// A text that is read from its beginning.
    ///
    /// # Errors
    /// If the input fails.
    pub(crate) fn of(mut input: impl Read + 'static) -> io::Result<Self> {
        let mut start = Vec::new();
        input.by_ref().take(2).read_to_end(&mut start)?;
        let encoding = Encoding::of(&start);
        let input: Chain<_, _> =
            Cursor::new(start).chain(BufReader::with_capacity(BUFFER_BYTES, input));
        Ok(Self { input: Box::new(input), encoding, is_within_line: false })
    }

    /// A file, from the line that begins at this offset.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(crate) fn from(mut file: File, offset: u64) -> io::Result<Self> {
        let mut start = [0; 2];
        let length = file.read_at(&mut start, 0)?;
        file.seek(SeekFrom::Start(offset))?;
        let input = Box::new(BufReader::with_capacity(BUFFER_BYTES, file));
        Ok(Self { input, encoding: Encoding::of(&start[..length]), is_within_line: false })
    }

    /// Reads the next line into `line` as UTF-8, with its newline. Reads about `most` bytes, an
    /// even number, and leaves the rest to the next call. Returns how many bytes of input it has
    /// read: 0 at the end.
    ///
    /// # Errors
    /// If the input fails, or has damaged UTF-16.
    pub(crate) fn next(&mut self, most: u64, line: &mut Vec<u8>) -> io::Result<u64> {
        line.clear();
        let mut input = self.input.as_mut().take(most);
        while input.read_until(b'\n', line)? > 0 {
            let ends = match self.encoding {
                Encoding::Utf8 => true,
                Encoding::Utf16Be => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
                // The byte 0x0A is the low byte of a code unit. It is a newline if 0 follows.
                Encoding::Utf16Le if !line.len().is_multiple_of(2) => {
                    input.by_ref().take(1).read_to_end(line)?;
                    line.ends_with(b"\n\0")
                }
                Encoding::Utf16Le => false,
            };
            if ends {
                break;
            }
        }
        let (mark, high_byte): (&[u8], _) = match self.encoding {
            Encoding::Utf8 => (b"\xef\xbb\xbf", None),
            Encoding::Utf16Le => (b"\xff\xfe", line.last()),
            Encoding::Utf16Be => (b"\xfe\xff", line.iter().nth_back(1)),
        };
        // The two halves of a surrogate pair stay together.
        if line.len() as u64 == most && high_byte.is_some_and(|byte| (0xd8..0xdc).contains(byte)) {
            self.input.as_mut().take(2).read_to_end(line)?;
        }
        let length = line.len() as u64;
        if self.is_within_line {
            // The conversion drops a byte order mark, which within a line is a character.
            line.splice(..0, mark.iter().copied());
        }
        *line = self.encoding.to_utf8(mem::take(line))?;
        self.is_within_line = length > 0 && !line.ends_with(b"\n");
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Characters with the byte of a newline in either half, and a line without an end.
    const TEXT: &str = "\u{feff}one\r\n\n\u{10a}\u{a0a}\u{a00}\nlast";

    #[test]
    fn the_pieces_of_a_line_have_all_its_characters() {
        let text = "\u{feff}a\u{feff}\u{1f600}\u{feff}b\u{1f600}\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        for content in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
        {
            for most in [4, 6, 8] {
                let mut lines = Lines::of(Cursor::new(content.clone())).unwrap();
                let (mut piece, mut whole) = (Vec::new(), Vec::new());
                while lines.next(most, &mut piece).unwrap() > 0 {
                    whole.append(&mut piece);
                }
                assert_eq!(whole, text.as_bytes()[3..], "pieces of {most}");
            }
        }
    }

    #[test]
    fn lines_are_the_same_in_every_encoding_and_from_every_offset() {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| TEXT.encode_utf16().flat_map(bytes).collect();
        for content in [TEXT.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
        {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&content).unwrap();
            let mut lines = Lines::of(Cursor::new(content)).unwrap();
            let (mut line, mut offset) = (Vec::new(), 0);
            for expected in ["one\r\n", "\n", "\u{10a}\u{a0a}\u{a00}\n", "last", ""] {
                let mut again = Lines::from(file.try_clone().unwrap(), offset).unwrap();
                again.next(1000, &mut line).unwrap();
                assert_eq!(String::from_utf8_lossy(&line), expected, "from {offset}");
                offset += lines.next(1000, &mut line).unwrap();
                assert_eq!(String::from_utf8_lossy(&line), expected);
            }
            assert_eq!(offset, file.metadata().unwrap().len());
        }
    }
}
