//! The hash slots of Redis Cluster, and the partitions of a spread keyspace.

/// How many slots there are.
pub const SLOTS: u16 = 16_384;
/// A partition has so many consecutive slots.
pub const SLOTS_OF_PARTITION: u16 = 64;

/// The slot of a key. If the key has a hash tag, only that counts, so that several keys can share a
/// slot.
pub fn slot(key: &[u8]) -> u16 {
    crc16(hash_tag(key).unwrap_or(key)) % SLOTS
}

/// The slot of all keys with this prefix; `None` unless it has a whole hash tag.
pub fn slot_of_prefix(prefix: &[u8]) -> Option<u16> {
    hash_tag(prefix).map(|tag| crc16(tag) % SLOTS)
}

/// The partition with this slot.
pub fn partition_of_slot(slot: u16) -> u8 {
    (slot / SLOTS_OF_PARTITION) as u8
}

/// The partition of a key.
pub fn partition(key: &[u8]) -> u8 {
    partition_of_slot(slot(key))
}

/// What is between the first `{` and the next `}`, unless that is empty.
fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
    let close = rest.iter().position(|byte| *byte == b'}')?;
    Some(&rest[..close]).filter(|tag| !tag.is_empty())
}

/// The checksum CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    const POLYNOMIAL: u16 = 0x1021;
    static OF_BYTE: [u16; 256] = {
        let (mut table, mut bit) = ([0; 256], 0);
        while bit < 8 * 256 {
            let sum = if bit % 8 == 0 { (bit as u16 / 8) << 8 } else { table[bit / 8] };
            table[bit / 8] = (sum << 1) ^ if sum & 0x8000 == 0 { 0 } else { POLYNOMIAL };
            bit += 1;
        }
        table
    };
    bytes.iter().fold(0, |sum, byte| (sum << 8) ^ OF_BYTE[usize::from((sum >> 8) as u8 ^ byte)])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slots are those of `redis-cli cluster keyslot`.
    #[test]
    fn keys_have_the_slots_of_redis() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        for (key, expected) in [
            ("", 0),
            ("foo", 12_182),
            ("somekey", 11_058),
            ("foo{hash_tag}", 2515),
            ("bar{hash_tag}", 2515),
            ("{}a", 10_875),
            ("a{{b}c}", 6215),
        ] {
            assert_eq!(slot(key.as_bytes()), expected, "{key}");
        }
    }
}
