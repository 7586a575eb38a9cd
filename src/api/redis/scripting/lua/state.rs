//! The state of a running script, and its checkpoints.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use mlua::{Error, HookTriggers, Lua, VmState, debug::Debug};
use parking_lot::Mutex;

use super::{
    limits::{LARGE_COPIES, MAX_MEMORY, OVER},
    random::Generator,
};
use crate::{
    admission::{ThreadTime, budget},
    api::redis::protocol::reply::Version,
    state::MAX_VALUE_BYTES,
};

/// The instructions between two checkpoints of the budget. Once a script has a large string, a
/// single one may copy megabytes, so they are fewer.
pub(super) const STEP: u32 = 100;
const LARGE_STEP: u32 = 5;
const LARGE_BYTES: usize = 64 * 1024;

/// What a running script shares with the functions that it calls.
#[derive(Clone, Default)]
pub(super) struct State(Arc<Shared>);

#[derive(Default)]
pub(super) struct Shared {
    /// False while the sandbox runs its own code, which must not be interrupted.
    pub(super) is_running: AtomicBool,
    /// Whether the script must end, whatever it catches.
    pub(super) is_over: AtomicBool,
    has_large_strings: AtomicBool,
    /// The memory that the last full collection has left.
    live_bytes: AtomicUsize,
    /// The bytes of the largest large value that it has got.
    largest: AtomicUsize,
    /// Whether it wants replies of the protocol's version 3.
    pub(super) is_three: AtomicBool,
    /// The thread's CPU time when the script first called `os.clock`. The time itself would tell
    /// how much work other clients have caused.
    clock_origin: Mutex<Option<Duration>>,
    pub(super) generator: Arc<Generator>,
}

impl Deref for State {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl State {
    /// Forgets the previous script.
    pub(super) fn reset(&self, lua: &Lua) -> mlua::Result<()> {
        *self.clock_origin.lock() = None;
        self.live_bytes.store(0, Relaxed);
        if self.largest.swap(0, Relaxed) > 0 {
            lua.set_memory_limit(MAX_MEMORY)?;
        }
        self.is_three.store(false, Relaxed);
        self.is_over.store(false, Relaxed);
        self.generator.seed(rand::random());
        if self.has_large_strings.swap(false, Relaxed) { self.watch(lua, STEP) } else { Ok(()) }
    }

    /// The value of `os.clock`.
    pub(super) fn seconds(&self) -> f64 {
        let now = ThreadTime::now();
        let mut origin = self.clock_origin.lock();
        (now - *origin.get_or_insert(now)).as_secs_f64()
    }

    /// A checkpoint of the budget.
    pub(super) fn check(&self) -> mlua::Result<()> {
        if !self.is_running.load(Relaxed) || !self.is_over.load(Relaxed) && budget::check().is_ok()
        {
            return Ok(());
        }
        self.is_over.store(true, Relaxed);
        Err(Error::runtime(OVER))
    }

    /// Sets a checkpoint so many instructions from now, and after as many again.
    pub(super) fn watch(&self, lua: &Lua, instructions: u32) -> mlua::Result<()> {
        let state = self.clone();
        let hook = move |lua: &Lua, _: &Debug<'_>| {
            state.collect_for(lua, 0);
            state.check().map(|()| VmState::Continue)
        };
        lua.set_hook(HookTriggers::new().every_nth_instruction(instructions), hook)
    }

    /// Collects garbage before it takes half of the memory that the script has left. Lua 5.1 does
    /// not collect when an allocation fails, and waits until its memory has doubled.
    fn collect_for(&self, lua: &Lua, bytes: usize) {
        let most = self.live_bytes.load(Relaxed).midpoint(self.most_memory());
        // It fails while the stack is full. The next checkpoint tries again.
        if lua.used_memory().saturating_add(bytes) > most && lua.gc_collect().is_ok() {
            self.live_bytes.store(lua.used_memory(), Relaxed);
        }
    }

    /// The most bytes that the script's values may have.
    pub(super) fn most_memory(&self) -> usize {
        MAX_MEMORY + LARGE_COPIES * self.largest.load(Relaxed)
    }

    /// Raises that limit if the script gets a large value as an argument, or from a command.
    pub(super) fn make_room_for(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        if bytes > MAX_VALUE_BYTES {
            budget::reserve(bytes).map_err(|_| Error::runtime(OVER))?;
            self.largest.fetch_max(bytes, Relaxed);
            lua.set_memory_limit(self.most_memory())?;
        }
        Ok(())
    }

    /// Notes that the script gets strings with so many bytes.
    pub(super) fn gets(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        self.collect_for(lua, bytes);
        if bytes >= LARGE_BYTES && !self.has_large_strings.swap(true, Relaxed) {
            self.watch(lua, LARGE_STEP)?;
        }
        Ok(())
    }

    pub(super) fn version(&self) -> Version {
        if self.is_three.load(Relaxed) { Version::Three } else { Version::Two }
    }
}
