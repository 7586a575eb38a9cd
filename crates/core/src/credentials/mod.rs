//! Credentials: the TLS certificate of the nodes, the trusted CAs, and the tokens of clients.
//!
//! One directory serves nodes, the command line and clients:
//!
//! | file | content | who needs it |
//! |---|---|---|
//! | `ca.crt` | the certificate authorities to trust | all |
//! | `tls.crt`, `tls.key` | the certificate of all nodes, and its key | nodes |
//! | `token` | gives access to all data | clients, nodes |
//! | `password` | has the newest `token` alone, without a newline | pods, as a variable |
//! | `admin-token` | gives access to everything | operators, nodes |
//!
//! Several tokens may stand in a file, one on each line. A client sends the first, and a node
//! accepts all. Comments are skipped.
//!
//! # Purpose
//! A process with `tls.key` is a node: Raft trusts its members. So all nodes share one certificate,
//! and a certificate for each of them would protect nothing.
//!
//! # Invariants
//! - The files of a directory take effect together or not at all.
//! - Credentials can be rotated while the cluster runs, one node at a time (`rotation`).
//! - No private key and no token is ever part of a message, a log line or `Debug`.
//!
//! # Not here
//! Reading the files (the client's crate), connections (`net`), and what a token allows (`access`).

mod foreign;
mod key_files;
mod node;
mod rotation;
mod tls;

use larder_client::credentials::files;
pub use larder_client::credentials::tls::provider;
pub use larder_client::credentials::{ClientKeys, authorities};

pub use foreign::to_foreign;
pub use key_files::{KeyFiles, is_dns_name};
pub use node::NodeKeys;
