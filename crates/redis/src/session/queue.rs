//! A client's transaction state: the commands that it has queued since MULTI, and its watched keys.
//!
//! Once a transaction is large, its commands on data are *packed* into shared buffers. The other
//! commands stay in a plain list, and [`Queue::all`] merges both into the original order.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use crate::{
    protocol::{
        request::{bytes_of_copy, copied},
        words::{pack_words, unpack_words},
    },
    state::{Compare, ValueLimit},
};

/// A client's watched keys, and its commands since MULTI.
#[derive(Default)]
pub(crate) struct Transactions {
    /// For each watched key, the condition that it is unchanged.
    pub(crate) watched: Vec<Compare>,
    /// Set between MULTI and EXEC.
    pub(crate) queue: Option<Queue>,
}

/// The commands since MULTI, with running totals for the limits of a transaction.
#[derive(Default)]
pub(crate) struct Queue {
    /// The commands that are not packed.
    pub(crate) commands: Vec<Vec<Bytes>>,
    /// Set once the transaction is large.
    pub(crate) packed: Option<Box<Packed>>,
    /// The memory that all commands take, packed or not.
    pub(crate) bytes: usize,
    /// The memory that the arguments of script calls take.
    pub(crate) script_bytes: usize,
    /// The number of arguments of all commands, and of the keys among them.
    pub(crate) arguments: usize,
    pub(crate) keys: usize,
    /// The number of operations of the commands that may write, and the bytes of their keys and
    /// values. A read-modify-write counts as one operation.
    pub(crate) steps: usize,
    pub(crate) payload: usize,
    /// Whether any command may write.
    pub(crate) writes: bool,
    /// Whether a command was refused, so that EXEC must fail.
    pub(crate) is_broken: bool,
}

/// The commands on data in a large transaction. Packed, they take a fraction of the memory.
pub(crate) struct Packed {
    /// Runs of consecutive packed commands, each with the number of unpacked commands before it.
    pub(crate) runs: Vec<(usize, Vec<Bytes>)>,
    /// The cluster's value limit when the transaction became large.
    pub(crate) limit: ValueLimit,
    /// The memory that the packed commands take.
    pub(crate) bytes: usize,
    /// The unused rest of the buffer that small commands share.
    buffer: BytesMut,
}

impl Packed {
    /// The size of a buffer that small commands share.
    const BUFFER_BYTES: usize = 64 * 1024;
    /// What a command takes in a list that grows by doubling, on average.
    const PLACE_BYTES: usize = size_of::<Bytes>() * 3 / 2;

    /// Adds a command that follows `place` unpacked commands. Returns the memory that it takes.
    fn push(&mut self, place: usize, arguments: &[Bytes]) -> usize {
        let mut words = pack_words(arguments);
        if words.len() <= Self::BUFFER_BYTES / 16 {
            if self.buffer.capacity() < words.len() {
                self.buffer = BytesMut::with_capacity(Self::BUFFER_BYTES);
            }
            self.buffer.extend_from_slice(&words);
            words = self.buffer.split().freeze();
        }
        let bytes = Self::PLACE_BYTES + words.len();
        self.bytes += bytes;
        match self.runs.last_mut() {
            Some((last, run)) if *last == place => run.push(words),
            _ => self.runs.push((place, vec![words])),
        }
        bytes
    }
}

impl Queue {
    /// Adds a command. It is copied, because it shares a buffer with all that was read beside it.
    pub(crate) fn push(&mut self, arguments: &[Bytes], is_on_data: bool) {
        self.bytes += match self.packed.as_mut().filter(|_| is_on_data) {
            Some(packed) => packed.push(self.commands.len(), arguments),
            None => {
                self.commands.push(copied(arguments));
                bytes_of_copy(arguments)
            }
        };
    }

    /// Packs the commands on data, also those that come later.
    pub(crate) fn pack(&mut self, limit: ValueLimit, is_on_data: impl Fn(&[Bytes]) -> bool) {
        let packed = Packed { runs: Vec::new(), limit, bytes: 0, buffer: BytesMut::new() };
        (self.packed, self.bytes) = (Some(Box::new(packed)), 0);
        for words in std::mem::take(&mut self.commands) {
            self.push(&words, is_on_data(&words));
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.packed.is_some()
    }

    fn runs(&self) -> &[(usize, Vec<Bytes>)] {
        self.packed.as_ref().map_or(&[], |packed| &packed.runs)
    }

    /// The number of commands.
    pub(crate) fn len(&self) -> usize {
        self.commands.len() + self.runs().iter().map(|(_, run)| run.len()).sum::<usize>()
    }

    /// All commands, in order.
    pub(crate) fn all(&self) -> impl Iterator<Item = Cow<'_, [Bytes]>> {
        let mut runs = self.runs().iter().peekable();
        (0..=self.commands.len()).flat_map(move |place| {
            let run = runs.next_if(|(at, _)| *at == place).into_iter().flat_map(|(_, run)| run);
            let other = self.commands.get(place).map(|words| Cow::Borrowed(&words[..]));
            run.map(|words| Cow::Owned(unpack_words(words))).chain(other)
        })
    }

    /// Makes EXEC fail, and drops the commands, which will never run.
    pub(crate) fn break_off(&mut self) {
        self.is_broken = true;
        (self.commands, self.packed) = (Vec::new(), None);
    }
}

impl Transactions {
    pub(crate) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Whether the node keeps the next commands for EXEC.
    pub(crate) fn is_queueing(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| !queue.is_broken)
    }

    /// Whether the client has sent WATCH or MULTI.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_watching() || self.is_open()
    }

    /// The number of commands since MULTI.
    pub(crate) fn queued(&self) -> Option<usize> {
        self.queue.as_ref().map(Queue::len)
    }

    /// The memory that all of it takes.
    pub(crate) fn kept_bytes(&self) -> usize {
        let Self { watched, queue } = self;
        let queued = queue.as_ref().filter(|queue| !queue.is_broken).map_or(0, |queue| queue.bytes);
        let keys = watched.iter().map(|one| size_of::<Compare>() + one.key.len());
        queued + keys.sum::<usize>()
    }

    /// Whether EXEC would run a command that may write.
    pub(crate) fn writes(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.writes)
    }

    pub(crate) fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }
}
