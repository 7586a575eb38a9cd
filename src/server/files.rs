//! The process's limit on open files, and how many connections it leaves room for.
//!
//! A node that cannot open a file for its log or a snapshot stops. So its clients get only what the
//! rest of the node does not need.

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::{
    admission::{FileShare, Limits},
    config::ServeConfig,
};

/// Files for the log, snapshots, the history and the runtime.
const OWN_FILES: usize = 128;
/// The most connections on the peer port, and on the HTTP port for probes. A few would do, but with
/// more, a flood of new connections does not push out the useful ones.
const OTHERS: usize = 1024;
/// The connections that each port gets even if the limit is very low.
const MIN_CONNECTIONS: usize = 16;
/// The default number of connections on a client port is the memory limit divided by this.
const BYTES_PER_CONNECTION: u64 = 100 * 1024;
/// The lower bound of that default. Also the most connections that are reserved for each port.
const LEAST_DEFAULT: usize = 4096;
/// The upper bound of that default.
const MOST_DEFAULT: usize = 65_536;

/// The most connections on each port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Connections {
    /// For each client port.
    pub(super) clients: usize,
    /// The limit for all client ports together, and the part that is reserved for each.
    pub(super) share: FileShare,
    /// For the peer port, and as many for the HTTP port.
    pub(super) others: usize,
}

/// Raises the limit on open files as far as the process may.
pub fn raise_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

/// Divides the limit on open files among the ports. `ports` is the number of client ports.
pub(super) fn connections(config: &ServeConfig, ports: usize) -> Connections {
    let by_memory =
        |limit| ((limit / BYTES_PER_CONNECTION) as usize).clamp(LEAST_DEFAULT, MOST_DEFAULT);
    // The setting 0 selects the default. Fewer connections than `expected` cause a warning.
    let (wanted, expected) = match config.settings.max_connections as usize {
        0 => (
            config.memory_limit_bytes.map_or(Limits::default().connections, by_memory),
            LEAST_DEFAULT,
        ),
        chosen => (chosen, chosen),
    };
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    let connections = divide(files.unwrap_or(usize::MAX), wanted, ports);
    if connections.clients < expected {
        tracing::warn!(
            files,
            connections = connections.clients,
            wanted,
            "the limit on open files allows fewer client connections; raise it (ulimit -n)"
        );
    }
    connections
}

/// Divides `files` among the peer port, the HTTP port and `ports` client ports. Each client port
/// should allow `wanted` connections.
fn divide(files: usize, wanted: usize, ports: usize) -> Connections {
    // A port may exceed its limit by an eighth while connections close.
    let fit = files.saturating_sub(OWN_FILES) / 9 * 8;
    let others = (fit / 8).clamp(MIN_CONNECTIONS, OTHERS);
    let total = fit.saturating_sub(2 * others).max(ports * MIN_CONNECTIONS);
    let reserved = (total / ports).min(LEAST_DEFAULT);
    let clients = wanted.min(total - (ports - 1) * reserved);
    Connections { clients, share: FileShare { total, reserved }, others }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_the_node() {
        for (files, ports, expected) in [
            (1024, 2, (297, 99)),
            (1024, 3, (198, 99)),
            (100, 2, (16, 16)),
            (16_384, 2, (8304, 1024)),
            (1024 * 1024, 2, (10_000, 1024)),
        ] {
            let Connections { clients, others, .. } = divide(files, 10_000, ports);
            assert_eq!((clients, others), expected);
        }
    }
}
