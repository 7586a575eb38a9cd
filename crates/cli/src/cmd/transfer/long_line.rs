//! Writes and reads the line of a large collection in parts, so that neither `dump` nor `load`
//! holds all of it. The line has the format of [`mod@line`], with its key before its collection.

use std::{
    io::{self, Write},
    mem,
};

use super::{
    bulk_key::fields_as_elements,
    line::{self, Line},
    scan_parts::KeyPart,
};
use crate::{
    client::AnyValue,
    cmd::output::{collection_name, elements_json},
};

/// `load` reads a line in pieces of this size, and a part of a collection is about as long.
pub(super) const PIECE_BYTES: usize = 1024 * 1024;

/// Writes a part of a key that has several. `is_first` says that it begins the line.
pub(super) fn write(out: &mut impl Write, part: &KeyPart, is_first: bool) -> io::Result<()> {
    let KeyPart { entry, continues } = part;
    let AnyValue::Elements(kind, elements) = &entry.value else { return Ok(()) };
    if is_first {
        let mut head = Vec::new();
        line::write(&mut head, &entry.key, None, entry.ttl)?;
        out.write_all(head.strip_suffix(b"}").unwrap_or(&head))?;
        write!(out, ",\"{}\":[", collection_name(*kind))?;
    }
    for (index, element) in elements_json(*kind, elements).iter().enumerate() {
        if !is_first || index > 0 {
            out.write_all(b",")?;
        }
        serde_json::to_writer(&mut *out, element)?;
    }
    if *continues { Ok(()) } else { out.write_all(b"]}\n") }
}

/// Cuts a line between the elements of its collection. Each part is parsed as a line of its own,
/// which begins like the whole line.
#[derive(Default)]
pub(super) struct Splitter {
    /// The beginning of the line up to its collection, and then the text after the last cut.
    text: Vec<u8>,
    /// How much of `text` has been examined.
    examined: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// Where the elements begin, if the key came before them.
    elements_at: Option<usize>,
    /// The last comma between two elements.
    comma: Option<usize>,
    /// The last element of the previous part, once the line was cut.
    previous: Option<AnyValue>,
}

impl Splitter {
    /// Adds the next piece of the line.
    pub(super) fn push(&mut self, piece: &[u8]) {
        self.text.extend_from_slice(piece);
    }

    /// The length of the text that has not been parsed.
    pub(super) fn pending_bytes(&self) -> usize {
        self.text.len()
    }

    /// Parses the elements so far, if at least one more follows them.
    ///
    /// # Errors
    /// What is wrong with the line.
    pub(super) fn next_part(&mut self) -> Result<Option<Line>, String> {
        self.examine();
        let (Some(begin), Some(comma)) = (self.elements_at, self.comma.take()) else {
            return Ok(None);
        };
        let rest = self.text.split_off(comma + 1);
        self.text.truncate(comma);
        self.text.extend_from_slice(b"]}");
        let mut part = line::parse(&self.text)?;
        self.text.truncate(begin);
        self.text.extend(rest);
        self.examined = self.text.len();
        self.follow(&mut part)?;
        Ok(Some(part))
    }

    /// Parses the rest of a line that has ended, and prepares for the next line. `None` if the line
    /// is blank.
    ///
    /// # Errors
    /// What is wrong with the line.
    pub(super) fn finish(&mut self) -> Result<Option<Line>, String> {
        let mut line = mem::take(self);
        if line.text.trim_ascii().is_empty() {
            return Ok(None);
        }
        let mut part = line::parse(&line.text)?;
        if line.previous.is_some() {
            line.follow(&mut part)?;
        }
        Ok(Some(part))
    }

    /// Checks that a part may follow the previous one. All parts of a hash become elements.
    fn follow(&mut self, part: &mut Line) -> Result<(), String> {
        part.value = fields_as_elements(mem::replace(&mut part.value, AnyValue::Hash(Vec::new())));
        let AnyValue::Elements(kind, elements) = &part.value else { return Ok(()) };
        let last = AnyValue::Elements(*kind, elements.last().cloned().into_iter().collect());
        self.previous.replace(last).map_or(Ok(()), |before| line::check_order(&before, &part.value))
    }

    /// Follows the nesting of the new text. The parser finds whatever is wrong with it.
    fn examine(&mut self) {
        for (at, byte) in self.text.iter().enumerate().skip(self.examined) {
            if self.is_in_string {
                self.is_in_string = self.is_escaped || *byte != b'"';
                self.is_escaped = !self.is_escaped && *byte == b'\\';
                continue;
            }
            match byte {
                b'"' => self.is_in_string = true,
                b'[' | b'{' => {
                    self.depth += 1;
                    if (self.depth, *byte) == (2, b'[') && self.previous.is_none() {
                        self.elements_at = line::has_key(&self.text[..=at]).then_some(at + 1);
                        self.comma = None;
                    }
                }
                b']' | b'}' => self.depth = self.depth.saturating_sub(1),
                b',' if self.depth == 2 => self.comma = Some(at),
                _ => {}
            }
        }
        self.examined = self.text.len();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::{AnyEntry, Element, ElementsType};

    /// Reads a line in pieces of this length. Returns the number of parts, and their sum.
    fn read(text: &[u8], length: usize) -> Result<(usize, Line), String> {
        let (mut splitter, mut parts) = (Splitter::default(), Vec::new());
        for piece in text.chunks(length) {
            splitter.push(piece);
            parts.extend(splitter.next_part()?);
        }
        let mut whole = splitter.finish()?.unwrap();
        for part in parts.iter().rev() {
            let (AnyValue::Elements(_, all), AnyValue::Elements(_, before)) =
                (&mut whole.value, &part.value)
            else {
                panic!("{part:?} is no collection")
            };
            all.splice(..0, before.clone());
        }
        Ok((parts.len() + 1, whole))
    }

    #[test]
    fn a_line_is_the_same_wherever_it_is_cut() {
        let values = ["a,b", "\"],\\", "\\\\\"{", "\u{feff}é", ""];
        let elements = values.map(|value| Element::scored(value, 0.5)).to_vec();
        let (key, ttl) = (bytes::Bytes::from("[k,"), Some(Duration::from_millis(7)));
        let mut text = Vec::new();
        for (index, some) in elements.chunks(2).enumerate() {
            let value = AnyValue::Elements(ElementsType::SortedSet, some.to_vec());
            let entry = AnyEntry { key: key.clone(), value, version: 1, ttl, revision: 1 };
            write(&mut text, &KeyPart { entry, continues: index < 2 }, index == 0).unwrap();
        }
        let whole = Line { key, value: AnyValue::Elements(ElementsType::SortedSet, elements), ttl };
        assert_eq!(line::parse(&text).unwrap(), whole);
        assert_eq!(read(&text, 1).unwrap().0, values.len());
        for length in 1..text.len() {
            assert_eq!(read(&text, length).unwrap().1, whole, "pieces of {length}");
        }
    }

    #[test]
    fn a_cut_hides_no_mistake() {
        let entry = |id: &str| format!(r#"{{"id":"{id}","fields":[{{"name":"f","value":"v"}}]}}"#);
        let stream =
            |ids: [&str; 2]| format!(r#"{{"key":"k","stream":[{}]}}"#, ids.map(entry).join(","));
        assert_eq!(read(stream(["1-1", "1-2"]).as_bytes(), 1).unwrap().0, 2);
        assert!(read(stream(["1-2", "1-2"]).as_bytes(), 1).unwrap_err().contains("not above"));
        for wrong in
            [r#"{"key":"k","set":[{"value":"a"},]}"#, r#"{"key":"k","set":[{"value":"a"},"#]
        {
            assert!(read(wrong.as_bytes(), 1).is_err(), "{wrong}");
        }
        let late_key = br#"{"list":[{"value":"a"},{"value":"b"}],"key":"k"}"#;
        assert_eq!(read(late_key, 1).unwrap().0, 1);
    }
}
