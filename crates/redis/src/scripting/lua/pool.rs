//! Keeps used sandboxes for the next scripts of the same role.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};

use super::Sandbox;

/// The most memory of all kept sandboxes. A new one has about 100 KiB.
const MAX_BYTES: usize = 8 * 1024 * 1024;
/// The most sandboxes of one role, so that its bursts do not displace those of other roles.
const MAX_OF_ROLE: usize = 4;

struct Kept {
    role: String,
    bytes: usize,
    sandbox: Sandbox,
}

/// The least recently used sandbox is the first one.
fn pool() -> MutexGuard<'static, VecDeque<Kept>> {
    static POOL: Mutex<VecDeque<Kept>> = Mutex::new(VecDeque::new());
    POOL.lock()
}

/// A sandbox in which only this role has run scripts.
pub(super) fn take(role: &str) -> Option<Sandbox> {
    let mut pool = pool();
    let newest = pool.iter().rposition(|kept| kept.role == role)?;
    pool.remove(newest).map(|kept| kept.sandbox)
}

/// Keeps a clean sandbox in which only this role has run scripts.
pub(super) fn keep(role: String, sandbox: Sandbox) {
    // Declared before the lock, so that the sandboxes are freed after it is released.
    let mut evicted = Vec::new();
    let mut pool = pool();
    if pool.iter().filter(|kept| kept.role == role).count() < MAX_OF_ROLE {
        pool.push_back(Kept { role, bytes: sandbox.lua.used_memory(), sandbox });
    }
    while pool.iter().map(|kept| kept.bytes).sum::<usize>() > MAX_BYTES {
        evicted.extend(pool.pop_front());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_only_returns_to_its_role() {
        keep("pool-a".into(), Sandbox::new().unwrap());
        assert!(take("pool-b").is_none() && take("pool-").is_none());
        assert!(take("pool-a").is_some() && take("pool-a").is_none());
    }
}
