//! Redis's compact encodings: reads LZF, intsets, ziplists and listpacks, and writes listpacks.

use bytes::Bytes;

use super::Reader;

/// The end of a ziplist or a listpack.
pub(super) const END: u8 = 0xff;
/// What precedes a text of 4,096 bytes or more in a listpack.
const LONG_HEAD_BYTES: usize = 5;

/// Decompresses a text of LZF. `None` if it is damaged, or has another length.
pub(super) fn decompress(packed: &[u8], length: usize) -> Option<Vec<u8>> {
    /// The most bytes that one LZF back-reference produces.
    const MOST: usize = 264;
    let mut reader = Reader::new(packed, 0);
    let mut text = Vec::with_capacity(length.min(packed.len() * MOST));
    while let Some(first) = reader.byte() {
        // More than the declared length would double the text's memory.
        let room = length - text.len();
        // Below 32, a run of literal bytes follows. Anything else begins a back-reference.
        if first < 32 {
            let literal = reader.take(usize::from(first) + 1)?;
            text.extend_from_slice(Some(literal).filter(|literal| literal.len() <= room)?);
            continue;
        }
        let mut count = usize::from(first >> 5) + 2;
        if count == 9 {
            count += usize::from(reader.byte()?);
        }
        let back = (usize::from(first & 31) << 8 | usize::from(reader.byte()?)) + 1;
        let from = text.len().checked_sub(back).filter(|_| count <= room)?;
        // The copy may overlap what it adds, so each part doubles what the next one can take.
        let end = text.len() + count;
        while text.len() < end {
            text.extend_from_within(from..text.len().min(from + end - text.len()));
        }
    }
    (text.len() == length).then_some(text)
}

/// The elements of a set of integers.
pub(super) fn intset(reader: &mut Reader<'_>) -> Option<Vec<Bytes>> {
    let (width, count) =
        (u32::from_le_bytes(reader.array()?), u32::from_le_bytes(reader.array()?) as usize);
    let one = |_| {
        reader.spend(size_of::<Bytes>())?;
        Some(Bytes::from(match width {
            2 => i16::from_le_bytes(reader.array()?).to_string(),
            4 => i32::from_le_bytes(reader.array()?).to_string(),
            8 => i64::from_le_bytes(reader.array()?).to_string(),
            _ => return None,
        }))
    };
    (0..count).map(one).collect()
}

/// A signed little-endian integer of 24 bits.
fn int24(bytes: [u8; 3]) -> i32 {
    i32::from_le_bytes([0, bytes[0], bytes[1], bytes[2]]) >> 8
}

/// The elements of a ziplist.
pub(super) fn ziplist(reader: &mut Reader<'_>) -> Option<Vec<Bytes>> {
    // The header: the size, the offset of the last element, and the count.
    reader.take(10)?;
    let mut all = Vec::new();
    loop {
        reader.spend(size_of::<Bytes>())?;
        match reader.byte()? {
            END => return reader.rest.is_empty().then_some(all),
            // An element begins with the previous one's length: this byte, or four more after 0xfe.
            0xfe => drop(reader.take(4)?),
            _ => {}
        }
        let kind = reader.byte()?;
        let low = usize::from(kind & 63);
        let length = match kind >> 6 {
            0 => Some(low),
            1 => Some(low << 8 | usize::from(reader.byte()?)),
            2 => Some(u32::from_be_bytes(reader.array()?) as usize),
            _ => None,
        };
        all.push(match (length, kind) {
            (Some(length), _) => reader.copy(length)?,
            (None, 0xc0) => i16::from_le_bytes(reader.array()?).to_string().into(),
            (None, 0xd0) => i32::from_le_bytes(reader.array()?).to_string().into(),
            (None, 0xe0) => i64::from_le_bytes(reader.array()?).to_string().into(),
            (None, 0xf0) => int24(reader.array()?).to_string().into(),
            (None, 0xfe) => i8::from_le_bytes(reader.array()?).to_string().into(),
            (None, 0xf1..=0xfd) => (kind - 0xf1).to_string().into(),
            _ => return None,
        });
    }
}

/// The elements of a listpack.
pub(super) fn listpack(reader: &mut Reader<'_>) -> Option<Vec<Bytes>> {
    // The header: the size and the count.
    reader.take(6)?;
    let mut all = Vec::new();
    loop {
        reader.spend(size_of::<Bytes>())?;
        let before = reader.rest.len();
        let first = reader.byte()?;
        let length = match first {
            END => return reader.rest.is_empty().then_some(all),
            0x80..=0xbf => Some(usize::from(first & 63)),
            0xe0..=0xef => Some(usize::from(first & 15) << 8 | usize::from(reader.byte()?)),
            0xf0 => Some(u32::from_le_bytes(reader.array()?) as usize),
            _ => None,
        };
        all.push(match (length, first) {
            (Some(length), _) => reader.copy(length)?,
            (None, 0..=0x7f) => first.to_string().into(),
            (None, 0xc0..=0xdf) => {
                let bits = i16::from(first & 31) << 8 | i16::from(reader.byte()?);
                (bits << 3 >> 3).to_string().into()
            }
            (None, 0xf1) => i16::from_le_bytes(reader.array()?).to_string().into(),
            (None, 0xf2) => int24(reader.array()?).to_string().into(),
            (None, 0xf3) => i32::from_le_bytes(reader.array()?).to_string().into(),
            (None, 0xf4) => i64::from_le_bytes(reader.array()?).to_string().into(),
            _ => return None,
        });
        // Skip the backlen.
        let length = before - reader.rest.len();
        let is_padded = is_longest_of_its_width(length) && reader.rest.first() == Some(&0);
        reader.take(backlen_bytes(length) + usize::from(is_padded))?;
    }
}

/// The size of an element's *backlen*: the element's `length`, which follows it in a listpack, with
/// seven bits in each byte.
fn backlen_bytes(length: usize) -> usize {
    (length | 1).ilog2() as usize / 7 + 1
}

/// Whether `length` is the highest that a backlen of its size can hold, for sizes above one byte.
/// Earlier releases of Redis pad such a backlen with a leading 0. Redis 8.8 and Valkey 9.1 do not.
fn is_longest_of_its_width(length: usize) -> bool {
    length > 127 && backlen_bytes(length + 1) > backlen_bytes(length)
}

/// Whether the releases of Redis disagree on how a listpack holds this text. Each of them crashes
/// when it reads the other form, and there is no third one.
pub(super) fn is_ambiguous(text: &[u8]) -> bool {
    is_longest_of_its_width(LONG_HEAD_BYTES + text.len())
}

/// Writes a listpack.
#[derive(Default)]
pub(super) struct Listpack {
    body: Vec<u8>,
    count: usize,
}

impl Listpack {
    /// Appends the backlen of the element that begins at offset `start`.
    fn end_element(&mut self, start: usize) {
        let length = self.body.len() - start;
        let width = backlen_bytes(length);
        for place in (0..width).rev() {
            let more = if place + 1 == width { 0 } else { 128 };
            self.body.push((length >> (7 * place) & 127) as u8 | more);
        }
        self.count += 1;
    }

    pub(super) fn number(&mut self, number: i64) {
        let start = self.body.len();
        match u8::try_from(number) {
            Ok(small @ 0..=127) => self.body.push(small),
            _ => {
                self.body.push(0xf4);
                self.body.extend_from_slice(&number.to_le_bytes());
            }
        }
        self.end_element(start);
    }

    pub(super) fn text(&mut self, text: &[u8]) {
        let start = self.body.len();
        match text.len() {
            short @ 0..64 => self.body.push(0x80 | short as u8),
            long => {
                self.body.push(0xf0);
                self.body.extend_from_slice(&(long as u32).to_le_bytes());
            }
        }
        self.body.extend_from_slice(text);
        self.end_element(start);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        // With the header of six bytes, and `END`.
        let total = self.body.len() + 7;
        // `u16::MAX` means that the count is unknown.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        let head = [&(total as u32).to_le_bytes()[..], &count.to_le_bytes()].concat();
        [&head[..], &self.body, &[END]].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_survive_a_listpack() {
        let mut packed = Listpack::default();
        let texts: Vec<Vec<u8>> =
            [0, 1, 63, 64, 120, 130, 20_000, 70_000].map(|length| vec![b'x'; length]).into();
        texts.iter().for_each(|text| packed.text(text));
        [0, 127, 128, -1, i64::MIN].into_iter().for_each(|number| packed.number(number));
        let found = listpack(&mut Reader::new(&packed.finish(), usize::MAX)).unwrap();
        assert!(found.iter().zip(&texts).all(|(found, text)| found == text));
        assert_eq!(found[8..], ["0", "127", "128", "-1", "-9223372036854775808"]);
    }

    #[test]
    fn both_forms_of_an_ambiguous_element_are_read() {
        let text = vec![b'x'; 16_378];
        assert!(is_ambiguous(&text) && !is_ambiguous(&text[1..]) && !is_ambiguous(&text[..122]));
        for length in [&[0x7f, 0xff][..], &[0, 0xff, 0xff]] {
            let head = [0, 0, 0, 0, 0, 0, 0xf0, 0xfa, 0x3f, 0, 0];
            let packed = [&head[..], &text, length, b"\x81y\x02\xff"].concat();
            let found = listpack(&mut Reader::new(&packed, usize::MAX)).unwrap();
            assert_eq!(found, [&text[..], b"y"]);
        }
    }

    #[test]
    fn damaged_texts_are_refused() {
        assert_eq!(decompress(&[2, b'a', b'b', b'c', 32, 2], 6), Some(b"abcabc".to_vec()));
        assert_eq!(decompress(&[2, b'a', b'b', b'c', 32, 3], 6), None, "before the beginning");
        assert_eq!(decompress(&[2, b'a', b'b', b'c', 32, 2], 7), None);
        assert_eq!(decompress(&[1, b'a', b'b', 96, 1], 7), Some(b"abababa".to_vec()));
    }

    #[test]
    fn a_text_gets_no_more_memory_than_it_declares() {
        let longer = [&[0, b'a'][..], &[0xe0, 0xff, 0].repeat(40)].concat();
        assert_eq!(larder_core::fuzz::within(10_000, || decompress(&longer, 10_000)), None);
    }
}
