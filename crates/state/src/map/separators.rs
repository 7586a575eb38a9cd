//! Separators between the children of an inner node: byte strings in one buffer, or numbers.

use super::tree::Separators;

/// Byte strings in one contiguous buffer, so copying a node copies plain memory.
///
/// Each string has a head: the eight bytes after the common prefix of all strings, as a number. A
/// search compares heads and looks at the strings only where the heads are equal.
#[derive(Clone, Default)]
pub(super) struct ByteSeparators {
    /// Length of the common prefix of all strings.
    prefix: usize,
    heads: Vec<u64>,
    /// End of each string in `bytes`.
    ends: Vec<u32>,
    bytes: Vec<u8>,
}

/// The first eight bytes as a number with the same order. Shorter strings are padded with zeros.
fn head(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_be_bytes(*word),
        // A copy of unknown length would be a call.
        None => {
            (0..).zip(bytes).fold(0, |word, (at, byte)| word | u64::from(*byte) << (56 - 8 * at))
        }
    }
}

/// Length of the common prefix of two strings.
pub(super) fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl ByteSeparators {
    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    fn get(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    fn common_prefix(&self) -> usize {
        match self.ends.len() {
            0 => 0,
            n => common(self.get(0), self.get(n - 1)),
        }
    }

    /// Recomputes the heads if the common prefix has changed.
    fn refresh(&mut self) {
        let prefix = self.common_prefix();
        if prefix != self.prefix {
            self.prefix = prefix;
            for at in 0..self.heads.len() {
                self.heads[at] = head(&self.get(at)[prefix..]);
            }
        }
    }

    fn fit(&mut self) {
        self.heads.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.bytes.shrink_to_fit();
    }
}

impl Separators for ByteSeparators {
    type Key<'a> = &'a [u8];
    type One = Vec<u8>;

    fn len(&self) -> usize {
        self.ends.len()
    }

    fn child_of(&self, key: &[u8]) -> usize {
        let prefix = &self.bytes[..self.prefix];
        let Some((start, rest)) = key.split_at_checked(self.prefix) else {
            return if key < prefix { 0 } else { self.len() };
        };
        if !prefix.is_empty() && start != prefix {
            return if start < prefix { 0 } else { self.len() };
        }
        let head = head(rest);
        let mut low = self.heads.partition_point(|here| *here < head);
        if self.heads.get(low) != Some(&head) {
            return low;
        }
        let mut high = low + self.heads[low..].partition_point(|here| *here == head);
        while low < high {
            let middle = low.midpoint(high);
            if self.get(middle) <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    fn insert(&mut self, at: usize, one: Vec<u8>) {
        let start = self.start(at);
        let bytes = one.len() as u32;
        self.heads.insert(at, head(one.get(self.prefix..).unwrap_or_default()));
        self.bytes.splice(start..start, one);
        self.ends.insert(at, start as u32);
        self.ends[at..].iter_mut().for_each(|end| *end += bytes);
        self.refresh();
    }

    fn remove(&mut self, at: usize) -> Vec<u8> {
        let one: Vec<u8> = self.bytes.drain(self.start(at)..self.ends[at] as usize).collect();
        self.heads.remove(at);
        self.ends.remove(at);
        self.ends[at..].iter_mut().for_each(|end| *end -= one.len() as u32);
        self.refresh();
        one
    }

    fn split(&mut self, at: usize) -> (Vec<u8>, Self) {
        let (start, end) = (self.start(at), self.ends[at]);
        let mut right = Self {
            prefix: self.prefix,
            heads: self.heads[at + 1..].to_vec(),
            ends: self.ends[at + 1..].iter().map(|here| here - end).collect(),
            bytes: self.bytes[end as usize..].to_vec(),
        };
        let one = self.bytes[start..end as usize].to_vec();
        self.heads.truncate(at);
        self.ends.truncate(at);
        self.bytes.truncate(start);
        self.refresh();
        self.fit();
        right.refresh();
        (one, right)
    }

    fn append(&mut self, between: Vec<u8>, right: Self) {
        for one in std::iter::once(&between[..]).chain((0..right.len()).map(|at| right.get(at))) {
            self.bytes.extend_from_slice(one);
            self.ends.push(self.bytes.len() as u32);
        }
        self.prefix = self.common_prefix();
        self.heads = (0..self.len()).map(|at| head(&self.get(at)[self.prefix..])).collect();
    }

    fn key(&self, at: usize) -> &[u8] {
        self.get(at)
    }

    fn check(&self) {
        assert!(
            (1..self.len()).all(|at| self.get(at - 1) < self.get(at)),
            "separators are not in order"
        );
        assert_eq!(self.prefix, self.common_prefix(), "the separators have a wrong common prefix");
        let heads = (0..self.len()).map(|at| head(&self.get(at)[self.prefix..]));
        assert!(heads.eq(self.heads.iter().copied()), "the separators have wrong heads");
    }
}

impl Separators for Vec<u64> {
    type Key<'a> = u64;
    type One = u64;

    fn len(&self) -> usize {
        Vec::len(self)
    }

    fn child_of(&self, key: u64) -> usize {
        self.partition_point(|here| *here <= key)
    }

    fn insert(&mut self, at: usize, one: u64) {
        Vec::insert(self, at, one);
    }

    fn remove(&mut self, at: usize) -> u64 {
        Vec::remove(self, at)
    }

    fn split(&mut self, at: usize) -> (u64, Self) {
        let right = self.split_off(at + 1);
        let one = Vec::remove(self, at);
        self.shrink_to_fit();
        (one, right)
    }

    fn append(&mut self, between: u64, right: Self) {
        self.push(between);
        self.extend(right);
    }

    fn key(&self, at: usize) -> u64 {
        self[at]
    }

    fn check(&self) {
        assert!(self.is_sorted_by(|a, b| a < b), "separators are not in order");
    }
}
