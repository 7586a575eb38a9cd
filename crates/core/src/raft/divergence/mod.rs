//! Finds members whose states differ.
//!
//! Members that have applied the same entries have the same state. Two numbers show if they do not:
//!
//! | fingerprint | covers | computed |
//! |---|---|---|
//! | the state hash | each change that an entry has made | with each entry |
//! | the digest | the whole state, however it came about | on request (`digest`) |
//!
//! A snapshot copies the state hash, so only the digest shows damage to a snapshot or to the
//! memory. Each reply to a heartbeat has the member's latest fingerprints, and the leader compares
//! them with its own (`comparison`).
//!
//! # Invariants
//! - Nothing here writes to the log, or sends a message of its own.
//! - A difference stops no node: two fingerprints do not show which state is right.

pub(super) mod comparison;
pub(super) mod digest;
