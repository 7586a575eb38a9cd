//! A counted copy-on-write B+tree: it stores items by their position, and has no keys.
//!
//! Each inner node knows how many items are below each of its children. So an item is found by its
//! position, or by a search if the items are sorted, and both take a few steps at any length. A
//! clone is a cheap, frozen copy: later changes copy only the nodes on their path.
//!
//! An item can hold several *elements*: a list packs neighbouring elements into one item. The nodes
//! count both, so an element is also found by its index.
//!
//! # Invariants
//! 1. All leaves have the same depth. No node is empty.
//! 2. A leaf has at most [`LEAF_MAX`] items, an inner node at most [`INNER_MAX`] children, and an
//!    inner root at least two.
//! 3. The [`Sum`] of each child covers the items below it, and its landmark is the first item's.

use std::{cmp::Ordering, ops::Range};

use triomphe::Arc;

use super::{
    INNER_MAX, LEAF_MAX,
    shared::{Branch, divide},
};

/// A value that a sequence can store.
pub(crate) trait Item: Clone {
    /// What the item adds to the sum of its sequence. It never changes.
    fn sum(&self) -> Sum;

    /// A substitute that sorts like this item. Inner nodes keep it for searches, so it must not
    /// retain data that a change of the item replaces.
    fn landmark(&self) -> Self {
        self.clone()
    }
}

/// The totals of some items, such as those of a subtree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    /// The number of items.
    pub(crate) count: usize,
    /// The number of elements in these items.
    pub(crate) items: usize,
    /// The bytes of their values.
    pub(crate) bytes: u64,
    /// The wrapping sum of their hashes, which does not depend on their order.
    pub(crate) digest: u64,
}

impl Sum {
    pub(crate) fn add(&mut self, other: Self) {
        self.count += other.count;
        self.items += other.items;
        self.bytes += other.bytes;
        self.digest = self.digest.wrapping_add(other.digest);
    }

    pub(crate) fn subtract(&mut self, other: Self) {
        self.count -= other.count;
        self.items -= other.items;
        self.bytes -= other.bytes;
        self.digest = self.digest.wrapping_sub(other.digest);
    }
}

/// The tree. A clone is a cheap, frozen copy.
#[derive(Clone)]
pub(crate) struct Sequence<T> {
    root: Option<Arc<Node<T>>>,
    sum: Sum,
    /// Approximate bytes of the nodes copied since [`Sequence::take_copied`], because frozen copies
    /// share them.
    copied: usize,
}

#[derive(Clone)]
enum Node<T> {
    Leaf(Vec<T>),
    Inner(Vec<Child<T>>),
}

#[derive(Clone)]
struct Child<T> {
    sum: Sum,
    /// The [landmark](Item::landmark) of the first item. A search need not look into the node.
    first: T,
    node: Arc<Node<T>>,
}

/// A range of a sequence, in a comparison with another copy: see [`Sequence::stretches`].
pub(crate) enum Stretch<'a, T> {
    /// A subtree that both copies share: its address, and the number of its elements.
    Shared(usize, usize),
    /// An item in a leaf that the other copy does not share.
    Own(&'a T),
}

impl<'a, T> Stretch<'a, T> {
    pub(crate) fn own(self) -> Option<&'a T> {
        if let Self::Own(item) = self { Some(item) } else { None }
    }
}

/// A node and its [`Sum::items`], which its parent knows. Adding them up would read every item.
impl<T> Branch for (&Node<T>, usize) {
    fn branches(self) -> impl Iterator<Item = Self> {
        let children = match self.0 {
            Node::Leaf(_) => &[][..],
            Node::Inner(children) => children,
        };
        children.iter().map(|child| (&*child.node, child.sum.items))
    }

    fn address(self) -> usize {
        std::ptr::from_ref(self.0).addr()
    }
}

impl<T> Default for Sequence<T> {
    fn default() -> Self {
        Self { root: None, sum: Sum::default(), copied: 0 }
    }
}

impl<T: Item> Sequence<T> {
    /// The sequence of these items, built from the leaves up.
    pub(crate) fn of(items: Vec<T>) -> Self {
        let mut level = Child::of_parts(items, LEAF_MAX, Node::Leaf);
        while level.len() > 1 {
            level = Child::of_parts(level, INNER_MAX, Node::Inner);
        }
        let root = |root: Child<T>| Self { root: Some(root.node), sum: root.sum, copied: 0 };
        level.pop().map(root).unwrap_or_default()
    }

    pub(crate) fn len(&self) -> usize {
        self.sum.count
    }

    pub(crate) fn sum(&self) -> Sum {
        self.sum
    }

    /// Approximate bytes of the nodes copied since the last call. Frozen copies keep that much
    /// memory alive, besides items.
    pub(crate) fn take_copied(&mut self) -> usize {
        std::mem::take(&mut self.copied)
    }

    /// The item at a position.
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        if at < self.len() { self.leaf_from(at).first() } else { None }
    }

    /// Finds the element with index `at`. Returns the position of its item, and its index in that
    /// item.
    pub(crate) fn locate_element(&self, mut at: usize) -> Option<(usize, usize)> {
        let (mut node, mut before) = (&**self.root.as_ref()?, 0);
        loop {
            let mut skips = |sum: Sum| {
                let is_later = at >= sum.items;
                if is_later {
                    at -= sum.items;
                    before += sum.count;
                }
                is_later
            };
            match node {
                Node::Leaf(items) => {
                    let found = items.iter().any(|item| !skips(item.sum()));
                    return found.then_some((before, at));
                }
                Node::Inner(children) => {
                    node = &children.iter().find(|child| !skips(child.sum))?.node;
                }
            }
        }
    }

    /// The number of elements in the items before position `at`.
    pub(crate) fn elements_before(&self, mut at: usize) -> usize {
        let Some(root) = &self.root else { return 0 };
        let (mut node, mut before) = (&**root, 0);
        loop {
            match node {
                Node::Leaf(items) => {
                    return before + items[..at].iter().map(|item| item.sum().items).sum::<usize>();
                }
                Node::Inner(children) => {
                    let place = child_of(children, &mut at);
                    before += children[..place].iter().map(|child| child.sum.items).sum::<usize>();
                    node = &children[place].node;
                }
            }
        }
    }

    /// An item to change. Its sum must stay.
    pub(crate) fn get_mut(&mut self, mut at: usize) -> Option<&mut T> {
        let mut node = own(self.root.as_mut()?, &mut self.copied);
        loop {
            match node {
                Node::Leaf(items) => return items.get_mut(at),
                Node::Inner(children) => {
                    let place = child_of(children, &mut at);
                    node = own(&mut children.get_mut(place)?.node, &mut self.copied);
                }
            }
        }
    }

    /// The items at these positions, from the first one on.
    pub(crate) fn range(&self, places: Range<usize>) -> impl Iterator<Item = &T> {
        let Range { start: mut at, end } = places;
        let end = end.min(self.len());
        let mut leaf = [].iter();
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let next = leaf.next().or_else(|| {
                leaf = self.leaf_from(at).iter();
                leaf.next()
            });
            at += 1;
            next
        })
    }

    /// The items at these positions, from the last one on.
    pub(crate) fn backwards(&self, places: Range<usize>) -> impl Iterator<Item = &T> {
        let Range { start, end } = places;
        let mut end = end.min(self.len());
        let mut leaf = [].iter();
        std::iter::from_fn(move || {
            if start >= end {
                return None;
            }
            let next = leaf.next_back().or_else(|| {
                leaf = self.leaf_to(end).iter();
                leaf.next_back()
            });
            end -= 1;
            next
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.range(0..self.len())
    }

    /// Compares this sequence with a later copy of it. Returns the stretches of each, in order, and
    /// reads no item that both share.
    pub(crate) fn stretches<'a>(
        &'a self,
        later: &'a Self,
    ) -> [impl Iterator<Item = Stretch<'a, T>>; 2] {
        let root = |all: &'a Self| all.root.as_deref().map(|root| (root, all.sum.items));
        divide([self, later].map(root)).map(|nodes| {
            nodes.into_iter().flat_map(|(branch @ (node, parts), is_shared)| {
                let items = match (is_shared, node) {
                    (false, Node::Leaf(items)) => &items[..],
                    _ => &[],
                };
                let shared = is_shared.then(|| Stretch::Shared(branch.address(), parts));
                shared.into_iter().chain(items.iter().map(Stretch::Own))
            })
        })
    }

    /// The position of an item in a sorted sequence, or where it belongs. `order` compares an item
    /// with the wanted one.
    pub(crate) fn search(&self, order: impl Fn(&T) -> Ordering) -> Result<usize, usize> {
        let Some(root) = &self.root else { return Err(0) };
        let (mut node, mut before) = (&**root, 0);
        loop {
            match node {
                Node::Leaf(items) => {
                    let found = items.binary_search_by(order);
                    return found.map(|at| before + at).map_err(|at| before + at);
                }
                Node::Inner(children) => {
                    let is_before = |child: &Child<T>| order(&child.first).is_le();
                    let place = children.partition_point(is_before).saturating_sub(1);
                    before += children[..place].iter().map(|child| child.sum.count).sum::<usize>();
                    node = &children[place].node;
                }
            }
        }
    }

    /// The number of items before the first one that is not `before`, in a sorted sequence.
    pub(crate) fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let order = |item: &T| if before(item) { Ordering::Less } else { Ordering::Greater };
        self.search(order).unwrap_or_else(|at| at)
    }

    /// Inserts an item before the one at this position, or at the end.
    pub(crate) fn insert(&mut self, at: usize, item: T) {
        assert!(at <= self.len(), "the position {at} is behind the end of {} items", self.len());
        self.sum.add(item.sum());
        let Some(root) = &mut self.root else {
            self.root = Some(Arc::new(Node::Leaf(vec![item])));
            return;
        };
        if let Some(right) = own(root, &mut self.copied).insert(at, item, &mut self.copied) {
            let left = Child { sum: root.sum(), first: root.landmark(), node: Arc::clone(root) };
            *root = Arc::new(Node::Inner(vec![left, right]));
        }
    }

    /// Replaces the item at a position by one with the same place in the order.
    pub(crate) fn replace(&mut self, mut at: usize, item: T) {
        let Some(before) = self.get(at).map(Item::sum) else { return };
        let Some(root) = &mut self.root else { return };
        let replace = |sum: &mut Sum| {
            sum.subtract(before);
            sum.add(item.sum());
        };
        replace(&mut self.sum);
        let mut node = own(root, &mut self.copied);
        loop {
            match node {
                Node::Leaf(items) => {
                    items[at] = item;
                    return;
                }
                Node::Inner(children) => {
                    let place = child_of(children, &mut at);
                    let child = &mut children[place];
                    replace(&mut child.sum);
                    if at == 0 {
                        child.first = item.landmark();
                    }
                    node = own(&mut child.node, &mut self.copied);
                }
            }
        }
    }

    /// Removes the item at a position.
    pub(crate) fn remove(&mut self, at: usize) -> Option<T> {
        if at >= self.len() {
            return None;
        }
        let root = self.root.as_mut()?;
        let removed = own(root, &mut self.copied).remove(at, &mut self.copied);
        self.sum.subtract(removed.sum());
        self.collapse_root();
        Some(removed)
    }

    /// Removes the items at these positions. If they are more than one leaf holds, returns a frozen
    /// copy from before the removal, so that the caller can free them in the background.
    pub(crate) fn remove_range(&mut self, places: Range<usize>) -> Option<Self> {
        let end = places.end.min(self.len());
        let start = places.start.min(end);
        let before = (end - start > LEAF_MAX).then(|| self.clone());
        if end - start == self.len() {
            *self = Self { copied: self.copied, ..Self::default() };
        } else if let Some(root) = self.root.as_mut().filter(|_| start < end) {
            own(root, &mut self.copied).remove_range(start..end, &mut self.copied);
            self.sum = root.sum();
            self.collapse_root();
        }
        before
    }

    /// Removes the items that `gone` names from a sorted sequence. `gone` must be sorted by the
    /// same `order`. One pass through the tree replaces a search for each item.
    pub(crate) fn remove_all<K>(&mut self, gone: &[K], order: impl Fn(&K, &T) -> Ordering + Copy) {
        if let Some(root) = &mut self.root {
            let removed = own(root, &mut self.copied).remove_all(gone, order, &mut self.copied);
            self.sum.subtract(removed);
            self.collapse_root();
        }
    }

    /// Passes the items of each leaf to `free`. Nodes that a frozen copy shares stay with the copy.
    pub(crate) fn dismantle(self, free: &mut dyn FnMut(Vec<T>)) {
        self.root.into_iter().for_each(|root| dismantle(root, free));
    }

    /// Removes a root that is empty or has a single child.
    fn collapse_root(&mut self) {
        while let Some(root) = &self.root {
            self.root = match &**root {
                Node::Inner(children) if children.len() == 1 => Some(Arc::clone(&children[0].node)),
                node if node.len() == 0 => None,
                _ => return,
            };
        }
    }

    /// The items of a leaf from a position on.
    pub(crate) fn leaf_from(&self, at: usize) -> &[T] {
        let (leaf, at) = self.leaf(at);
        &leaf[at..]
    }

    /// The items of a leaf up to a position, which is not 0.
    fn leaf_to(&self, end: usize) -> &[T] {
        let (leaf, at) = self.leaf(end - 1);
        &leaf[..=at]
    }

    /// The leaf with a position, and the position in it.
    fn leaf(&self, mut at: usize) -> (&[T], usize) {
        let Some(root) = &self.root else { return (&[], 0) };
        let mut node = &**root;
        loop {
            match node {
                Node::Leaf(items) => return (items, at),
                Node::Inner(children) => node = &children[child_of(children, &mut at)].node,
            }
        }
    }

    /// The length and the sum of the largest subtree that begins at `places.start` and lies within
    /// `places`. If there is none, the number of these positions in the first leaf, without a sum.
    pub(crate) fn part(&self, places: Range<usize>) -> (usize, Option<Sum>) {
        let (mut at, most) = (places.start, places.len());
        let Some(root) = &self.root else { return (0, None) };
        let (mut node, mut sum) = (&**root, self.sum);
        loop {
            if at == 0 && sum.count <= most {
                return (sum.count, Some(sum));
            }
            match node {
                Node::Leaf(items) => return (most.min(items.len() - at), None),
                Node::Inner(children) => {
                    let child = &children[child_of(children, &mut at)];
                    (node, sum) = (&child.node, child.sum);
                }
            }
        }
    }

    /// Panics if an invariant is broken.
    pub(crate) fn check_invariants(&self) {
        let Some(root) = &self.root else {
            assert_eq!(self.sum, Sum::default(), "an empty sequence has a sum");
            return;
        };
        assert!(
            !matches!(&**root, Node::Inner(children) if children.len() < 2),
            "the root of a sequence has a single child"
        );
        root.check();
        assert_eq!(self.sum, root.sum(), "a sequence has a wrong sum");
    }
}

/// The index of the child that has position `at`. Makes `at` relative to that child. The position
/// after the last item belongs to the last child.
fn child_of<T>(children: &[Child<T>], at: &mut usize) -> usize {
    for (place, child) in children.iter().enumerate() {
        if *at < child.sum.count {
            return place;
        }
        *at -= child.sum.count;
    }
    let last = children.len() - 1;
    *at += children[last].sum.count;
    last
}

fn dismantle<T>(node: Arc<Node<T>>, free: &mut dyn FnMut(Vec<T>)) {
    match Arc::try_unwrap(node) {
        Ok(Node::Leaf(items)) => free(items),
        Ok(Node::Inner(children)) => {
            children.into_iter().for_each(|child| dismantle(child.node, free));
        }
        Err(_) => {}
    }
}

/// A node to change. If a frozen copy shares it, this copies the node and counts its bytes.
fn own<'a, T: Item>(node: &'a mut Arc<Node<T>>, copied: &mut usize) -> &'a mut Node<T> {
    if !node.is_unique() {
        *copied += size_of::<Node<T>>() + node.len() * size_of::<Child<T>>();
    }
    Arc::make_mut(node)
}

impl<T: Item> Child<T> {
    fn new(node: Node<T>) -> Self {
        Self { sum: node.sum(), first: node.landmark(), node: Arc::new(node) }
    }

    /// Fills nodes with `most` parts each.
    fn of_parts<P>(parts: Vec<P>, most: usize, node: fn(Vec<P>) -> Node<T>) -> Vec<Self> {
        let (count, mut parts) = (parts.len().div_ceil(most), parts.into_iter());
        (0..count).map(|_| Self::new(node(parts.by_ref().take(most).collect()))).collect()
    }
}

impl<T: Item> Node<T> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Inner(children) => children.len(),
        }
    }

    fn sum(&self) -> Sum {
        let mut sum = Sum::default();
        match self {
            Self::Leaf(items) => items.iter().for_each(|item| sum.add(item.sum())),
            Self::Inner(children) => children.iter().for_each(|child| sum.add(child.sum)),
        }
        sum
    }

    /// The landmark of the first item.
    fn landmark(&self) -> T {
        match self {
            Self::Leaf(items) => items[0].landmark(),
            Self::Inner(children) => children[0].first.clone(),
        }
    }

    /// Inserts an item. Returns the new right neighbour if the node was full.
    fn insert(&mut self, mut at: usize, item: T, copied: &mut usize) -> Option<Child<T>> {
        match self {
            Self::Leaf(items) => {
                if items.len() < LEAF_MAX {
                    items.insert(at, item);
                    return None;
                }
                let mut right = items.split_off(split_point(at, LEAF_MAX));
                items.shrink_to_fit();
                if at > items.len() || right.is_empty() {
                    right.insert(at - items.len(), item);
                } else {
                    items.insert(at, item);
                }
                Some(Child::new(Self::Leaf(right)))
            }
            Self::Inner(children) => {
                let place = child_of(children, &mut at);
                let child = &mut children[place];
                child.sum.add(item.sum());
                if at == 0 {
                    child.first = item.landmark();
                }
                let right = own(&mut child.node, copied).insert(at, item, copied)?;
                child.sum.subtract(right.sum);
                children.insert(place + 1, right);
                if children.len() <= INNER_MAX {
                    return None;
                }
                let right = children.split_off(split_point(place + 1, INNER_MAX));
                Some(Child::new(Self::Inner(right)))
            }
        }
    }

    fn remove(&mut self, mut at: usize, copied: &mut usize) -> T {
        match self {
            Self::Leaf(items) => {
                let removed = items.remove(at);
                shrink(items);
                removed
            }
            Self::Inner(children) => {
                let place = child_of(children, &mut at);
                let child = &mut children[place];
                let removed = own(&mut child.node, copied).remove(at, copied);
                child.sum.subtract(removed.sum());
                if at == 0 && child.node.len() > 0 {
                    child.first = child.node.landmark();
                }
                mend(children, place, copied);
                removed
            }
        }
    }

    /// Removes the items at these positions, but not all.
    fn remove_range(&mut self, places: Range<usize>, copied: &mut usize) {
        match self {
            Self::Leaf(items) => {
                items.drain(places);
                shrink(items);
            }
            Self::Inner(children) => {
                let mut before = 0;
                children.retain_mut(|child| {
                    let count = child.sum.count;
                    let within = |place: usize| place.saturating_sub(before).min(count);
                    let (start, end) = (within(places.start), within(places.end));
                    before += count;
                    if end - start == count {
                        return false;
                    }
                    if start < end {
                        own(&mut child.node, copied).remove_range(start..end, copied);
                        (child.sum, child.first) = (child.node.sum(), child.node.landmark());
                    }
                    true
                });
                shrink(children);
            }
        }
    }

    /// See [`Sequence::remove_all`]. Returns the sum of the removed items.
    fn remove_all<K>(
        &mut self,
        mut gone: &[K],
        order: impl Fn(&K, &T) -> Ordering + Copy,
        copied: &mut usize,
    ) -> Sum {
        let mut removed = Sum::default();
        match self {
            Self::Leaf(items) => {
                items.retain(|item| {
                    let earlier = gone.iter().take_while(|one| order(one, item).is_lt()).count();
                    gone = &gone[earlier..];
                    let goes = gone.first().is_some_and(|one| order(one, item).is_eq());
                    if goes {
                        removed.add(item.sum());
                    }
                    !goes
                });
                shrink(items);
            }
            Self::Inner(children) => {
                while let Some(last) = gone.last() {
                    let place = children[1..].partition_point(|it| order(last, &it.first).is_ge());
                    let is_earlier =
                        |one: &K| place > 0 && order(one, &children[place].first).is_lt();
                    let theirs;
                    (gone, theirs) = gone.split_at(gone.partition_point(is_earlier));
                    let child = &mut children[place];
                    let sum = own(&mut child.node, copied).remove_all(theirs, order, copied);
                    child.sum.subtract(sum);
                    removed.add(sum);
                    if child.node.len() > 0 {
                        child.first = child.node.landmark();
                    }
                    mend(children, place, copied);
                }
                shrink(children);
            }
        }
        removed
    }

    /// Checks all nodes below this one, and returns its depth.
    fn check(&self) -> usize {
        assert!(self.len() > 0, "a node of a sequence is empty");
        match self {
            Self::Leaf(items) => {
                assert!(items.len() <= LEAF_MAX, "a leaf has {} items", items.len());
                0
            }
            Self::Inner(children) => {
                assert!(children.len() <= INNER_MAX, "a node has {} children", children.len());
                let depths: Vec<_> = children.iter().map(|child| child.node.check()).collect();
                assert!(
                    depths.iter().all(|depth| *depth == depths[0]),
                    "the leaves of a sequence have different depths"
                );
                for child in children {
                    assert_eq!(child.sum, child.node.sum(), "a child has a wrong sum");
                }
                depths[0] + 1
            }
        }
    }
}

/// Frees the spare capacity of a node that uses less than half of it.
fn shrink<T>(items: &mut Vec<T>) {
    if items.capacity() > 2 * items.len() + 8 {
        items.shrink_to(items.len() + 4);
    }
}

/// Where to split a full node of `most` items, for a new item at `at`. An insertion at either end
/// splits there, so pushes leave full nodes behind.
fn split_point(at: usize, most: usize) -> usize {
    match at {
        0 => 0,
        at if at >= most => most,
        _ => most / 2,
    }
}

/// Removes a child that is empty, or merges a small one with a neighbour.
fn mend<T: Item>(children: &mut Vec<Child<T>>, place: usize, copied: &mut usize) {
    let few = |node: &Node<T>| match node {
        Node::Leaf(_) => LEAF_MAX / 2,
        Node::Inner(_) => INNER_MAX / 2,
    };
    let (len, few) = (children[place].node.len(), few(&children[place].node));
    if len == 0 {
        children.remove(place);
        return;
    }
    if len > few / 2 {
        return;
    }
    let fits = |other: Option<&Child<T>>| other.is_some_and(|one| one.node.len() + len <= few);
    let left = if fits(children.get(place + 1)) {
        place
    } else if place > 0 && fits(children.get(place - 1)) {
        place - 1
    } else {
        return;
    };
    let Child { sum, node, .. } = children.remove(left + 1);
    let node = Arc::try_unwrap(node).unwrap_or_else(|shared| Node::clone(&shared));
    children[left].sum.add(sum);
    match (own(&mut children[left].node, copied), node) {
        (Node::Leaf(left), Node::Leaf(mut right)) => left.append(&mut right),
        (Node::Inner(left), Node::Inner(mut right)) => left.append(&mut right),
        _ => panic!("neighbours have different depths: an invariant of the sequence is broken"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Item for u32 {
        fn sum(&self) -> Sum {
            Sum {
                count: 1,
                items: 1,
                bytes: (*self).into(),
                digest: u64::from(*self).wrapping_mul(u64::MAX),
            }
        }
    }

    /// An item that counts how often it is read.
    impl Item for &std::cell::Cell<usize> {
        fn sum(&self) -> Sum {
            self.set(self.get() + 1);
            Sum { count: 1, items: 1, ..Sum::default() }
        }
    }

    #[test]
    fn a_comparison_reads_no_item_that_both_copies_share() {
        let (reads, mut later) = (std::cell::Cell::new(0), Sequence::default());
        (0..1000).for_each(|at| later.insert(at, &reads));
        let earlier = later.clone();
        later.insert(500, &reads);
        reads.set(0);
        let parts = |stretch| if let Stretch::Shared(_, parts) = stretch { parts } else { 1 };
        let sums = earlier.stretches(&later).map(|all| all.map(parts).sum::<usize>());
        assert_eq!((sums, reads.get()), ([1000, 1001], 0));
    }

    #[derive(Debug, Clone)]
    enum Step {
        Insert(usize, u32),
        Push(u32),
        Remove(usize),
        RemoveRange(usize, usize),
        Freeze,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (any::<usize>(), any::<u32>()).prop_map(|(at, item)| Step::Insert(at, item)),
            4 => any::<u32>().prop_map(Step::Push),
            2 => any::<u32>().prop_map(|item| Step::Insert(0, item)),
            7 => any::<usize>().prop_map(Step::Remove),
            1 => (any::<usize>(), any::<usize>()).prop_map(|(from, to)| Step::RemoveRange(from, to)),
            1 => Just(Step::Freeze),
        ]
    }

    proptest! {
        #[test]
        fn a_sequence_is_a_list(steps in prop::collection::vec(step(), 0..600)) {
            let (mut list, mut sequence) = (Vec::new(), Sequence::default());
            let mut frozen = Vec::new();
            for step in steps {
                match step {
                    Step::Insert(at, item) => {
                        let at = at % (list.len() + 1);
                        list.insert(at, item);
                        sequence.insert(at, item);
                    }
                    Step::Push(item) => {
                        list.push(item);
                        sequence.insert(sequence.len(), item);
                    }
                    Step::Remove(at) if !list.is_empty() => {
                        let at = at % list.len();
                        prop_assert_eq!(sequence.remove(at), Some(list.remove(at)));
                    }
                    Step::Remove(at) => prop_assert_eq!(sequence.remove(at), None),
                    Step::RemoveRange(from, to) => {
                        let (from, to) = (from % (list.len() + 1), to % (list.len() + 1));
                        let places = from.min(to)..from.max(to);
                        list.drain(places.clone());
                        sequence.remove_range(places);
                    }
                    Step::Freeze => frozen.push((list.clone(), sequence.clone())),
                }
                sequence.check_invariants();
                prop_assert_eq!(sequence.len(), list.len());
            }
            frozen.push((list, sequence));
            for (list, sequence) in &frozen {
                prop_assert!(sequence.iter().eq(list));
                let (from, to) = (list.len() / 3, list.len() - list.len() / 4);
                prop_assert!(sequence.range(from..to).eq(&list[from..to]));
                prop_assert!(sequence.backwards(from..to).eq(list[from..to].iter().rev()));
                prop_assert_eq!(sequence.get(from), list.get(from));
                prop_assert_eq!(sequence.get(list.len()), None);
            }
        }

        #[test]
        fn a_sorted_sequence_finds_its_items(
            items in prop::collection::vec(0_u32..900, 0..2500),
            mut gone in prop::collection::vec(0_u32..900, 0..900),
        ) {
            let (mut list, mut sequence) = (Vec::new(), Sequence::default());
            for item in items {
                let place = sequence.search(|one: &u32| one.cmp(&item));
                prop_assert_eq!(place, list.binary_search(&item));
                match place {
                    Err(at) => {
                        list.insert(at, item);
                        sequence.insert(at, item);
                    }
                    Ok(at) if at % 4 == 0 => sequence.replace(at, item),
                    Ok(at) if at % 16 == 1 => {
                        list.drain(at / 4..at);
                        sequence.remove_range(at / 4..at);
                    }
                    Ok(at) => {
                        list.remove(at);
                        sequence.remove(at);
                    }
                }
                sequence.check_invariants();
                let below = sequence.partition_point(|one| *one < item);
                prop_assert_eq!(below, list.partition_point(|one| *one < item));
            }
            gone.sort_unstable();
            gone.dedup();
            let frozen = sequence.clone();
            sequence.remove_all(&gone, u32::cmp);
            sequence.check_invariants();
            prop_assert!(sequence.iter().eq(list.iter().filter(|one| !gone.contains(one))));
            prop_assert!(frozen.iter().eq(&list));
        }
    }
}
