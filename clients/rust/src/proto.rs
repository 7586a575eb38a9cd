//! The messages of the client API, and tonic's code to send them.
//!
//! For calls that [`Client`](crate::Client) does not have, and for programs that need their own
//! connections. The messages are documented in `proto/larder/v1`.

/// A request message of one method, which returns one answer.
pub trait Unary: prost::Message {
    /// The message that answers it.
    type Answer: prost::Message + Default;
    /// The method's path, `/package.Service/Method`.
    const PATH: &'static str;
}

/// The client API, `larder.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!("../generated/larder.v1.rs");
    include!("../generated/larder.v1.unary.rs");
}
