//! Generated protobuf code. After a change of a file in `proto`, run `proto/generate/run`.
//!
//! `v1` is the client API, and `raft` is the peer protocol.

pub mod parts;

pub use larder_client::terms::{LARGE_VALUES_HEADER, RESTORED_METADATA_HEADER};
pub use larder_client::{details::Details, proto::Unary};

/// The client API, `larder.v1`.
pub mod v1 {
    pub use larder_client::proto::v1::*;

    /// The descriptors served by gRPC reflection: only the client API, not the peer protocol.
    pub const DESCRIPTORS: &[u8] = include_bytes!("../proto/generated/larder.v1.descriptors.bin");
}

/// The peer protocol, `larder.raft.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod raft {
    include!("../proto/generated/larder.raft.v1.rs");
    include!("../proto/generated/larder.raft.v1.unary.rs");
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use ring::digest::{SHA256, digest};

    /// Adds all files below a directory to `found`.
    fn files(directory: &Path, found: &mut BTreeSet<String>) {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if path.is_dir() {
                files(&path, found);
            } else {
                found.insert(path.to_str().unwrap().to_owned());
            }
        }
    }

    /// The generated code is committed, so that a build needs no generator.
    #[test]
    fn generated_code_is_up_to_date() {
        const WHAT_TO_DO: &str = "run proto/generate/run and commit what it writes";
        let sums = fs::read_to_string("proto/generated/SHA256SUMS").unwrap();
        let mut listed = BTreeSet::new();
        for line in sums.lines() {
            let (sum, path) = line.split_once("  ").unwrap();
            let bytes = fs::read(path).unwrap_or_else(|e| panic!("{path}: {e}: {WHAT_TO_DO}"));
            let found = format!("{:?}", digest(&SHA256, &bytes));
            assert_eq!(found, format!("SHA256:{sum}"), "{path}: {WHAT_TO_DO}");
            listed.insert(path.to_owned());
        }
        let mut protos = BTreeSet::new();
        files(Path::new("proto/larder"), &mut protos);
        assert!(!protos.is_empty() && protos.is_subset(&listed), "{protos:?}: {WHAT_TO_DO}");
    }
}

/// The protocol between shards, `larder.link.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod link {
    include!("../proto/generated/larder.link.v1.rs");
}
