//! Scripts: `script` knows their texts, and `lua` runs them. `caller` has what they need of the
//! client. `library` is a library of functions, and `catalog` says who owns and sees which. Both
//! are stored in a `node_keyspace`.

pub(super) mod caller;
pub(super) mod catalog;
pub(super) mod library;
pub(super) mod lua;
pub(super) mod node_keyspace;
pub(super) mod script;

use super::*;
