//! Counts the parts of a message without decoding it.

use std::{collections::HashMap, sync::LazyLock};

use prost::{
    Message, Name,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use prost_types::{FileDescriptorSet, field_descriptor_proto::Label};

use super::v1::DESCRIPTORS;

const LINK_DESCRIPTORS: &[u8] =
    include_bytes!("../../../../proto/generated/larder.link.v1.descriptors.bin");

/// The fields of a message that hold parts, by number. The value is the type of the part: empty if
/// it is not a message.
type Fields = HashMap<u32, String>;

/// All messages that the client port takes, by type.
static MESSAGES: LazyLock<HashMap<String, Fields>> = LazyLock::new(|| {
    let decode = |bytes| FileDescriptorSet::decode(bytes).expect("the build wrote the descriptors");
    let files = [DESCRIPTORS, LINK_DESCRIPTORS].into_iter().flat_map(|bytes| decode(bytes).file);
    let messages = files.flat_map(|file| {
        let package = file.package().to_owned();
        file.message_type.into_iter().map(move |message| {
            let parts = message
                .field
                .iter()
                .filter(|field| field.type_name.is_some() || field.label() == Label::Repeated);
            let fields = parts.map(|field| {
                (
                    field.number().unsigned_abs(),
                    field.type_name().trim_start_matches('.').to_owned(),
                )
            });
            (format!("{package}.{}", message.name()), fields.collect())
        })
    });
    messages.collect()
});

/// Whether a message has more than `most` parts.
///
/// A part is a nested message, or an element of a list. An empty one takes two bytes in a request,
/// and up to some 200 bytes in memory: without a limit, a request of 4 MiB could take 500 MiB.
pub fn has_more_parts<M: Name>(message: &[u8], most: usize) -> bool {
    // Only a long message can have that many.
    message.len() > 2 * most && count(message, &M::full_name(), most) > most
}

/// Counts the parts of a message: all, or some number above `most`. An unreadable message counts up
/// to its error, because decoding it ends there too.
fn count(mut message: &[u8], kind: &str, most: usize) -> usize {
    let Some(fields) = MESSAGES.get(kind) else { return 0 };
    let mut found = 0;
    while found <= most
        && let Ok((number, wire)) = decode_key(&mut message)
    {
        let part = fields.get(&number).filter(|_| wire == WireType::LengthDelimited);
        let Some(part) = part else {
            if skip_field(wire, number, &mut message, DecodeContext::default()).is_err() {
                break;
            }
            continue;
        };
        let length =
            decode_varint(&mut message).ok().and_then(|length| usize::try_from(length).ok());
        let Some((inner, rest)) = length.and_then(|length| message.split_at_checked(length)) else {
            break;
        };
        found += 1 + count(inner, part, most - found);
        message = rest;
    }
    found
}
