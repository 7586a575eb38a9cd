//! The pops of a connection whose replies the socket has not taken yet. They go back if it never
//! does.

use std::collections::VecDeque;

use crate::execution::blocking::unsent::UnsentPop;

#[derive(Default)]
pub(super) struct UnsentPops {
    /// The bytes that were sent since this began to count.
    sent: usize,
    /// Each with the value of `sent` at the end of its reply.
    pops: VecDeque<(usize, UnsentPop)>,
    /// Their memory.
    bytes: usize,
}

impl UnsentPops {
    /// Adds a pop whose reply ends after so many further bytes.
    pub(super) fn push(&mut self, pop: UnsentPop, unsent_bytes: usize) {
        self.bytes += pop.bytes;
        self.pops.push_back((self.sent + unsent_bytes, pop));
    }

    /// Adds a pop whose client gets an error instead. All later pops must be added in this way.
    pub(super) fn push_undone(&mut self, pop: UnsentPop) {
        self.bytes += pop.bytes;
        self.pops.push_back((usize::MAX, pop));
    }

    /// Counts bytes that were sent.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.sent += bytes;
        let whole = self.pops.partition_point(|(end, _)| *end <= self.sent);
        for (_, pop) in self.pops.drain(..whole) {
            self.bytes -= pop.bytes;
        }
    }

    /// The memory of the pops.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for UnsentPops {
    fn drop(&mut self) {
        UnsentPop::put_back(self.pops.drain(..).map(|(_, pop)| pop).collect());
    }
}
