//! Buffers that the connections of one thread share, so that a request allocates none and an idle
//! connection keeps none.

use std::cell::RefCell;

/// A connection keeps its buffers while it waits for a quorum, so a thread needs several.
const MOST: usize = 64;

/// The buffers of one kind that connections have given back.
#[derive(Default)]
pub(super) struct Spares<T>(RefCell<Vec<T>>);

impl<T: Default> Spares<T> {
    pub(super) fn take(&self) -> T {
        self.0.borrow_mut().pop().unwrap_or_default()
    }

    pub(super) fn give_back(&self, spare: T) {
        let mut all = self.0.borrow_mut();
        if all.len() < MOST {
            all.push(spare);
        }
    }
}
