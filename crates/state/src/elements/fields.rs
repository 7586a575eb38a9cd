//! The fields of a hash, packed into one value.
//!
//! Each field is its name and its value, both with their length in front ([`crate::codec`]). Fields
//! keep the order in which they were added. Each change copies the value, which is cheap up to a
//! few kilobytes. A larger hash has [`Elements`](crate::Elements).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    HashEdit, MAX_HASH_FIELDS, MAX_VALUE_BYTES, apply::parse_number, codec::wire::Writer,
    error::Rejection, time::UnixMillis,
};

/// The most bits in the length of a name or a value: enough for the largest write.
const MAX_LENGTH_BITS: usize = 28;
const _: () = assert!(crate::ValueLimit::MOST.write_bytes() < 1 << MAX_LENGTH_BITS);

/// The fields of a hash, in the order in which they were added.
#[derive(Debug, Clone)]
pub struct Fields<'a> {
    rest: &'a [u8],
}

/// A field of a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Field<'a> {
    /// The name.
    pub name: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// Both, as they are stored.
    packed: &'a [u8],
}

impl<'a> Fields<'a> {
    /// The fields in the value of a hash.
    pub fn new(value: &'a [u8]) -> Self {
        Self { rest: value }
    }

    /// Whether the value is a hash: one or more fields, and nothing else.
    pub(crate) fn are_valid(value: &[u8]) -> bool {
        let mut fields = Fields::new(value);
        fields.by_ref().count() > 0 && fields.rest.is_empty()
    }

    /// Whether the value is within the limits of a packed hash, in bytes and in fields. A field has
    /// at least 2 bytes, so a short value needs no count.
    pub(crate) fn are_few(value: &[u8]) -> bool {
        value.len() <= MAX_VALUE_BYTES
            && (value.len() <= 2 * MAX_HASH_FIELDS || Fields::new(value).count() <= MAX_HASH_FIELDS)
    }

    /// The bytes of a packed field.
    pub(crate) fn packed_len(name: &[u8], value: &[u8]) -> usize {
        let varint = |length: usize| (length | 1).ilog2() as usize / 7 + 1;
        varint(name.len()) + name.len() + varint(value.len()) + value.len()
    }

    /// Packs fields with different names.
    pub fn pack<'b>(fields: impl IntoIterator<Item = (&'b [u8], &'b [u8])>) -> Bytes {
        let mut out = Writer::default();
        fields.into_iter().for_each(|(name, value)| put(&mut out, name, value));
        out.finish()
    }

    /// The same with one allocation, for fields that are cheap to visit twice.
    pub fn pack_exactly<'b>(fields: impl Iterator<Item = (&'b [u8], &'b [u8])> + Clone) -> Bytes {
        let bytes = fields.clone().map(|(name, value)| Self::packed_len(name, value)).sum();
        let mut out = Writer::with_capacity(bytes);
        fields.for_each(|(name, value)| put(&mut out, name, value));
        out.finish()
    }
}

impl<'a> Field<'a> {
    /// The field in an element of a large hash, and its deadline if it has one. The deadline
    /// follows the packed field and has 8 bytes in little-endian.
    pub fn of_element(element: &'a [u8]) -> Option<(Self, Option<UnixMillis>)> {
        let mut fields = Fields::new(element);
        let field = fields.next()?;
        match fields.rest {
            [] => Some((field, None)),
            rest => Some((field, Some(UnixMillis(i64::from_le_bytes(rest.try_into().ok()?))))),
        }
    }

    /// The element of a large hash with a field.
    pub fn to_element(name: &[u8], value: &[u8], deadline: Option<UnixMillis>) -> Vec<u8> {
        let deadline = deadline.map(|at| at.0.to_le_bytes());
        let deadline = deadline.as_ref().map_or(&[][..], |at| at);
        let mut out = Writer::with_capacity(Fields::packed_len(name, value) + deadline.len());
        put(&mut out, name, value);
        out.raw(deadline);
        out.finish().into()
    }

    /// The field as a hash has it.
    pub(crate) fn packed(&self) -> &'a [u8] {
        self.packed
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Field<'a>;

    fn next(&mut self) -> Option<Field<'a>> {
        let mut after = self.rest;
        let (name, value) = (take(&mut after)?, take(&mut after)?);
        let packed = &self.rest[..self.rest.len() - after.len()];
        self.rest = after;
        Some(Field { name, value, packed })
    }
}

/// Takes a length, and that many bytes.
fn take<'a>(from: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (mut rest, mut length) = (*from, 0);
    for shift in (0..MAX_LENGTH_BITS).step_by(7) {
        let (byte, after) = rest.split_first()?;
        length |= usize::from(byte & 0x7f) << shift;
        rest = after;
        if byte & 0x80 == 0 {
            let (bytes, after) = rest.split_at_checked(length)?;
            *from = after;
            return Some(bytes);
        }
    }
    None
}

fn put(out: &mut Writer, name: &[u8], value: &[u8]) {
    out.bytes(name);
    out.bytes(value);
}

/// The effect of an edit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Edited {
    /// All fields, perhaps none; `None` if nothing changed.
    pub(crate) fields: Option<Bytes>,
    /// The number of these fields.
    pub(crate) count: usize,
    /// As in [`Outcome::HashEdited`](crate::Outcome::HashEdited).
    pub(crate) result: i64,
}

impl HashEdit {
    /// Applies the edit to a packed hash, which is empty for a missing key. The result may exceed
    /// the limits of a packed hash.
    pub(crate) fn apply(&self, fields: &[u8]) -> Result<Edited, Rejection> {
        Ok(match self {
            Self::Set { fields: new, if_absent } => {
                let exists = || new.iter().any(|(name, _)| find(fields, name).is_some());
                if *if_absent && exists() {
                    return Ok(Edited { fields: None, count: 0, result: 0 });
                }
                match &new[..] {
                    [(name, value)] => set_one(fields, name, value),
                    new => set(fields, new),
                }
            }
            Self::Delete(names) => delete(fields, names),
            Self::Increment { field, delta } => {
                let before = find(fields, field)
                    .map_or(Some(0), parse_number)
                    .ok_or(Rejection::NotANumber)?;
                let sum = before.checked_add(*delta).ok_or(Rejection::OutOfRange)?;
                let text = sum.to_string();
                Edited { result: sum, ..set_one(fields, field, text.as_bytes()) }
            }
            // The fields of a packed hash have no deadlines: see `Change::put_fields`.
            Self::Put(_) => Edited { fields: None, count: 0, result: 0 },
        })
    }
}

/// The value of a field.
pub(crate) fn find<'a>(fields: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    Fields::new(fields).find(|field| field.name == name).map(|field| field.value)
}

/// Sets a field. The result is 1 if it is new.
fn set_one(fields: &[u8], name: &[u8], value: &[u8]) -> Edited {
    let mut is_new = true;
    let (mut out, count) = copy(fields, |one| {
        let is_it = is_new && one == name;
        is_new &= !is_it;
        is_it.then_some(Some(value))
    });
    if is_new {
        put(&mut out, name, value);
    }
    let new = usize::from(is_new);
    Edited { fields: Some(out.finish()), count: count + new, result: new as i64 }
}

/// Sets fields, of which the last one with a name wins. The result is the number of new ones.
fn set(fields: &[u8], new: &[(Bytes, Bytes)]) -> Edited {
    let mut added = BTreeMap::new();
    for (place, (name, value)) in new.iter().enumerate() {
        added.entry(&name[..]).or_insert((place, value)).1 = value;
    }
    let (mut out, count) =
        copy(fields, |name| added.remove(name).map(|(_, value)| Some(&value[..])));
    let mut added: Vec<_> = added.into_iter().collect();
    added.sort_unstable_by_key(|(_, (place, _))| *place);
    added.iter().for_each(|(name, (_, value))| put(&mut out, name, value));
    let result = added.len() as i64;
    Edited { fields: Some(out.finish()), count: count + added.len(), result }
}

fn delete(fields: &[u8], names: &[Bytes]) -> Edited {
    let names: BTreeSet<&[u8]> = names.iter().map(|name| &name[..]).collect();
    let mut deleted = 0;
    let (out, count) = copy(fields, |name| {
        let is_deleted = names.contains(name);
        deleted += i64::from(is_deleted);
        is_deleted.then_some(None)
    });
    Edited { fields: (deleted > 0).then(|| out.finish()), count, result: deleted }
}

/// Copies the fields, and returns them with their new count. `change` gets each name, and returns
/// `None` to keep the field, `Some(None)` to remove it, or `Some(Some(value))` to set it.
fn copy<'a>(
    fields: &[u8],
    mut change: impl FnMut(&[u8]) -> Option<Option<&'a [u8]>>,
) -> (Writer, usize) {
    let mut out = Writer::with_capacity(fields.len() + 64);
    let (mut copied, mut at, mut count) = (0, 0, 0);
    for Field { name, packed, .. } in Fields::new(fields) {
        count += 1;
        if let Some(value) = change(name) {
            out.raw(&fields[copied..at]);
            copied = at + packed.len();
            match value {
                Some(value) => put(&mut out, name, value),
                None => count -= 1,
            }
        }
        at += packed.len();
    }
    out.raw(&fields[copied..]);
    (out, count)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(
            prop_oneof![3 => prop::sample::select(vec![0, 1, 2, 3, 0x80, 0xff]), 1 => any::<u8>()],
            0..30,
        )) {
            let valid = Fields::are_valid(&bytes);
            let bytes_in_fields: usize = Fields::new(&bytes).map(|field| field.packed.len()).sum();
            prop_assert_eq!(valid, !bytes.is_empty() && bytes_in_fields == bytes.len());
        }
    }

    #[test]
    fn a_hash_has_a_limited_size() {
        let half = Bytes::from(vec![b'x'; MAX_VALUE_BYTES / 2]);
        let set = |name: &'static str| HashEdit::Set {
            fields: vec![(name.into(), half.clone())],
            if_absent: false,
        };
        let apply = |edit: HashEdit, fields: &[u8]| edit.apply(fields).unwrap().fields.unwrap();
        let one = apply(set("a"), b"");
        assert!(!Fields::are_few(&apply(set("b"), &one)));
        assert!(Fields::are_few(&apply(set("a"), &one)));

        let fields = |count: usize| HashEdit::Set {
            fields: (0..count).map(|i| (i.to_string().into(), Bytes::new())).collect(),
            if_absent: false,
        };
        assert!(!Fields::are_few(&apply(fields(MAX_HASH_FIELDS + 1), b"")));
        assert!(Fields::are_few(&apply(fields(MAX_HASH_FIELDS), b"")));
    }

    #[test]
    fn the_length_of_a_field_is_known_before_it_is_packed() {
        for length in [0, 1, 127, 128, 16_383, 16_384, MAX_VALUE_BYTES] {
            let (name, value) = (vec![1; length / 300], vec![2; length]);
            let packed = Fields::pack([(&name[..], &value[..])]);
            assert_eq!(Fields::packed_len(&name, &value), packed.len());
        }
    }
}
