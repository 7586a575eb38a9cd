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
    pub const DESCRIPTORS: &[u8] =
        include_bytes!("../../../proto/generated/larder.v1.descriptors.bin");
}

/// The peer protocol, `larder.raft.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod raft {
    include!("../../../proto/generated/larder.raft.v1.rs");
    include!("../../../proto/generated/larder.raft.v1.unary.rs");
}

/// The protocol between shards, `larder.link.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod link {
    include!("../../../proto/generated/larder.link.v1.rs");
}
