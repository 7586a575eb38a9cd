//! The credentials of a client: the CAs that it trusts, and its token or certificate.
//!
//! | file | content |
//! |---|---|
//! | `ca.crt` | the certificate authorities to trust |
//! | `tls.crt`, `tls.key` | a certificate to show instead of a token |
//! | `token` | gives access to all data |
//! | `admin-token` | gives access to everything |
//!
//! Several tokens may stand in a file, one on each line. A client shows the first. `#`, `;` and
//! `//` begin a comment, at the start of a line or after the white space that follows a token.
//!
//! No key and no token is ever part of a message, a log line or `Debug`. Nodes read their keys
//! through this module, too.

mod authorities;
mod client;
pub mod files;
pub mod tls;
mod unverified;

pub use authorities::authorities;
pub use client::ClientKeys;
