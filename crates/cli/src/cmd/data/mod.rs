//! The commands that read and write keys.

pub(super) mod hotkeys;
pub(super) mod keys;
pub(super) mod lock;
pub(super) mod lock_guard;
mod lock_holder;
pub(super) mod scan;
pub(super) mod txn;
pub(super) mod txn_file;
pub(super) mod watch;
