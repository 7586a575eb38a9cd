//! The types in which commands are written. No particular command is here.
//!
//! `command` is a row of the table. A command on data returns a `plan`, and a blocking command a
//! `wait`. `elements` has plans that several families share, and `topics` is for Pub/Sub.

pub(super) mod command;
pub(super) mod elements;
pub(super) mod plan;
pub(super) mod topics;
pub(super) mod wait;
