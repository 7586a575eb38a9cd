//! What all clients together may make a node hold of one kind.
//!
//! It is for what the node can drop when there is too much: messages, invalidations, tracked keys.
//! So nobody is refused. Who has taken too much drops something. What clients cannot lose
//! has a [`Permit`](crate::admission::Permit) or a
//! [`ResponsePermit`](crate::admission::ResponsePermit).

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::PortGroup;

/// The bytes that are held, and the most of them.
#[derive(Debug, Default)]
pub struct SoftLimit {
    held: AtomicUsize,
    most: usize,
    /// Lends what exceeds that.
    lender: Option<PortGroup>,
}

impl SoftLimit {
    /// Nothing is held yet.
    pub fn new(most: usize) -> Self {
        Self { held: AtomicUsize::new(0), most, lender: None }
    }

    /// The same, but more may be held while memory is free. The owner must then also drop it
    /// [when that changes](PortGroup::memory_level).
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
