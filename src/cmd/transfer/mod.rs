//! The commands that export and import many keys.

pub(super) mod backup;
mod backup_dir;
mod backup_retention;
pub(super) mod backup_source;
pub(super) mod backup_target;
pub(super) mod bulk;
mod bulk_key;
mod capacity;
pub(super) mod checkpoint;
pub(super) mod dump;
pub(super) mod dump_redis;
pub(super) mod gathering;
pub(super) mod import;
mod input_progress;
pub(super) mod line;
pub(super) mod lines;
pub(super) mod load;
pub(super) mod long_ttl;
pub(super) mod restore;
pub(super) mod restore_settings;
mod room;
pub(super) mod sending;
mod versions;
