//! The open files that the ports of a group share.

use super::{Connections, PortGroup};

/// For how many connections the process has files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileShare {
    /// Those of all ports together.
    pub total: usize,
    /// Those that each port can have, whatever the others take.
    pub reserved: usize,
}

impl PortGroup {
    /// Limits the connections of all ports together. Only the first call counts.
    pub fn share_files(&self, share: FileShare) {
        let _ = self.0.files.set(share);
    }
}

impl Connections {
    /// The port's own limit, or what the other ports leave.
    pub(super) fn present_limit(&self) -> usize {
        let Some(&FileShare { total, reserved }) = self.group.files.get() else {
            return self.limit;
        };
        let others = self.group.ports().into_iter().filter(|port| !std::ptr::eq(&**port, self));
        let taken: usize = others.map(|port| port.staying().max(reserved)).sum();
        total.saturating_sub(taken).max(reserved).min(self.limit)
    }

    /// The number of connections that have a place.
    pub(super) fn staying(&self) -> usize {
        self.placed(&mut self.lock())
    }
}
