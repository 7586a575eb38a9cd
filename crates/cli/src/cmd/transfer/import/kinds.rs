//! The Redis types that `import` can copy: how to read a value of each, convert it, and compare it
//! with the value in Larder.
//!
//! Another type needs a line in [`KINDS`], once [`AnyValue`] has it.

use std::time::Duration;

use bytes::Bytes;

use super::{report::Unfit, source::Reply, streams, transfer::is_same_ttl};
use crate::{
    client::{AnyValue, Element, ElementsType, Hash},
    state::{LARGEST_ELEMENT_BYTES, Score},
};

/// A type of Redis.
pub(super) struct Kind {
    /// The reply to TYPE.
    pub(super) name: &'static str,
    /// The command that returns the whole value, with [`KEY`] in place of the key.
    pub(super) read: &'static [&'static str],
    /// The command that counts the elements of a collection, or the bytes of a string.
    pub(super) length: &'static str,
    /// The type of the collection; `None` for a string.
    pub(super) elements: Option<ElementsType>,
    /// Converts the reply of `read` to a value. The reply is flat: the elements of each array
    /// follow its `Reply::Array`.
    pub(super) pack: fn(Vec<Reply>) -> Result<AnyValue, Unfit>,
}

/// Stands for the key in a command.
pub(super) const KEY: &str = "";

/// The types that can be copied.
static KINDS: [Kind; 6] = [
    Kind {
        name: "string",
        read: &["GET", KEY],
        length: "STRLEN",
        elements: None,
        pack: |reply| Ok(AnyValue::String(texts(reply).next().unwrap_or_default())),
    },
    Kind {
        name: "hash",
        read: &["HGETALL", KEY],
        length: "HLEN",
        elements: Some(ElementsType::Hash),
        pack: hash,
    },
    Kind {
        name: "set",
        read: &["SMEMBERS", KEY],
        length: "SCARD",
        elements: Some(ElementsType::Set),
        pack: |reply| elements(ElementsType::Set, texts(reply).map(Element::new).collect()),
    },
    Kind {
        name: "zset",
        read: &["ZRANGE", KEY, "0", "-1", "WITHSCORES"],
        length: "ZCARD",
        elements: Some(ElementsType::SortedSet),
        pack: sorted_set,
    },
    Kind {
        name: "list",
        read: &["LRANGE", KEY, "0", "-1"],
        length: "LLEN",
        elements: Some(ElementsType::List),
        pack: |reply| elements(ElementsType::List, texts(reply).map(Element::new).collect()),
    },
    Kind {
        name: "stream",
        // No other command returns the groups, too.
        read: &["XINFO", "STREAM", KEY, "FULL", "COUNT", "0"],
        length: "XLEN",
        elements: Some(ElementsType::Stream),
        pack: |reply| elements(ElementsType::Stream, streams::elements(reply)?),
    },
];

impl Kind {
    /// The type with this name, if Larder has it.
    pub(super) fn named(name: &[u8]) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.name.as_bytes() == name)
    }
}

pub(super) fn texts(reply: Vec<Reply>) -> impl Iterator<Item = Bytes> {
    reply.into_iter().filter_map(|part| match part {
        Reply::Text(text) => Some(text),
        _ => None,
    })
}

fn hash(reply: Vec<Reply>) -> Result<AnyValue, Unfit> {
    let mut hash = Hash::with_capacity(reply.len() / 2);
    let mut texts = texts(reply);
    while let (Some(name), Some(value)) = (texts.next(), texts.next()) {
        if name.len() + value.len() > LARGEST_ELEMENT_BYTES {
            return Err(Unfit::Large);
        }
        hash.push((name, value));
    }
    Ok(AnyValue::Hash(hash))
}

fn sorted_set(reply: Vec<Reply>) -> Result<AnyValue, Unfit> {
    let mut members = Vec::with_capacity(reply.len() / 2);
    let mut texts = texts(reply);
    while let (Some(member), Some(score)) = (texts.next(), texts.next()) {
        let score = std::str::from_utf8(&score).ok().and_then(|score| score.parse().ok());
        let Some(score) = score.and_then(Score::new) else { return Err(Unfit::Score) };
        members.push(Element::scored(member, score.value()));
    }
    elements(ElementsType::SortedSet, members)
}

fn elements(kind: ElementsType, elements: Vec<Element>) -> Result<AnyValue, Unfit> {
    if elements.iter().any(|one| one.value.len() > LARGEST_ELEMENT_BYTES) {
        return Err(Unfit::Large);
    }
    Ok(AnyValue::Elements(kind, elements))
}

/// Whether two values are the same. The order of fields and of members has no meaning.
pub(super) fn is_same(one: &AnyValue, other: &AnyValue) -> bool {
    match (one, other) {
        (AnyValue::Hash(one), AnyValue::Hash(other)) => sorted(one) == sorted(other),
        (
            AnyValue::Elements(ElementsType::Hash, one),
            AnyValue::Elements(ElementsType::Hash, other),
        ) => has_same_fields(one, other),
        (
            AnyValue::Elements(ElementsType::Stream, one),
            AnyValue::Elements(ElementsType::Stream, other),
        ) => streams::is_same(one, other),
        (AnyValue::Elements(kind, one), AnyValue::Elements(other_kind, other))
            if *kind != ElementsType::List =>
        {
            kind == other_kind && members(one) == members(other)
        }
        (one, other) => one == other,
    }
}

/// Compares hashes with fields that expire. The score of a field is its TTL in milliseconds.
fn has_same_fields(one: &[Element], other: &[Element]) -> bool {
    let by_name = |all: &[Element]| {
        let mut all = all.to_vec();
        all.sort_unstable_by(|one, next| one.name.cmp(&next.name));
        all
    };
    let ttl = |one: &Element| (one.score > 0.0).then(|| Duration::from_millis(one.score as u64));
    let (one, other) = (by_name(one), by_name(other));
    one.len() == other.len()
        && one.iter().zip(&other).all(|(one, other)| {
            let is_same = one.name == other.name && one.value == other.value;
            is_same && is_same_ttl(ttl(one), ttl(other))
        })
}

fn sorted(hash: &Hash) -> Vec<&(Bytes, Bytes)> {
    let mut fields: Vec<_> = hash.iter().collect();
    fields.sort_unstable();
    fields
}

fn members(elements: &[Element]) -> Vec<&Element> {
    let mut members: Vec<_> = elements.iter().collect();
    members.sort_unstable_by(|one, other| one.value.cmp(&other.value));
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(texts: &[&'static str]) -> Vec<Reply> {
        let texts = texts.iter().map(|text| Reply::Text(Bytes::from(*text)));
        std::iter::once(Reply::Array(texts.len())).chain(texts).collect()
    }

    #[test]
    fn hashes_are_equal_in_any_order() {
        let value = hash(reply(&["a", "1", "b", "2"])).unwrap();
        let stored = |fields: &[(&'static str, &'static str)]| {
            AnyValue::Hash(fields.iter().map(|(a, b)| ((*a).into(), (*b).into())).collect())
        };
        assert!(is_same(&value, &stored(&[("b", "2"), ("a", "1")])));
        assert!(!is_same(&value, &stored(&[("b", "1"), ("a", "2")])));
        assert!(!is_same(&value, &stored(&[("a", "1")])));
        let text = AnyValue::String(Bytes::new());
        let packed_text = (Kind::named(b"string").unwrap().pack)(reply(&[""])).unwrap();
        assert!(!is_same(&value, &text) && is_same(&packed_text, &text));
    }

    #[test]
    fn only_lists_have_an_order() {
        let pack = |name: &str, words: &[&'static str]| {
            (Kind::named(name.as_bytes()).unwrap().pack)(reply(words)).unwrap()
        };
        assert!(is_same(&pack("set", &["a", "b"]), &pack("set", &["b", "a"])));
        assert!(!is_same(&pack("list", &["a", "b"]), &pack("list", &["b", "a"])));
        assert!(!is_same(&pack("list", &["a", "b"]), &pack("set", &["a", "b"])));
        let scores = pack("zset", &["a", "-inf", "b", "1.5"]);
        assert!(is_same(&scores, &pack("zset", &["b", "1.5", "a", "-inf"])));
        assert!(!is_same(&scores, &pack("zset", &["b", "1.5", "a", "0"])));
        assert_eq!(sorted_set(reply(&["a", "many"])), Err(Unfit::Score));
    }

    #[test]
    fn a_hash_has_the_limits_of_larder() {
        let fields = |count: usize, length: usize| {
            let value = Bytes::from(vec![b'x'; length]);
            let texts = (0..count).flat_map(|n| [Bytes::from(n.to_string()), value.clone()]);
            texts.map(Reply::Text).collect()
        };
        assert!(hash(fields(20_000, 100)).is_ok());
        assert_eq!(hash(fields(1, LARGEST_ELEMENT_BYTES)), Err(Unfit::Large));
    }
}
