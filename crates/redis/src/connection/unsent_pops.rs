//! The pops of a connection whose replies the socket has not taken yet. They go back if it never
//! does.
//!
//! A client that has closed its side may still read, as `nc` does, or may have given up while its
//! command waited in the socket. So its pops stay *in doubt* after they are sent. They go back if
//! its host answers the replies with a reset.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::execution::blocking::unsent::UnsentPop;

/// A client that gets so much without a reset is reading.
const MAX_DOUBTED_BYTES: usize = 1 << 20;
/// So is one whose socket still takes replies so long after the last pop in doubt.
const ROUND_TRIP: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct UnsentPops {
    /// The bytes that were sent since this began to count.
    sent: usize,
    /// Each with the value of `sent` at the end of its reply.
    pops: VecDeque<(usize, UnsentPop)>,
    /// Their memory.
    bytes: usize,
    /// The sent pops that are in doubt. `None` until the client has closed its side.
    doubted: Option<Vec<UnsentPop>>,
    doubted_bytes: usize,
    doubted_at: Option<Instant>,
}

impl UnsentPops {
    /// Adds a pop whose reply ends after so many further bytes.
    pub(super) fn push(&mut self, pop: UnsentPop, unsent_bytes: usize) {
        self.bytes += pop.bytes;
        self.pops.push_back((self.sent + unsent_bytes, pop));
    }

    /// Counts bytes that were sent.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.sent += bytes;
        let is_old = self.doubted_at.is_some_and(|at| at.elapsed() > ROUND_TRIP);
        if is_old || self.doubted_bytes > MAX_DOUBTED_BYTES {
            self.doubted.iter_mut().for_each(Vec::clear);
            (self.doubted_bytes, self.doubted_at) = (0, None);
        }
        let whole = self.pops.partition_point(|(end, _)| *end <= self.sent);
        for (_, pop) in self.pops.drain(..whole) {
            self.bytes -= pop.bytes;
            if let Some(doubted) = &mut self.doubted {
                self.doubted_bytes += pop.bytes;
                self.doubted_at = Some(Instant::now());
                doubted.push(pop);
            }
        }
    }

    /// From now on, keeps the pops that are sent.
    pub(super) fn begin_doubt(&mut self) {
        self.doubted.get_or_insert_default();
    }

    pub(super) fn has_doubted(&self) -> bool {
        self.doubted.as_ref().is_some_and(|doubted| !doubted.is_empty())
    }

    /// Puts back the unsent pops. Those in doubt go back with them, or are forgotten.
    pub(super) fn end_doubt(mut self, go_back: bool) {
        for pop in self.doubted.take().filter(|_| go_back).into_iter().flatten().rev() {
            self.pops.push_front((0, pop));
        }
    }

    /// The memory of the pops.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.doubted_bytes
    }
}

impl Drop for UnsentPops {
    fn drop(&mut self) {
        UnsentPop::put_back(self.pops.drain(..).map(|(_, pop)| pop).collect());
    }
}
