//! Compares two frozen copies of a copy-on-write tree: finds the subtrees that they share, and
//! pairs their other items.
//!
//! A change copies only the nodes on its path. So two copies differ only where their pointers
//! differ, and the cost of a comparison grows with the changes between them.

// lookup only: by the addresses of nodes
use std::{cmp::Ordering, collections::HashSet};

/// A reference to a node of a tree whose leaves all have the same depth.
pub(super) trait Branch: Copy {
    /// Its children; none for a leaf.
    fn branches(self) -> impl Iterator<Item = Self>;

    /// Where the node is in memory.
    fn address(self) -> usize;
}

/// A node, and whether the other tree shares it. A node that is not shared is a leaf.
pub(super) type Marked<N> = (N, bool);

/// Divides each of two trees into shared subtrees and unshared leaves, in the order of their items.
/// Descends both trees level by level, and expands only the nodes that the other tree lacks.
pub(super) fn divide<N: Branch>(roots: [Option<N>; 2]) -> [Vec<Marked<N>>; 2] {
    let height = |root| std::iter::successors(root, |node: &N| node.branches().next()).count();
    let heights = roots.map(height);
    let mut rows = roots.map(|root| Vec::from_iter(root.map(|root| (root, false))));
    for level in (1..=heights[0].max(heights[1])).rev() {
        // lookup only: never iterated
        let own = |row: &Vec<Marked<N>>| -> HashSet<usize> {
            row.iter().filter(|(_, shared)| !shared).map(|(node, _)| node.address()).collect()
        };
        let others = [own(&rows[1]), own(&rows[0])];
        for ((row, others), height) in rows.iter_mut().zip(others).zip(heights) {
            // The lower tree waits until the other one has come down to its root.
            if height < level {
                continue;
            }
            let mut next = Vec::with_capacity(row.len());
            for (node, shared) in row.drain(..) {
                let shared = shared || others.contains(&node.address());
                if shared || level == 1 {
                    next.push((node, shared));
                } else {
                    next.extend(node.branches().map(|child| (child, false)));
                }
            }
            *row = next;
        }
    }
    rows
}

/// Joins two sorted iterators. Equal items form a pair, and any other item is paired with `None`.
pub(crate) fn pairs<T>(
    old: impl Iterator<Item = T>,
    new: impl Iterator<Item = T>,
    order: impl Fn(&T, &T) -> Ordering,
) -> impl Iterator<Item = (Option<T>, Option<T>)> {
    let (mut old, mut new) = (old.peekable(), new.peekable());
    std::iter::from_fn(move || {
        let order = match (old.peek(), new.peek()) {
            (None, None) => return None,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => order(old, new),
        };
        Some((old.next_if(|_| order.is_le()), new.next_if(|_| order.is_ge())))
    })
}
