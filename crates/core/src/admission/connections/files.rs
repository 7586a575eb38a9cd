//! Divides the process's file descriptors among the connections of its ports.

use super::{Connections, PortGroup};

/// How many connections the limit on open files allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileShare {
    /// The most connections of all ports together.
    pub total: usize,
    /// The connections that each port can have, whatever the other ports take.
    pub reserved: usize,
}

impl PortGroup {
    /// Limits the connections of all ports together. Only the first call counts.
    pub fn share_files(&self, share: FileShare) {
        let _ = self.0.files.set(share);
    }
}

impl Connections {
    /// The port's limit on connections now: its configured limit, or the files that the other ports
    /// leave if those are fewer.
    pub(super) fn present_limit(&self) -> usize {
        let Some(&FileShare { total, reserved }) = self.group.files.get() else {
            return self.limit;
        };
        let others = self.group.ports().into_iter().filter(|port| !std::ptr::eq(&**port, self));
        let taken: usize = others.map(|port| port.staying().max(reserved)).sum();
        total.saturating_sub(taken).max(reserved).min(self.limit)
    }

    /// The number of connections that count towards the limit: neither surplus nor ending.
    pub(super) fn staying(&self) -> usize {
        self.placed(&mut self.lock())
    }
}
