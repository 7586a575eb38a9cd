//! The copy-on-write B+tree behind `RecordMap`, `DeadlineIndex` and `OrderQueue`. A clone is a
//! *frozen copy*: it shares all nodes, and later writes copy the nodes on their path.
//!
//! # Invariants
//! 1. All leaves have the same depth.
//! 2. Records are strictly ascending, within each leaf and across leaves.
//! 3. An inner node has one separator fewer than children. The records of child `i` are at least
//!    separator `i - 1` and less than separator `i`.
//! 4. Only the root may be empty. A leaf has at most [`LEAF_MAX`] records, an inner node at most
//!    [`INNER_MAX`] children, and an inner root at least two.
//! 5. `len` is the number of records.
//!
//! Each [`Leaf`] type decides how it stores and finds its records.

use std::fmt;

use triomphe::Arc;

use super::{
    INNER_MAX, LEAF_MAX, Record,
    shared::{Branch, divide},
};

/// Approximate bytes per item in a node, besides the item itself: a pointer and its search index.
const ITEM_BYTES: usize = 24;

/// The sorted bounds between the children of an inner node.
pub(super) trait Separators: Clone + Default {
    /// The type to look up.
    type Key<'a>: Copy;
    /// An owned separator, to move between nodes.
    type One;

    fn len(&self) -> usize;
    /// The index of the child for a key: the number of separators up to and including the key.
    fn child_of(&self, key: Self::Key<'_>) -> usize;
    fn insert(&mut self, at: usize, one: Self::One);
    fn remove(&mut self, at: usize) -> Self::One;
    /// Keeps the separators before `at`. Returns the one at `at` and those after it.
    fn split(&mut self, at: usize) -> (Self::One, Self);
    fn append(&mut self, between: Self::One, right: Self);
    fn key(&self, at: usize) -> Self::Key<'_>;
    /// Panics if the separators are not ascending or their search index is wrong.
    fn check(&self);
}

/// A leaf: sorted records with an index for fast searches.
pub(super) trait Leaf: Clone + Default {
    type Separators: Separators;

    fn len(&self) -> usize;
    /// Keeps the records before `at` and returns the rest.
    fn split_off(&mut self, at: usize) -> Self;
    fn append(&mut self, right: Self);
    /// Whether the right neighbour's records may move into this leaf. The caller checks their
    /// number.
    fn may_merge(&self, _right: &Self) -> bool {
        true
    }
    /// A separator between two neighbours. Neither may be empty.
    fn between(&self, right: &Self) -> <Self::Separators as Separators>::One;
    /// Panics if records are not ascending or out of bounds, or if the search index is wrong.
    fn check(&self, low: Option<Key<'_, Self>>, high: Option<Key<'_, Self>>);
}

/// The type by which a leaf's records are looked up.
pub(super) type Key<'a, L> = <<L as Leaf>::Separators as Separators>::Key<'a>;
type Separator<L> = <<L as Leaf>::Separators as Separators>::One;

/// The tree. A clone is a cheap, frozen copy.
pub(super) struct Tree<L: Leaf> {
    pub(super) root: Arc<Node<L>>,
    pub(super) len: usize,
    /// Approximate bytes of the nodes copied since [`Tree::take_copied`], because frozen copies
    /// share them.
    copied: usize,
}

#[derive(Clone)]
pub(super) enum Node<L: Leaf> {
    Leaf(L),
    Inner(Inner<L>),
}

pub(super) struct Inner<L: Leaf> {
    pub(super) separators: L::Separators,
    pub(super) children: Vec<Arc<Node<L>>>,
}

impl<L: Leaf> Clone for Inner<L> {
    fn clone(&self) -> Self {
        Self { separators: self.separators.clone(), children: self.children.clone() }
    }
}

impl<L: Leaf> Clone for Tree<L> {
    fn clone(&self) -> Self {
        Self { root: Arc::clone(&self.root), len: self.len, copied: self.copied }
    }
}

impl<L: Leaf> Default for Tree<L> {
    fn default() -> Self {
        Self { root: Arc::new(Node::Leaf(L::default())), len: 0, copied: 0 }
    }
}

impl<L: Leaf> fmt::Debug for Tree<L> {
    /// Only the size: a log line has no use for ten million keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tree").field("len", &self.len).finish_non_exhaustive()
    }
}

impl<L: Leaf> Tree<L> {
    pub(super) fn leaf(&self, key: Key<'_, L>) -> &L {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Inner(inner) => node = &inner.children[inner.separators.child_of(key)],
            }
        }
    }

    pub(super) fn first_leaf(&self) -> &L {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Inner(inner) => node = &inner.children[0],
            }
        }
    }

    /// The leaf for a key, to change without adding or removing records.
    pub(super) fn leaf_mut(&mut self, key: Key<'_, L>) -> &mut L {
        let mut node = own(&mut self.root, &mut self.copied);
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Inner(inner) => {
                    let at = inner.separators.child_of(key);
                    node = own(&mut inner.children[at], &mut self.copied);
                }
            }
        }
    }

    /// Calls `put` to insert a record into the leaf for a key. `put` returns the replaced record,
    /// and the new right neighbour if it split the leaf.
    pub(super) fn insert(
        &mut self,
        key: Key<'_, L>,
        put: impl FnOnce(&mut L) -> (Option<Record>, Option<L>),
    ) -> Option<Record> {
        let root = own(&mut self.root, &mut self.copied);
        let (previous, right) = insert_into(root, key, put, &mut self.copied);
        if let Some((separator, right)) = right {
            let left = std::mem::replace(&mut self.root, Arc::new(Node::Leaf(L::default())));
            let mut separators = L::Separators::default();
            separators.insert(0, separator);
            self.root = Arc::new(Node::Inner(Inner { separators, children: vec![left, right] }));
        }
        self.len += usize::from(previous.is_none());
        previous
    }

    /// Calls `take` to remove one existing record from the leaf for a key.
    pub(super) fn remove<R>(&mut self, key: Key<'_, L>, take: impl FnOnce(&mut L) -> R) -> R {
        let root = own(&mut self.root, &mut self.copied);
        let removed = remove_from(root, key, take, &mut self.copied);
        self.len -= 1;
        while let Node::Inner(inner) = &*self.root {
            self.root = match inner.children.as_slice() {
                [] => Arc::new(Node::Leaf(L::default())),
                [only] => Arc::clone(only),
                _ => break,
            };
        }
        removed
    }

    /// Frees the tree node by node, and calls `rest` after each, so that the caller can throttle.
    /// Nodes that a frozen copy shares stay.
    pub(super) fn dismantle(self, rest: &mut dyn FnMut()) {
        dismantle(self.root, rest);
    }

    /// The leaves in order. The iterator lets go of each node as it passes, so a frozen copy
    /// retains only what is still to come.
    pub(super) fn into_leaves(self) -> impl Iterator<Item = Arc<Node<L>>> {
        let mut rest = vec![self.root];
        std::iter::from_fn(move || {
            loop {
                let node = rest.pop()?;
                match &*node {
                    Node::Leaf(_) => return Some(node),
                    Node::Inner(inner) => rest.extend(inner.children.iter().rev().cloned()),
                }
            }
        })
    }

    /// Approximate bytes of the nodes copied since the last call. Frozen copies keep that much
    /// memory alive, besides records.
    pub(super) fn take_copied(&mut self) -> usize {
        std::mem::take(&mut self.copied)
    }

    pub(super) fn iter(&self) -> Range<'_, L> {
        Range::new(self.end(false), self.end(true))
    }

    /// For this tree and for a later copy of it, the leaves that the other tree does not share.
    pub(super) fn own_leaves<'a>(&'a self, later: &'a Self) -> [impl Iterator<Item = &'a L>; 2] {
        divide([Some(&*self.root), Some(&*later.root)]).map(|nodes| {
            nodes.into_iter().filter_map(|node| match node {
                (Node::Leaf(leaf), false) => Some(leaf),
                _ => None,
            })
        })
    }

    /// A cursor in the leaf for a key, at the position that `place` returns.
    pub(super) fn seek(&self, key: Key<'_, L>, place: impl FnOnce(&L) -> usize) -> Cursor<'_, L> {
        let mut path = Vec::new();
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return Cursor { path, leaf, at: place(leaf) },
                Node::Inner(inner) => {
                    let at = inner.separators.child_of(key);
                    path.push(Descent { inner, at });
                    node = &inner.children[at];
                }
            }
        }
    }

    /// Any record, each with the same probability: a leaf and a position in it. `random` returns a
    /// number below its argument.
    ///
    /// A random walk from the root would prefer the records of sparse nodes. So below the root, the
    /// walk chooses among all slots of a full node, and restarts if the slot is empty (rejection
    /// sampling).
    pub(super) fn any(&self, mut random: impl FnMut(usize) -> usize) -> Option<(&L, usize)> {
        if self.len == 0 {
            return None;
        }
        loop {
            let (mut node, mut at) = (&*self.root, random(self.root.items()));
            while at < node.items() {
                match node {
                    Node::Leaf(leaf) => return Some((leaf, at)),
                    Node::Inner(inner) => node = &inner.children[at],
                }
                at = random(node.items_max());
            }
        }
    }

    /// A cursor before the first record or after the last.
    pub(super) fn end(&self, last: bool) -> Cursor<'_, L> {
        let mut path = Vec::new();
        let leaf = descend(&self.root, last, &mut path);
        Cursor { path, leaf, at: if last { leaf.len() } else { 0 } }
    }

    pub(super) fn check_invariants(&self) {
        if let Node::Inner(inner) = &*self.root {
            let children = inner.children.len();
            assert!(children >= 2, "an inner root of the map has {children} children");
        }
        let (records, _) = check_node(&self.root, None, None, true);
        assert_eq!(records, self.len, "the map counts {} records and has {records}", self.len);
    }
}

fn dismantle<L: Leaf>(node: Arc<Node<L>>, rest: &mut dyn FnMut()) {
    if let Ok(Node::Inner(inner)) = Arc::try_unwrap(node) {
        inner.children.into_iter().for_each(|child| dismantle(child, rest));
    }
    rest();
}

/// An inner node on the path to a leaf.
struct Descent<'a, L: Leaf> {
    inner: &'a Inner<L>,
    /// The index of the child taken.
    at: usize,
}

/// A position between two records of a leaf.
pub(super) struct Cursor<'a, L: Leaf> {
    /// The path from the root.
    path: Vec<Descent<'a, L>>,
    leaf: &'a L,
    at: usize,
}

impl<L: Leaf> Cursor<'_, L> {
    /// Moves to the start of the next leaf, or to the end of the previous one. Returns `false` if
    /// there is none.
    fn next_leaf(&mut self, back: bool) -> bool {
        while let Some(Descent { inner, at }) = self.path.pop() {
            let next = if back { at.checked_sub(1) } else { Some(at + 1) };
            let Some((next, node)) = next.and_then(|next| Some((next, inner.children.get(next)?)))
            else {
                continue;
            };
            self.path.push(Descent { inner, at: next });
            self.leaf = descend(node, back, &mut self.path);
            self.at = if back { self.leaf.len() } else { 0 };
            return true;
        }
        false
    }
}

fn descend<'a, L: Leaf>(
    mut node: &'a Node<L>,
    last: bool,
    path: &mut Vec<Descent<'a, L>>,
) -> &'a L {
    loop {
        match node {
            Node::Leaf(leaf) => return leaf,
            Node::Inner(inner) => {
                let at = if last { inner.children.len() - 1 } else { 0 };
                path.push(Descent { inner, at });
                node = &inner.children[at];
            }
        }
    }
}

/// The records between two cursors, from either end. Each item is a leaf and a position in it.
pub(super) struct Range<'a, L: Leaf> {
    front: Cursor<'a, L>,
    back: Cursor<'a, L>,
    /// Whether both cursors are in the same leaf.
    joined: bool,
}

impl<'a, L: Leaf> Range<'a, L> {
    /// The leaf of `front` must not come after the leaf of `back`. Within one leaf it may, and then
    /// the range is empty.
    pub(super) fn new(front: Cursor<'a, L>, back: Cursor<'a, L>) -> Self {
        let joined = std::ptr::eq(front.leaf, back.leaf);
        Self { front, back, joined }
    }
}

impl<'a, L: Leaf> Iterator for Range<'a, L> {
    type Item = (&'a L, usize);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (leaf, at) = (self.front.leaf, self.front.at);
            let end = if self.joined { self.back.at } else { leaf.len() };
            if at < end {
                self.front.at += 1;
                return Some((leaf, at));
            }
            if self.joined || !self.front.next_leaf(false) {
                return None;
            }
            self.joined = std::ptr::eq(self.front.leaf, self.back.leaf);
        }
    }
}

impl<L: Leaf> DoubleEndedIterator for Range<'_, L> {
    fn next_back(&mut self) -> Option<Self::Item> {
        loop {
            let (leaf, at) = (self.back.leaf, self.back.at);
            let start = if self.joined { self.front.at } else { 0 };
            if at > start {
                self.back.at -= 1;
                return Some((leaf, at - 1));
            }
            if self.joined || !self.back.next_leaf(true) {
                return None;
            }
            self.joined = std::ptr::eq(self.front.leaf, self.back.leaf);
        }
    }
}

/// A node to change. If a frozen copy shares it, this copies the node and counts its bytes.
fn own<'a, L: Leaf>(node: &'a mut Arc<Node<L>>, copied: &mut usize) -> &'a mut Node<L> {
    if !node.is_unique() {
        *copied += node.bytes();
    }
    Arc::make_mut(node)
}

/// The separator and the new right neighbour of a node that had to split.
type Split<L> = Option<(Separator<L>, Arc<Node<L>>)>;

/// Inserts a record below `node`. Returns the new right neighbour if `node` had to split.
fn insert_into<L: Leaf>(
    node: &mut Node<L>,
    key: Key<'_, L>,
    put: impl FnOnce(&mut L) -> (Option<Record>, Option<L>),
    copied: &mut usize,
) -> (Option<Record>, Split<L>) {
    match node {
        Node::Leaf(leaf) => {
            let (previous, right) = put(leaf);
            (previous, right.map(|right| (leaf.between(&right), Arc::new(Node::Leaf(right)))))
        }
        Node::Inner(inner) => {
            let at = inner.separators.child_of(key);
            let child = own(&mut inner.children[at], copied);
            let (previous, split) = insert_into(child, key, put, copied);
            (previous, split.and_then(|(separator, right)| inner.add(at, separator, right)))
        }
    }
}

impl<L: Leaf> Inner<L> {
    /// Adds a child after child `at`. If the node was full, returns its new right neighbour: half
    /// of the children, or only the new one if it comes last. So keys that arrive in order, as from
    /// a snapshot, fill their nodes.
    fn add(&mut self, at: usize, separator: Separator<L>, right: Arc<Node<L>>) -> Split<L> {
        let last = at + 1 == self.children.len();
        self.separators.insert(at, separator);
        self.children.insert(at + 1, right);
        if self.children.len() <= INNER_MAX {
            return None;
        }
        let middle = if last { INNER_MAX } else { self.children.len() / 2 };
        let children = self.children.split_off(middle);
        self.children.shrink_to_fit();
        let (separator, separators) = self.separators.split(middle - 1);
        Some((separator, Arc::new(Node::Inner(Self { separators, children }))))
    }

    /// Merges a small child with a neighbour if the result has room to grow. Removes the child if
    /// it is empty.
    fn mend(&mut self, at: usize) {
        if self.children[at].items() > self.children[at].items_max() / 2 {
            return;
        }
        if at + 1 < self.children.len() && fit(&self.children[at], &self.children[at + 1]) {
            self.merge(at);
        } else if at > 0 && fit(&self.children[at - 1], &self.children[at]) {
            self.merge(at - 1);
        } else if self.children[at].items() == 0 {
            self.children.remove(at);
            if self.separators.len() > 0 {
                self.separators.remove(at.saturating_sub(1));
            }
        }
    }

    fn merge(&mut self, at: usize) {
        let node = self.children.remove(at + 1);
        let separator = self.separators.remove(at);
        let node = Arc::try_unwrap(node).unwrap_or_else(|shared| Node::clone(&shared));
        match (Arc::make_mut(&mut self.children[at]), node) {
            (Node::Leaf(left), Node::Leaf(right)) => left.append(right),
            (Node::Inner(left), Node::Inner(mut right)) => {
                left.separators.append(separator, right.separators);
                left.children.append(&mut right.children);
            }
            (Node::Leaf(_), Node::Inner(_)) | (Node::Inner(_), Node::Leaf(_)) => {
                panic!("neighbours have different depths: the map's first invariant is broken")
            }
        }
    }
}

/// Removes a record below `node`. This may leave `node` empty; its parent then repairs that.
fn remove_from<L: Leaf, R>(
    node: &mut Node<L>,
    key: Key<'_, L>,
    take: impl FnOnce(&mut L) -> R,
    copied: &mut usize,
) -> R {
    match node {
        Node::Leaf(leaf) => take(leaf),
        Node::Inner(inner) => {
            let at = inner.separators.child_of(key);
            let child = own(&mut inner.children[at], copied);
            let removed = remove_from(child, key, take, copied);
            inner.mend(at);
            removed
        }
    }
}

/// Whether two neighbours would have room to grow after a merge.
fn fit<L: Leaf>(left: &Node<L>, right: &Node<L>) -> bool {
    let few = left.items() + right.items() <= left.items_max() / 2;
    few && match (left, right) {
        // Without children, an inner node has no separator to merge.
        (Node::Inner(left), Node::Inner(right)) => {
            !left.children.is_empty() && !right.children.is_empty()
        }
        (Node::Leaf(left), Node::Leaf(right)) => left.may_merge(right),
        _ => false,
    }
}

impl<L: Leaf> Branch for &Node<L> {
    fn branches(self) -> impl Iterator<Item = Self> {
        let children = match self {
            Node::Leaf(_) => &[][..],
            Node::Inner(inner) => &inner.children,
        };
        children.iter().map(|child| &**child)
    }

    fn address(self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}

impl<L: Leaf> Node<L> {
    pub(super) fn as_leaf(&self) -> Option<&L> {
        if let Self::Leaf(leaf) = self { Some(leaf) } else { None }
    }

    fn items(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.len(),
            Self::Inner(inner) => inner.children.len(),
        }
    }

    /// Approximate size of the node, without its records.
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.items() * ITEM_BYTES
    }

    fn items_max(&self) -> usize {
        match self {
            Self::Leaf(_) => LEAF_MAX,
            Self::Inner(_) => INNER_MAX,
        }
    }
}

/// Checks all nodes below `node`. Returns the number of records and the depth.
fn check_node<'a, L: Leaf>(
    node: &'a Node<L>,
    low: Option<Key<'a, L>>,
    high: Option<Key<'a, L>>,
    root: bool,
) -> (usize, usize) {
    assert!(node.items() <= node.items_max(), "a node of the map has {} items", node.items());
    assert!(root || node.items() > 0, "a node of the map is empty");
    match node {
        Node::Leaf(leaf) => {
            leaf.check(low, high);
            (leaf.len(), 0)
        }
        Node::Inner(inner) => {
            let separators = &inner.separators;
            separators.check();
            assert_eq!(
                separators.len() + 1,
                inner.children.len(),
                "an inner node needs one separator fewer than children"
            );
            let mut total = 0;
            let mut depths = Vec::new();
            for (at, child) in inner.children.iter().enumerate() {
                let low = at.checked_sub(1).map(|at| separators.key(at)).or(low);
                let high = (at < separators.len()).then(|| separators.key(at)).or(high);
                let (records, depth) = check_node(child, low, high, false);
                total += records;
                depths.push(depth);
            }
            assert!(
                depths.iter().all(|depth| *depth == depths[0]),
                "the map's leaves have different depths"
            );
            (total, depths[0] + 1)
        }
    }
}
