//! A large string as a copy-on-write tree of pages, so that a change copies only its pages.
//!
//! # Invariants
//! 1. Each page is an allocation of its own, and never a slice of a larger one. So a string keeps
//!    no memory but that of its present bytes.
//! 2. The shape of a string depends only on its length: all pages but the last are full, and so are
//!    all children of a branch but the last. So the meter can count pages without seeing them.
//!
//! A flat list of pages would copy 4,096 pointers for a change of the largest string. The tree
//! copies at most 48.

use std::{collections::BTreeSet, iter, ops::Range};

use triomphe::Arc;

/// The size of a page of a string. It is a size class of the allocator, which so adds no rounding.
/// The meter counts pages, so a change needs a new feature level.
pub const PAGE_BYTES: usize = 16 * 1024;
/// The most children of a branch.
const CHILDREN: usize = 16;

/// Bytes in pages. A clone shares all of them.
#[derive(Clone)]
pub(crate) struct Pages(Arc<Node>);

#[derive(Clone)]
enum Node {
    Page(Box<[u8]>),
    /// Each child but the last has [`child_bytes`] of the `len` bytes.
    Branch {
        len: u32,
        children: Box<[Pages]>,
    },
}

/// The bytes of a full child of a branch with `len` bytes.
fn child_bytes(len: usize) -> usize {
    let mut bytes = PAGE_BYTES;
    while bytes * CHILDREN < len {
        bytes *= CHILDREN;
    }
    bytes
}

/// The bytes of the pages that a string of `len` bytes gets anew, if these `parts` are overwritten.
/// A part beyond the end adds the gap before it.
pub(crate) fn changed_bytes(len: usize, parts: impl Iterator<Item = Range<usize>>) -> usize {
    let (mut pages, mut end) = (BTreeSet::new(), len);
    for part in parts {
        pages.extend(part.start.min(end) / PAGE_BYTES..part.end.div_ceil(PAGE_BYTES));
        end = end.max(part.end);
    }
    pages.into_iter().map(|page| PAGE_BYTES.min(end - page * PAGE_BYTES)).sum()
}

impl Pages {
    /// A copy of `bytes`.
    pub(crate) fn new(bytes: &[u8]) -> Self {
        match bytes.len() {
            ..=PAGE_BYTES => Self::undivided(bytes),
            len => Self::branch(len, bytes.chunks(child_bytes(len)).map(Self::new).collect()),
        }
    }

    /// A copy of `bytes` as one page of any size, for a value that is no string, and so is never
    /// [overwritten](Self::overwrite).
    pub(super) fn undivided(bytes: &[u8]) -> Self {
        Self(Arc::new(Node::Page(bytes.into())))
    }

    fn branch(len: usize, children: Vec<Self>) -> Self {
        let len = u32::try_from(len).expect("a value has far less than 4 GiB");
        Self(Arc::new(Node::Branch { len, children: children.into() }))
    }

    pub(crate) fn len(&self) -> usize {
        match &*self.0 {
            Node::Page(bytes) => bytes.len(),
            Node::Branch { len, .. } => *len as usize,
        }
    }

    /// All bytes, if they are one page.
    pub(super) fn as_page(&self) -> Option<&[u8]> {
        if let Node::Page(bytes) = &*self.0 { Some(bytes) } else { None }
    }

    /// The pages that have these bytes, each with all its bytes and the wanted range of them.
    pub(super) fn pages(
        &self,
        Range { mut start, end }: Range<usize>,
    ) -> impl Iterator<Item = (&Self, &[u8], Range<usize>)> {
        iter::from_fn(move || {
            let (mut node, mut at) = (self, Some(start).filter(|start| *start < end)?);
            loop {
                match &*node.0 {
                    Node::Branch { len, children } => {
                        let each = child_bytes(*len as usize);
                        (node, at) = (&children[at / each], at % each);
                    }
                    Node::Page(bytes) => {
                        let wanted = at..bytes.len().min(at + end - start);
                        assert!(!wanted.is_empty(), "the range ends within the string");
                        start += wanted.len();
                        return Some((node, &bytes[..], wanted));
                    }
                }
            }
        })
    }

    /// Overwrites a part, in place where no clone shares the pages. Zeros fill a gap before it.
    pub(crate) fn overwrite(&mut self, at: usize, bytes: &[u8]) {
        self.grow(at + bytes.len());
        self.write(at, bytes);
    }

    /// Appends zeros until there are `len` bytes.
    fn grow(&mut self, len: usize) {
        if len <= self.len() {
            return;
        }
        let each = child_bytes(len);
        let mut children = match &*self.0 {
            Node::Page(old) if len <= PAGE_BYTES => {
                let mut page = Vec::with_capacity(len);
                page.extend_from_slice(old);
                page.resize(len, 0);
                return *self = Self(Arc::new(Node::Page(page.into())));
            }
            Node::Branch { len, children } if *len as usize > each => children.to_vec(),
            // The tree gets a new root.
            _ => vec![self.clone()],
        };
        for nth in children.len() - 1..len.div_ceil(each) {
            if nth == children.len() {
                children.push(Self::undivided(b""));
            }
            children[nth].grow(each.min(len - nth * each));
        }
        *self = Self::branch(len, children);
    }

    /// Overwrites existing bytes.
    fn write(&mut self, mut at: usize, mut bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        match Arc::make_mut(&mut self.0) {
            Node::Page(page) => page[at..at + bytes.len()].copy_from_slice(bytes),
            Node::Branch { len, children } => {
                let each = child_bytes(*len as usize);
                while let Some(part) = bytes.split_off(..bytes.len().min(each - at % each))
                    && !part.is_empty()
                {
                    children[at / each].write(at % each, part);
                    at += part.len();
                }
            }
        }
    }

    /// The bytes whose pages a `later` version of this string shares. Takes as long as the changes
    /// between the two.
    pub(super) fn shared_bytes(&self, later: &Self) -> usize {
        match (&*self.0, &*later.0) {
            _ if Arc::ptr_eq(&self.0, &later.0) => self.len(),
            (_, Node::Branch { len, children }) if self.len() <= child_bytes(*len as usize) => {
                self.shared_bytes(&children[0])
            }
            (Node::Branch { children, .. }, Node::Branch { children: later, .. }) => {
                iter::zip(children, later).map(|(own, later)| own.shared_bytes(later)).sum()
            }
            _ => 0,
        }
    }

    /// The same bytes in new allocations. With `only_last`, the other pages stay where they are.
    pub(super) fn reallocated(&self, only_last: bool) -> Self {
        let mut node = Node::clone(&self.0);
        if let Node::Branch { children, .. } = &mut node {
            let kept = if only_last { children.len() - 1 } else { 0 };
            children[kept..].iter_mut().for_each(|child| *child = child.reallocated(only_last));
        }
        Self(Arc::new(node))
    }
}
