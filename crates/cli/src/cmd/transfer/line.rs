//! A line of `load` and `dump`: a key, its value or hash, and its TTL as JSON, with base64 for data
//! that is not UTF-8.

use std::{io, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer as _, de, ser::SerializeMap as _};
use serde_json::Number;

use super::bulk_key::longest;
use crate::{
    client::{AnyValue, Element, ElementsType},
    cmd::{
        flags::ttl_ms,
        output::{collection_name, elements_json, fields_json, serialize_bytes},
    },
    state::{
        EntryId, LARGEST_ELEMENT_BYTES, LARGEST_VALUE_BYTES, MAX_KEY_BYTES, StreamMetadata,
        compare_marks,
    },
};

/// A parsed line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) key: Bytes,
    pub(crate) value: AnyValue,
    /// `None` means that the key does not expire.
    pub(crate) ttl: Option<Duration>,
}

/// The JSON object of a line, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    hash: Option<Vec<HashField>>,
    set: Option<Vec<ElementFields>>,
    sorted_set: Option<Vec<ElementFields>>,
    list: Option<Vec<ElementFields>>,
    stream: Option<Vec<EntryFields>>,
    #[serde(default, deserialize_with = "whole")]
    ttl_ms: Option<u64>,
}

/// Reads a whole number, also as 5000.0: many programs write all numbers of a column like that.
fn whole<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let Some(number) = Option::<Number>::deserialize(deserializer)? else { return Ok(None) };
    let of_float = |float: f64| (float >= 0.0 && float.fract() == 0.0).then_some(float as u64);
    let whole = number.as_u64().or_else(|| number.as_f64().and_then(of_float));
    let wrong = || de::Error::custom(format!("invalid value: {number}, expected a whole number"));
    whole.ok_or_else(wrong).map(Some)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HashField {
    name: Option<String>,
    name_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default, deserialize_with = "whole")]
    ttl_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EntryFields {
    id: String,
    fields: Vec<HashField>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ElementFields {
    value: Option<String>,
    value_base64: Option<String>,
    score: Option<String>,
}

/// Parses a line.
///
/// # Errors
/// What is wrong with the line.
pub(crate) fn parse(line: &[u8]) -> Result<Line, String> {
    let fields = serde_json::from_slice(line).or_else(|error| match quote_scores(line) {
        Some(quoted) => serde_json::from_str(&quoted),
        None => Err(error),
    });
    let fields: Fields = fields.map_err(|error| {
        // The line is one of many, so serde's "line 1" would mislead.
        let text = error.to_string();
        let text = match line.trim_ascii_start().first() {
            Some(b'[') => "an array is not allowed here",
            _ => text.split(" at line ").next().unwrap_or(&text),
        };
        format!("{text} (column {}); {}", error.column(), advice(line, error.is_eof()))
    })?;
    let key = bytes("key", fields.key, fields.key_base64)?;
    let present = [
        ("value", fields.value.is_some() || fields.value_base64.is_some()),
        ("hash", fields.hash.is_some()),
        ("set", fields.set.is_some()),
        ("sorted_set", fields.sorted_set.is_some()),
        ("list", fields.list.is_some()),
        ("stream", fields.stream.is_some()),
    ];
    let mut present = present.iter().filter(|(_, is_present)| *is_present);
    if let (Some((one, _)), Some((other, _))) = (present.next(), present.next()) {
        return Err(format!("both {one} and {other} are present; give one of them"));
    }
    let value = if let Some(hash) = fields.hash {
        self::hash(hash)?
    } else if let Some(members) = fields.set {
        elements(ElementsType::Set, members)?
    } else if let Some(members) = fields.sorted_set {
        elements(ElementsType::SortedSet, members)?
    } else if let Some(list) = fields.list {
        elements(ElementsType::List, list)?
    } else if let Some(entries) = fields.stream {
        AnyValue::Elements(ElementsType::Stream, stream(entries)?)
    } else {
        AnyValue::String(bytes("value", fields.value, fields.value_base64)?)
    };
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(format!("the key has {} bytes; keys have 1 to {MAX_KEY_BYTES}", key.len()));
    }
    check(&value)?;
    if fields.ttl_ms == Some(0) {
        return Err(
            "ttl_ms is 0; give 1 or more, or leave it out for a key that does not expire".into()
        );
    }
    Ok(Line { key, value, ttl: fields.ttl_ms.map(Duration::from_millis) })
}

/// Whether the beginning of a line, which ends with the `[` of its collection, has the key.
pub(super) fn has_key(beginning: &[u8]) -> bool {
    let fields = serde_json::from_slice::<Fields>(&[beginning, b"]}"].concat());
    fields.is_ok_and(|fields| fields.key.or(fields.key_base64).is_some())
}

/// Checks that a part of a stream may follow the elements `before` it.
pub(super) fn check_order(before: &AnyValue, part: &AnyValue) -> Result<(), String> {
    let (AnyValue::Elements(ElementsType::Stream, before), AnyValue::Elements(_, part)) =
        (before, part)
    else {
        return Ok(());
    };
    let (Some(last), Some(next)) = (before.last(), part.first()) else { return Ok(()) };
    let id = EntryId::of(&next.value);
    let are_marks = id == EntryId::default() && EntryId::of(&last.value) == id;
    match id > EntryId::of(&last.value)
        || are_marks && compare_marks(&next.value, &last.value).is_gt()
    {
        true => Ok(()),
        false => Err(format!("the ID \"{id}\" is not above the last")),
    }
}

/// Checks the limits that every cluster has for a value.
fn check(value: &AnyValue) -> Result<(), String> {
    let (what, is_empty) = match value {
        AnyValue::String(value) if value.len() > LARGEST_VALUE_BYTES => {
            let bytes = value.len();
            return Err(format!(
                "the value has {bytes} bytes; values have at most {LARGEST_VALUE_BYTES}"
            ));
        }
        AnyValue::String(_) => return Ok(()),
        AnyValue::Hash(hash) => ("field", hash.is_empty()),
        AnyValue::Elements(_, all) => ("element", all.is_empty()),
    };
    match longest(value).element {
        _ if is_empty => Err(format!("the key has no {what}; give it one, or leave it out")),
        ..=LARGEST_ELEMENT_BYTES => Ok(()),
        bytes => Err(format!("one {what} has {bytes} bytes; the limit is {LARGEST_VALUE_BYTES}")),
    }
}

/// Turns `"score":12.5` into `"score":"12.5"`. The JSON parser may round the last digit of a number
/// wrongly, so scores are parsed from their text. `None` if the line is not UTF-8.
fn quote_scores(line: &[u8]) -> Option<String> {
    const NAME: &str = "\"score\"";
    // Within a string, the name's last quote would be escaped.
    let mut parts = str::from_utf8(line).ok()?.split(NAME);
    let mut quoted = parts.next()?.to_owned();
    for part in parts {
        let value = part.trim_start().strip_prefix(':').unwrap_or_default().trim_start();
        let rest = value.trim_start_matches(|c: char| c.is_ascii_digit() || "+-.eE".contains(c));
        match &value[..value.len() - rest.len()] {
            "" => quoted.extend([NAME, part]),
            number => quoted.extend([NAME, ":\"", number, "\"", rest]),
        }
    }
    Some(quoted)
}

/// What to do about a line that is not a valid object.
fn advice(line: &[u8], ends_early: bool) -> &'static str {
    match line.trim_ascii_start().first() {
        _ if std::str::from_utf8(line).is_err() => {
            "save the text as UTF-8, and give other data as key_base64 or value_base64"
        }
        Some(b'{') if line.trim_ascii_end().contains(&b'\r') => {
            "end each line with LF or CRLF, not with CR alone"
        }
        Some(b'[') => "write one object on each line; jq -c '.[]' FILE does that",
        Some(b'{') if ends_early => "write each object on one line; jq -c . FILE does that",
        _ => "write {\"key\":\"k\",\"value\":\"v\"}",
    }
}

fn field(field: HashField) -> Result<(Bytes, Bytes), String> {
    let name = bytes("name", field.name, field.name_base64)?;
    Ok((name, bytes("value", field.value, field.value_base64)?))
}

/// Converts a hash. If any field has a TTL, the fields become elements, whose scores are the TTLs
/// in milliseconds (0 for none).
fn hash(fields: Vec<HashField>) -> Result<AnyValue, String> {
    if fields.iter().all(|field| field.ttl_ms.is_none()) {
        let fields = fields.into_iter().map(field).collect::<Result<_, _>>()?;
        return Ok(AnyValue::Hash(fields));
    }
    let expiring = |one: HashField| {
        let ttl_ms = one.ttl_ms;
        if ttl_ms == Some(0) {
            return Err("the ttl_ms of a field is 0; give 1 or more, or leave it out".into());
        }
        let (name, value) = field(one)?;
        Ok(Element { score: ttl_ms.unwrap_or(0) as f64, ..Element::field(name, value) })
    };
    let fields = fields.into_iter().map(expiring).collect::<Result<_, String>>()?;
    Ok(AnyValue::Elements(ElementsType::Hash, fields))
}

/// Converts the entries of a stream, whose IDs must rise. Before them come its *marks*: the stream
/// metadata, as sorted entries with the ID 0-0.
fn stream(entries: Vec<EntryFields>) -> Result<Vec<Element>, String> {
    let (mut last, mut mark) = (EntryId::default(), Bytes::new());
    let entry = |EntryFields { id, fields }| {
        let wrong = || format!("the ID {id:?} is not like 1526919030474-0, or not above the last");
        let this: EntryId = id.parse().map_err(|_| wrong())?;
        let fields = fields.into_iter().map(field).collect::<Result<Vec<_>, _>>()?;
        let entry = this.entry(fields.iter().map(|(name, value)| (&name[..], &value[..])));
        if this > last {
            last = this;
        } else if this == EntryId::default() && last == this {
            if StreamMetadata::of(&entry).is_none() || compare_marks(&entry, &mark).is_le() {
                return Err("an entry with the ID 0-0 is not as `larder dump` wrote it".into());
            }
            mark = entry.clone();
        } else {
            return Err(wrong());
        }
        Ok(Element::new(entry))
    };
    entries.into_iter().map(entry).collect()
}

fn elements(kind: ElementsType, elements: Vec<ElementFields>) -> Result<AnyValue, String> {
    let element = |one: ElementFields| {
        let value = bytes("value", one.value, one.value_base64)?;
        let score = match one.score {
            None if kind == ElementsType::SortedSet => Err("a member has no score".into()),
            None => Ok(0.0),
            Some(_) if kind != ElementsType::SortedSet => {
                Err("only members of a sorted_set have a score".into())
            }
            Some(text) => match text.parse::<f64>() {
                Ok(score) if !score.is_nan() => Ok(score),
                _ => Err(format!("the score {text:?} is no number")),
            },
        };
        Ok(Element::scored(value, score?))
    };
    Ok(AnyValue::Elements(kind, elements.into_iter().map(element).collect::<Result<_, String>>()?))
}

/// The data of the field `name` or `name_base64`. Exactly one of them must be present.
fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => match STANDARD.decode(&base64) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(format!("{name}_base64 is not base64 ({error})")),
        },
        (Some(_), Some(_)) => {
            Err(format!("both {name} and {name}_base64 are present; give one of them"))
        }
        (None, None) => Err(format!("neither {name} nor {name}_base64 is present")),
    }
}

/// Writes a line, without the newline. The names of its object are in alphabetical order.
pub(crate) fn write(
    out: impl io::Write,
    key: &[u8],
    value: Option<&AnyValue>,
    ttl: Option<Duration>,
) -> serde_json::Result<()> {
    let mut serializer = serde_json::Serializer::new(out);
    let mut object = serializer.serialize_map(None)?;
    match value {
        Some(AnyValue::Hash(hash)) => object.serialize_entry("hash", &fields_json(hash))?,
        Some(AnyValue::Elements(kind @ ElementsType::Hash, all)) => {
            object.serialize_entry("hash", &elements_json(*kind, all))?;
        }
        _ => {}
    }
    serialize_bytes(&mut object, "key", key)?;
    if let Some(AnyValue::Elements(kind, all)) = value
        && *kind != ElementsType::Hash
    {
        object.serialize_entry(collection_name(*kind), &elements_json(*kind, all))?;
    }
    if let Some(ttl) = ttl {
        // A key that is about to expire still exists.
        object.serialize_entry("ttl_ms", &ttl_ms(ttl).max(1))?;
    }
    if let Some(AnyValue::String(value)) = value {
        serialize_bytes(&mut object, "value", value)?;
    }
    object.end()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Pending;

    fn format(key: &[u8], value: Option<&AnyValue>, ttl: Option<Duration>) -> String {
        let mut line = Vec::new();
        write(&mut line, key, value, ttl).unwrap();
        String::from_utf8(line).unwrap()
    }

    #[test]
    fn written_lines_are_read_back() {
        for (key, value) in [
            (&b"k"[..], &b""[..]),
            (b"\"quoted\"\n", "\u{0}tab\t snow \u{2603}".as_bytes()),
            (b"\xff\x00", b"\x80\x81"),
        ] {
            for ttl in [None, Some(Duration::from_millis(7))] {
                let value = AnyValue::String(Bytes::copy_from_slice(value));
                let line = format(key, Some(&value), ttl);
                assert!(!line.contains('\n'));
                let read = parse(line.as_bytes()).unwrap();
                assert_eq!((&read.key[..], read.value, read.ttl), (key, value, ttl));
            }
        }
        let hash = vec![("a".into(), "1".into()), (Bytes::from_static(b"\xff"), Bytes::new())];
        let hash = AnyValue::Hash(hash);
        let line = format(b"k", Some(&hash), None);
        assert_eq!(
            line,
            r#"{"hash":[{"name":"a","value":"1"},{"name_base64":"/w==","value":""}],"key":"k"}"#
        );
        assert_eq!(parse(line.as_bytes()).unwrap().value, hash);
        let members = vec![Element::scored("a", f64::INFINITY), Element::scored(&b"\xff"[..], 0.1)];
        let members = AnyValue::Elements(ElementsType::SortedSet, members);
        let line = format(b"k", Some(&members), None);
        assert_eq!(
            line,
            r#"{"key":"k","sorted_set":[{"score":"inf","value":"a"},{"score":"0.1","value_base64":"/w=="}]}"#
        );
        assert_eq!(parse(line.as_bytes()).unwrap().value, members);
        let id = EntryId { ms: 5, number: 1 };
        let entries = vec![Element::new(id.entry([(&b"a"[..], &b"\xff"[..])]))];
        let stream = AnyValue::Elements(ElementsType::Stream, entries);
        let line = format(b"k", Some(&stream), None);
        assert_eq!(
            line,
            r#"{"key":"k","stream":[{"fields":[{"name":"a","value_base64":"/w=="}],"id":"5-1"}]}"#
        );
        assert_eq!(parse(line.as_bytes()).unwrap().value, stream);
        let entry = Pending { id, consumer: b"c", delivered_ms: 7, deliveries: 1 };
        let marks = [
            StreamMetadata::Last(id),
            StreamMetadata::Group { group: b"g", last: id },
            StreamMetadata::Consumer { group: b"g", name: b"c", seen_ms: 7 },
            StreamMetadata::Pending { group: b"g", entry },
        ];
        let marks = marks.map(|mark| Element::new(mark.element())).to_vec();
        let stream = AnyValue::Elements(ElementsType::Stream, marks);
        let line = format(b"k", Some(&stream), None);
        assert!(line.contains(r#"[{"name":"last","value":"5-1"}],"id":"0-0"}"#), "{line}");
        assert_eq!(parse(line.as_bytes()).unwrap().value, stream);
        assert_eq!(format(b"k", None, None), r#"{"key":"k"}"#);
        assert_eq!(format(b"k", None, Some(Duration::ZERO)), r#"{"key":"k","ttl_ms":1}"#);
    }

    #[test]
    fn spreadsheets_write_whole_numbers_with_a_point() {
        let ttl = |ms| parse(format!(r#"{{"key":"a","value":"b","ttl_ms":{ms}}}"#).as_bytes());
        assert_eq!(ttl("3600000.0").unwrap().ttl, Some(Duration::from_secs(3600)));
        assert_eq!(ttl("null").unwrap().ttl, None);
    }

    #[test]
    fn errors_say_what_is_wrong_with_a_line() {
        for (line, part) in [
            (r#"{"key":"a"}"#, "neither value nor value_base64"),
            (r#"{"value":"a"}"#, "neither key nor key_base64"),
            (r#"{"key":"a","key_base64":"YQ==","value":""}"#, "give one of them"),
            (r#"{"key":"a","value_base64":"?"}"#, "value_base64 is not base64"),
            (r#"{"key":"","value":""}"#, "keys have 1 to 4096"),
            (r#"{"key":"a","stream":[{"id":"0-0","fields":[]}]}"#, "not as `larder dump`"),
            (r#"{"key":"a","value":"b","ttl":3}"#, "unknown field `ttl`"),
            (r#"{"key":"a","value":1}"#, "expected a string"),
            (r#"{"key":"a","value":"","hash":[]}"#, "both value and hash"),
            (r#"{"key":"a","hash":[{"value":"b"}]}"#, "neither name nor name_base64"),
            (r#"{"key":"a","list":[],"set":[]}"#, "both set and list"),
            (r#"{"key":"a","list":[]}"#, "the key has no element"),
            (r#"{"key":"a","hash":[]}"#, "the key has no field"),
            (r#"{"key":"a","list":[{"value":"b","score":"1"}]}"#, "only members"),
            (r#"{"key":"a","sorted_set":[{"value":"b"}]}"#, "no score"),
            (r#"{"key":"a","sorted_set":[{"value":"b","score":"x"}]}"#, "\"x\" is no number"),
            (r#"{"key":"a","stream":[{"id":"5","fields":[]}]}"#, "the ID \"5\" is not like"),
            (r#"{"key":"a","value":"b","ttl_ms":0}"#, "give 1 or more"),
            (r#"{"key":"a","value":"b","ttl_ms":-1}"#, "invalid value"),
            (r#"{"key":"a","value":"b","ttl_ms":1.5}"#, "invalid value"),
            (r#"{"key":"a","value":"b""#, "column"),
            ("{\"key\":\"a\",\"value\":\"b\"}\r{}\r", "not with CR alone"),
            ("key=value", "column 1"),
            (r#"[{"key":"a","value":"b"}]"#, "jq -c '.[]' FILE"),
            ("[", "jq -c '.[]' FILE"),
            ("  {", "jq -c . FILE"),
        ] {
            let error = parse(line.as_bytes()).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
            assert!(!error.contains("line 1"), "{line}: {error}");
        }
        let latin = parse(b"{\"key\":\"caf\xe9\",\"value\":\"\"}").unwrap_err();
        assert!(latin.contains("save the text as UTF-8"), "{latin}");
        let long = format(&[b'k'; 4097], Some(&AnyValue::String(Bytes::new())), None);
        assert!(parse(long.as_bytes()).unwrap_err().contains("4097 bytes"));
    }
}
