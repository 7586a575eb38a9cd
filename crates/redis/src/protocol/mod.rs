//! RESP, versions 2 and 3, without any state of a node or a client.
//!
//! `request` parses requests, and `arguments` reads their arguments. `reply` encodes replies, and
//! `errors` has the error replies. `databases` maps database numbers to keyspaces.

pub(super) mod arguments;
pub(super) mod databases;
pub(super) mod errors;
pub(super) mod reply;
pub(super) mod request;
pub(super) mod words;
