//! The token that continues a scan with its next page.
//!
//! A token has all that the next page needs, so any node can answer it while the state is still at
//! that revision. [`Frontend::resume_scan`](crate::service::Frontend::resume_scan) decides whether
//! it is. In a spread keyspace each page has read points of its own, and the revision is 2^64 − 1.
//!
//! # Format, version 1
//! | bytes | content |
//! |---|---|
//! | 1 | the version |
//! | 8, 8 | revision, clock |
//! | 4 | the keyspace's number |
//! | 8 | hash of the cluster's id and of the request fields that must stay the same |
//! | rest | the last key returned |
//! | 4 | CRC32C of all of the above |
//!
//! Numbers are little-endian. The checksum detects damage, not forgery. A forged token can name
//! another revision or key, but not another keyspace: each request names the keyspace, and its
//! number must be the token's.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3;

use crate::{
    error::{Error, Result},
    service::{ReadPoint, Scan},
    state::MAX_KEY_BYTES,
    time::UnixMillis,
};

/// The token version that this release writes and reads.
const VERSION: u8 = 1;
/// The size of a token without its key, in bytes.
const FIXED_BYTES: usize = 1 + 8 + 8 + 4 + 8 + 4;

/// The content of a page token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PageToken {
    pub(super) point: ReadPoint,
    /// Identifies the scan: see [`scan_hash`].
    pub(super) scan: u64,
    /// The last key returned.
    pub(super) after: Bytes,
}

impl PageToken {
    /// A token of a spread keyspace, which has no read point.
    pub(super) fn of_spread(keyspace: u32, scan: u64, after: Bytes) -> Self {
        let point = ReadPoint { keyspace, revision: u64::MAX, clock: UnixMillis(0) };
        Self { point, scan, after }
    }

    /// Whether it is such a token.
    pub(super) fn is_of_spread(&self) -> bool {
        self.point.revision == u64::MAX
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(FIXED_BYTES + self.after.len());
        out.put_u8(VERSION);
        out.put_u64_le(self.point.revision);
        out.put_i64_le(self.point.clock.0);
        out.put_u32_le(self.point.keyspace);
        out.put_u64_le(self.scan);
        out.put_slice(&self.after);
        out.put_u32_le(crc32c::crc32c(&out));
        out.freeze()
    }

    /// Reads a token of the scan with the hash `scan`.
    ///
    /// # Errors
    /// `Invalid` if the token is damaged or belongs to another scan.
    pub(super) fn decode(token: &[u8], scan: u64) -> Result<Self> {
        let damaged = || {
            Error::Invalid(
                "the page_token is damaged; send the next_page_token of the previous page unchanged"
                    .into(),
            )
        };
        if !(FIXED_BYTES + 1..=FIXED_BYTES + MAX_KEY_BYTES).contains(&token.len()) {
            return Err(damaged());
        }
        let (mut content, mut checksum) = token.split_at(token.len() - 4);
        if crc32c::crc32c(content) != checksum.get_u32_le() {
            return Err(damaged());
        }
        let version = content.get_u8();
        if version != VERSION {
            return Err(Error::Invalid(format!(
                "the page_token has version {version}, and this release reads version {VERSION}; \
                 start a new scan"
            )));
        }
        let revision = content.get_u64_le();
        let clock = UnixMillis(content.get_i64_le());
        let keyspace = content.get_u32_le();
        let hash = content.get_u64_le();
        if hash != scan {
            return Err(Error::Invalid(
                "the page_token belongs to another scan; send the same request as for the first \
                 page, except for `read`"
                    .into(),
            ));
        }
        let point = ReadPoint { keyspace, revision, clock };
        Ok(Self { point, scan, after: Bytes::copy_from_slice(content) })
    }
}

/// Identifies a scan by the cluster's id and every request field that all pages must share.
pub(super) fn scan_hash(cluster_id: &str, scan: &Scan) -> u64 {
    let mut hash = Xxh3::new();
    let keyspace = scan.keyspace.other().unwrap_or_default();
    let texts = [cluster_id.as_bytes(), keyspace.as_bytes()];
    let bounds = [&scan.prefix[..], &scan.start, &scan.end, &scan.start_after];
    for part in texts.into_iter().chain(bounds) {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.update(&scan.limit.unwrap_or(0).to_le_bytes());
    hash.update(&[u8::from(scan.reverse), u8::from(scan.keys_only)]);
    hash.digest()
}

#[cfg(test)]
mod tests {
    use super::{super::convert::ScanRequest, *};
    use crate::proto::v1 as pb;

    fn token() -> PageToken {
        let point = ReadPoint { keyspace: 3, revision: 5, clock: UnixMillis(-7) };
        PageToken { point, scan: 77, after: Bytes::from_static(b"last") }
    }

    #[test]
    fn tokens_keep_their_format() {
        let encoded = token().encode();
        assert_eq!(PageToken::decode(&encoded, 77), Ok(token()));
        // Byte by byte, because nodes of two releases exchange tokens.
        let expected = [
            &[1, 5, 0, 0, 0, 0, 0, 0, 0][..],
            &[0xf9, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
            &[3, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0],
            b"last",
        ]
        .concat();
        assert_eq!(encoded[..encoded.len() - 4], expected);
        assert_eq!(encoded[encoded.len() - 4..], crc32c::crc32c(&expected).to_le_bytes());
    }

    #[test]
    fn damaged_tokens_are_refused() {
        let encoded = token().encode();
        for bit in 0..encoded.len() * 8 {
            let mut damaged = encoded.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let refused = PageToken::decode(&damaged, 77);
            assert!(
                matches!(refused, Err(Error::Invalid(s)) if s.contains("damaged")),
                "bit {bit}"
            );
        }
        for length in 0..encoded.len() {
            assert!(PageToken::decode(&encoded[..length], 77).is_err(), "{length}");
        }
        let long = PageToken { after: vec![0; MAX_KEY_BYTES + 1].into(), ..token() }.encode();
        assert!(PageToken::decode(&long, 77).is_err());
        let mut later = encoded[..encoded.len() - 4].to_vec();
        later[0] = 2;
        let checksum = crc32c::crc32c(&later).to_le_bytes();
        later.extend_from_slice(&checksum);
        let refused = PageToken::decode(&later, 77);
        assert!(matches!(refused, Err(Error::Invalid(s)) if s.contains("version 2")));
    }

    #[test]
    fn a_token_fits_one_scan_of_one_cluster() {
        let request =
            || pb::ScanRequest { prefix: "p".into(), limit: 5, page: true, ..Default::default() };
        let hash_in = |cluster_id, request: pb::ScanRequest| {
            scan_hash(cluster_id, &ScanRequest::try_from(request).unwrap().scan)
        };
        let hash = |request| hash_in("c", request);
        let base = hash(request());
        let refused = PageToken::decode(&token().encode(), base);
        assert!(matches!(refused, Err(Error::Invalid(s)) if s.contains("another scan")));
        let others = [
            pb::ScanRequest { prefix: "q".into(), ..request() },
            pb::ScanRequest { start: "p1".into(), ..request() },
            pb::ScanRequest { end: "p1".into(), ..request() },
            pb::ScanRequest { start_after: "p1".into(), ..request() },
            pb::ScanRequest { keyspace: "other".into(), ..request() },
            pb::ScanRequest { limit: 6, ..request() },
            pb::ScanRequest { reverse: true, ..request() },
            pb::ScanRequest { keys_only: true, ..request() },
        ];
        let mut hashes: Vec<u64> = others.map(hash).into();
        hashes.push(hash_in("d", request()));
        hashes.push(base);
        let count = hashes.len();
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), count);
        let same =
            pb::ScanRequest { keyspace: "default".into(), page_token: "t".into(), ..request() };
        assert_eq!(hash(same), base);
        let read = Some(pb::ReadOptions {
            consistency: pb::Consistency::Local.into(),
            ..Default::default()
        });
        assert_eq!(hash(pb::ScanRequest { read, ..request() }), base);
    }
}
