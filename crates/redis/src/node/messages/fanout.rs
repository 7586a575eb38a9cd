//! Queues that share their items.
//!
//! A message may wait for thousands of subscribers. With an entry for it in each queue, a burst
//! would take memory in proportion to messages times subscribers. So consecutive items are in one
//! block, and a queue has only a bitmap for each block.
//!
//! # Invariants
//! - A slot counts the bitmaps that have it. Its item is freed with the last of them.
//! - Blocks and bitmaps are charged to the limit while they exist.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::admission::SoftLimit;

const BLOCK_SLOTS: usize = u64::BITS as usize;
const BLOCK_BYTES: usize = size_of::<Block<()>>() + BLOCK_SLOTS * size_of::<Slot<()>>();
/// Twice the size, because a queue doubles its capacity.
const BITMAP_BYTES: usize = 2 * size_of::<SlotSet<()>>();
/// The most capacity that an empty queue keeps.
const IDLE_BITMAPS: usize = 4;

struct Slot<T> {
    item: Option<Arc<T>>,
    references: usize,
}

struct Block<T> {
    slots: Mutex<Vec<Slot<T>>>,
    limit: Arc<SoftLimit>,
}

impl<T> Drop for Block<T> {
    fn drop(&mut self) {
        self.limit.give_back(BLOCK_BYTES);
    }
}

/// References to some slots of a block.
struct SlotSet<T> {
    block: Arc<Block<T>>,
    bitmap: u64,
}

impl<T> SlotSet<T> {
    fn new(block: Arc<Block<T>>, bitmap: u64) -> Self {
        block.limit.take(BITMAP_BYTES);
        Self { block, bitmap }
    }

    /// Beyond the block if the set is empty.
    fn first_index(&self) -> usize {
        self.bitmap.trailing_zeros() as usize
    }

    fn pop(&mut self) -> Option<Arc<T>> {
        let mut slots = self.block.slots.lock();
        let slot = slots.get_mut(self.first_index())?;
        self.bitmap &= self.bitmap - 1;
        slot.references -= 1;
        if slot.references == 0 { slot.item.take() } else { slot.item.clone() }
    }
}

impl<T> Drop for SlotSet<T> {
    fn drop(&mut self) {
        while self.bitmap != 0 && self.pop().is_some() {}
        self.block.limit.give_back(BITMAP_BYTES);
    }
}

/// An item that queues can take.
pub(super) struct SharedItem<T>(SlotSet<T>);

/// Puts items into blocks.
pub(super) struct Fanout<T>(Weak<Block<T>>);

impl<T> Default for Fanout<T> {
    fn default() -> Self {
        Self(Weak::new())
    }
}

impl<T> Fanout<T> {
    pub(super) fn share(&mut self, item: T, limit: &Arc<SoftLimit>) -> SharedItem<T> {
        let open = self.0.upgrade().filter(|block| block.slots.lock().len() < BLOCK_SLOTS);
        let block = open.unwrap_or_else(|| {
            limit.take(BLOCK_BYTES);
            let block = Arc::new(Block { slots: Mutex::default(), limit: Arc::clone(limit) });
            self.0 = Arc::downgrade(&block);
            block
        });
        let mut slots = block.slots.lock();
        let bitmap = 1 << slots.len();
        slots.push(Slot { item: Some(Arc::new(item)), references: 1 });
        drop(slots);
        SharedItem(SlotSet::new(block, bitmap))
    }
}

/// A FIFO queue of shared items.
pub(super) struct FanoutQueue<T>(VecDeque<SlotSet<T>>);

impl<T> Default for FanoutQueue<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> FanoutQueue<T> {
    pub(super) fn push(&mut self, SharedItem(new): &SharedItem<T>) {
        new.block.slots.lock()[new.first_index()].references += 1;
        match self.0.back_mut() {
            Some(last) if Arc::ptr_eq(&last.block, &new.block) && last.bitmap < new.bitmap => {
                last.bitmap |= new.bitmap;
            }
            _ => self.0.push_back(SlotSet::new(Arc::clone(&new.block), new.bitmap)),
        }
    }

    pub(super) fn front(&self) -> Option<Arc<T>> {
        let first = self.0.front()?;
        first.block.slots.lock()[first.first_index()].item.clone()
    }

    pub(super) fn pop(&mut self) -> Option<Arc<T>> {
        let first = self.0.front_mut()?;
        let item = first.pop();
        if first.bitmap == 0 {
            self.0.pop_front();
        }
        if self.0.is_empty() {
            self.0.shrink_to(IDLE_BITMAPS);
        }
        item
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.0.iter().map(|set| set.bitmap.count_ones() as usize).sum()
    }

    /// The memory of the blocks after the first one, without their items.
    pub(super) fn overhead_bytes(&self) -> usize {
        self.0.len().saturating_sub(1) * (BLOCK_BYTES + BITMAP_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// Each step has one bitmap of the queues that get an item, and one of those that pop.
        #[test]
        fn shared_queues_behave_like_separate_ones(steps in vec((0..16_u8, 0..8_u8), 0..300)) {
            let (limit, alive) = (Arc::new(SoftLimit::new(0)), Arc::new(()));
            let mut fanout = Fanout::default();
            let mut queues = [(); 4].map(|()| (FanoutQueue::default(), VecDeque::new()));
            for (number, (pushes, pops)) in steps.into_iter().enumerate() {
                let item = fanout.share((number, Arc::clone(&alive)), &limit);
                for (index, (queue, model)) in queues.iter_mut().enumerate() {
                    if pushes & (1 << index) != 0 {
                        queue.push(&item);
                        model.push_back(number);
                    }
                    if pops & (1 << index) != 0 {
                        prop_assert_eq!(queue.pop().map(|item| item.0), model.pop_front());
                    }
                }
            }
            let queued: std::collections::BTreeSet<_> =
                queues.iter().flat_map(|(_, model)| model).copied().collect();
            prop_assert_eq!(Arc::strong_count(&alive), 1 + queued.len());
            drop(queues);
            prop_assert_eq!((limit.held(), Arc::strong_count(&alive)), (0, 1));
        }
    }
}
