//! A limit on the bytes that all clients together may make a node hold, for one kind of data.
//!
//! It is for data that the node can drop: messages, invalidations, tracked keys. So nobody is
//! refused: the caller adds its bytes, and drops data while the limit is exceeded. Data that
//! clients must not lose has a [`Permit`](crate::admission::Permit) or a
//! [`ResponsePermit`](crate::admission::ResponsePermit) instead.
//!
//! | data | limit | beyond it |
//! |---|---|---|
//! | unread Pub/Sub messages | 1/2 of `answer_bytes` | the subscriber with the most is disconnected |
//! | tracked keys, some 200 bytes each | 1/2 of `answer_bytes` | the node invalidates keys early |
//! | unread invalidations | 1/8 of `answer_bytes` | the client is told to flush its cache |
//!
//! Messages and tracked keys may exceed their limit by as much as the node could lend. Unless
//! memory is short, a burst of messages may also take 1/16 of the memory limit.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::PortGroup;

/// A count of held bytes, and its limit.
#[derive(Debug, Default)]
pub struct SoftLimit {
    held: AtomicUsize,
    most: usize,
    /// If set, `held` may exceed `most` by the memory that these ports could lend.
    lender: Option<PortGroup>,
}

impl SoftLimit {
    /// Nothing is held yet.
    pub fn new(most: usize) -> Self {
        Self { held: AtomicUsize::new(0), most, lender: None }
    }

    /// A limit that may be exceeded while memory is free. The owner must then also check it [when
    /// the free memory changes](PortGroup::memory_level).
    pub fn borrowing(most: usize, lender: &PortGroup) -> Self {
        Self { lender: Some(lender.clone()), ..Self::new(most) }
    }

    /// Adds some bytes, even if they are too many.
    pub fn take(&self, bytes: usize) {
        self.held.fetch_add(bytes, Relaxed);
    }

    /// Bytes that were taken are free again.
    pub fn give_back(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Relaxed);
    }

    /// Whether something must be dropped.
    pub fn is_exceeded(&self) -> bool {
        let excess = self.held().saturating_sub(self.most);
        excess > 0 && !self.lender.as_ref().is_some_and(|lender| lender.can_lend(excess))
    }

    /// The bytes that are held.
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }
}
