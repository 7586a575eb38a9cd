//! The file `clock`: the replicated clock at one moment of this machine's clocks.
//!
//! The replicated clock lives in memory while a node runs. After a restart of all nodes, this file
//! tells how far it went on, even if the machine's date was corrected.
//!
//! # Format 1
//!
//! Integers are big-endian.
//!
//! | bytes | field |
//! |---|---|
//! | 8 | magic `LRDRCLCK` |
//! | 4 | format |
//! | 8 | replicated clock, milliseconds since 1970 |
//! | 8 | wall clock at that moment, milliseconds since 1970 |
//! | 16 | id of the machine's boot, or 0 |
//! | 8 | milliseconds since that boot |
//! | 4 | CRC32C of all bytes above |
//!
//! Nothing else depends on this file. Without it, or if it cannot be read, a node relies on its
//! wall clock.

use std::{path::Path, time::Duration};

use uuid::Uuid;

use super::{
    error::StoreError,
    files::{self, Decoder, Malformed},
    layout,
};
use crate::time::{SinceBoot, UnixMillis};

const MAGIC: [u8; 8] = *b"LRDRCLCK";
const FORMAT: u32 = 1;

/// The replicated clock at one moment of this machine's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockRecord {
    /// The replicated clock.
    pub clock: UnixMillis,
    /// The wall clock.
    pub wall: UnixMillis,
    /// The time since the machine started, if it is known.
    pub since_boot: Option<SinceBoot>,
}

impl ClockRecord {
    /// Reads the record of a data directory. `None` if there is none that can be used.
    pub fn read(dir: &Path) -> Option<Self> {
        let path = layout::clock(dir);
        let decoded = files::read_small(&path, 4096).map(|bytes| bytes.map(|bytes| decode(&bytes)));
        let why = match decoded {
            Ok(None) => return None,
            Ok(Some(Ok(record))) => return Some(record),
            Ok(Some(Err(Malformed))) => "its content is not a record of this release".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(path = %path.display(), why,
            "ignoring the record of the replicated clock; using the host's clock instead");
        None
    }

    /// Replaces the record of a data directory.
    ///
    /// # Errors
    /// I/O errors. The previous record or the new one remains.
    pub fn write(&self, dir: &Path) -> Result<(), StoreError> {
        files::replace(&layout::clock(dir), &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&FORMAT.to_be_bytes());
        out.extend_from_slice(&self.clock.0.to_be_bytes());
        out.extend_from_slice(&self.wall.0.to_be_bytes());
        let boot = self.since_boot.map_or(Uuid::nil(), |since| since.boot);
        let passed = self.since_boot.map_or(0, |since| since.passed.as_millis() as u64);
        out.extend_from_slice(boot.as_bytes());
        out.extend_from_slice(&passed.to_be_bytes());
        let checksum = crc32c::crc32c(&out);
        out.extend_from_slice(&checksum.to_be_bytes());
        out
    }
}

fn decode(bytes: &[u8]) -> Result<ClockRecord, Malformed> {
    let (body, checksum) = bytes.split_last_chunk::<4>().ok_or(Malformed)?;
    let mut decoder = Decoder::new(body);
    let is_known = decoder.array()? == MAGIC && decoder.u32()? == FORMAT;
    if !is_known || u32::from_be_bytes(*checksum) != crc32c::crc32c(body) {
        return Err(Malformed);
    }
    let mut time = || decoder.array().map(|bytes| UnixMillis(i64::from_be_bytes(bytes)));
    let (clock, wall) = (time()?, time()?);
    let boot = Uuid::from_bytes(decoder.array()?);
    let passed = Duration::from_millis(decoder.u64()?);
    decoder.end()?;
    let since_boot = (!boot.is_nil()).then_some(SinceBoot { boot, passed });
    Ok(ClockRecord { clock, wall, since_boot })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const RECORD: ClockRecord = ClockRecord {
        clock: UnixMillis(0x0102),
        wall: UnixMillis(-1),
        since_boot: Some(SinceBoot {
            boot: Uuid::from_u128(0x0304),
            passed: Duration::from_millis(0x0506),
        }),
    };

    #[test]
    fn the_encoding_of_format_1_is_fixed() {
        let bytes = RECORD.encode();
        let hex = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let (body, _) = hex.split_at(hex.len() - 8);
        assert_eq!(
            body,
            "4c524452434c434b".to_owned()
                + "00000001"
                + "0000000000000102"
                + "ffffffffffffffff"
                + "00000000000000000000000000000304"
                + "0000000000000506"
        );
    }

    #[test]
    fn a_record_reads_back_and_a_missing_or_damaged_one_is_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ClockRecord::read(dir.path()), None);
        for record in [RECORD, ClockRecord { since_boot: None, ..RECORD }] {
            record.write(dir.path()).unwrap();
            assert_eq!(ClockRecord::read(dir.path()), Some(record));
        }
        let path = layout::clock(dir.path());
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 8;
            fs::write(&path, damaged).unwrap();
            assert_eq!(ClockRecord::read(dir.path()), None, "byte {at}");
            fs::write(&path, &whole[..at]).unwrap();
            assert_eq!(ClockRecord::read(dir.path()), None, "{at} bytes");
        }
    }
}
