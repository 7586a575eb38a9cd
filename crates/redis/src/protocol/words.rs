//! The arguments of a command, packed into one buffer. Each takes a few bytes besides its own.

use bytes::Bytes;

use crate::state::Fields;

/// Packs arguments, as the fields of a hash without names.
pub(crate) fn pack_words(words: &[Bytes]) -> Bytes {
    Fields::pack_exactly(words.iter().map(|word| (&b""[..], &word[..])))
}

/// The arguments again, without copies.
pub(crate) fn unpack_words(packed: &Bytes) -> Vec<Bytes> {
    Fields::new(packed).map(|field| packed.slice_ref(field.value)).collect()
}
