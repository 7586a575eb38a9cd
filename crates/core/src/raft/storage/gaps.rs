//! Decides when a node defragments its data: while it runs, and while it replays its log.
//!
//! Gaps between allocations count towards the memory limit, but not towards the max memory. They
//! arise when many keys go, and keys of other sizes come. See [`Machine::defragment`].

use std::{io, sync::mpsc, thread};

use tokio::time::Instant;

use crate::{
    memory::{self, Usage, Watermarks},
    state::{Defragmentation, Machine},
};

/// Watches the gaps of this process.
#[derive(Debug, Default)]
pub struct Gaps {
    /// The bytes of gaps that the last pass could not fill.
    lasting: u64,
    /// When the present pass began, and the bytes of gaps then.
    begun: Option<(Instant, u64)>,
}

impl Gaps {
    /// Begins a pass if one is due.
    pub fn begin_pass(&mut self) -> Option<Defragmentation> {
        // A cheap check first: `usage` is read only if memory is nearly short.
        let marks = memory::watermarks().filter(|marks| !memory::has_room_for(marks.limit / 8))?;
        let usage = memory::usage();
        self.lasting = usage.gaps.min(self.lasting);
        is_due(marks, usage, self.lasting).then(|| {
            self.begun = Some((Instant::now(), usage.gaps));
            Defragmentation::new(memory::allocator_page_bytes() as usize)
        })
    }

    /// Notes what the pass has left.
    pub fn end_pass(&mut self) {
        let Some((begun, gaps_before)) = self.begun.take() else { return };
        self.lasting = memory::usage().gaps;
        let (gaps, took) = (self.lasting, begun.elapsed());
        tracing::info!(gaps_before, gaps, ?took, "defragmented the memory");
    }

    /// Runs a whole pass if one is due, without a pause. For a state that serves nobody yet.
    pub(super) fn fill(&mut self, machine: &mut Machine) -> io::Result<()> {
        let Some(mut pass) = self.begin_pass() else { return Ok(()) };
        thread::scope(|scope| {
            // Without a queue, so that at most two slices are in memory twice.
            let (to_free, slices) = mpsc::sync_channel(0);
            let freeing = thread::Builder::new().name("freeing".into());
            freeing.spawn_scoped(scope, || slices.into_iter().for_each(drop))?;
            while let Some(old) = machine.defragment(&mut pass) {
                drop(to_free.send(old));
                memory::return_free_pages(0);
            }
            io::Result::Ok(())
        })?;
        self.end_pass();
        Ok(())
    }
}

/// Whether memory is nearly short, and a pass would free much. The last one left `lasting_gaps`.
fn is_due(marks: Watermarks, usage: Usage, lasting_gaps: u64) -> bool {
    let step = marks.limit / 32;
    usage.resident + step > marks.resident && usage.gaps > step + lasting_gaps.max(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_due_near_the_limit_and_only_for_new_gaps() {
        let is_due = |resident: u64, gaps: u64, lasting: u64| {
            let usage = Usage { resident: resident << 20, gaps: gaps << 20, ..Usage::default() };
            is_due(Watermarks::of(512 << 20), usage, lasting << 20)
        };
        assert!(is_due(470, 100, 0) && is_due(470, 100, 60));
        assert!(!is_due(460, 300, 0) && !is_due(500, 30, 0) && !is_due(500, 100, 90));
    }
}
