//! The state of a running script, which enforces its limits of time and memory.
//!
//! A Lua hook runs a *checkpoint* at regular intervals: it collects garbage if memory gets short,
//! and ends the script if the request's quota is exhausted.
//!
//! One instruction may copy or compare a whole string. So the interval of a script with large
//! strings shrinks, until the copies of a string that grows steadily fit into the free memory.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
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
    admission::{ThreadTime, quota},
    protocol::reply::Version,
    state::MAX_VALUE_BYTES,
};

/// The Lua instructions between two checkpoints.
pub(super) const STEP: u32 = 100;
/// The shortest interval, for strings of megabytes.
const LEAST_STEP: usize = 5;
/// From this size on, strings may shorten the interval.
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
    /// The instructions between two checkpoints.
    interval: AtomicU32,
    /// 0 until the script gets `LARGE_BYTES` of strings at once. From then on, how long a string
    /// can be: the most bytes that the script has got at once, or allocated in one interval.
    longest: AtomicUsize,
    /// The memory at the last checkpoint.
    checked_bytes: AtomicUsize,
    /// The memory that the last full collection has left.
    live_bytes: AtomicUsize,
    /// The size of the largest value above `MAX_VALUE_BYTES` that the script has received, or 0.
    largest: AtomicUsize,
    /// Whether the script has chosen RESP3 by `redis.setresp`.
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
        self.longest.store(0, Relaxed);
        if self.interval.load(Relaxed) == STEP { Ok(()) } else { self.set_checkpoints(lua, STEP) }
    }

    /// The value of `os.clock`.
    pub(super) fn seconds(&self) -> f64 {
        let now = ThreadTime::now();
        let mut origin = self.clock_origin.lock();
        (now - *origin.get_or_insert(now)).as_secs_f64()
    }

    /// Fails if the script must end, and from then on always does. Never fails while the sandbox
    /// runs its own code.
    pub(super) fn check(&self) -> mlua::Result<()> {
        if !self.is_running.load(Relaxed) || !self.is_over.load(Relaxed) && quota::check().is_ok() {
            return Ok(());
        }
        self.is_over.store(true, Relaxed);
        Err(Error::runtime(OVER))
    }

    /// Installs the hook that runs a checkpoint every `instructions` instructions, counted from
    /// now.
    pub(super) fn set_checkpoints(&self, lua: &Lua, instructions: u32) -> mlua::Result<()> {
        let state = self.clone();
        let hook = move |lua: &Lua, _: &Debug<'_>| {
            if state.longest.load(Relaxed) > 0 {
                let used = lua.used_memory();
                let allocated = used.saturating_sub(state.checked_bytes.swap(used, Relaxed));
                state.shorten_interval(lua, allocated, used)?;
            }
            state.collect_for(lua, 0);
            state.check().map(|()| VmState::Continue)
        };
        self.interval.store(instructions, Relaxed);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(instructions), hook)
    }

    /// Fits the interval to a string of `bytes`, while the script has `used` bytes in all.
    fn shorten_interval(&self, lua: &Lua, bytes: usize, used: usize) -> mlua::Result<()> {
        let longest = self.longest.load(Relaxed).max(bytes);
        self.longest.store(longest, Relaxed);
        // The copies of a string that grows take the square of their number.
        let fitting = (4 * self.most_memory().saturating_sub(used) / longest).isqrt();
        let fitting = fitting.max(LEAST_STEP);
        match u32::try_from(fitting) {
            Ok(fitting) if fitting < self.interval.load(Relaxed) => {
                self.set_checkpoints(lua, fitting)
            }
            _ => Ok(()),
        }
    }

    /// Collects garbage if, with `bytes` more, the script would use over half of the memory that
    /// the last collection left free. Lua 5.1 does not collect when an allocation fails, and waits
    /// until its memory has doubled.
    fn collect_for(&self, lua: &Lua, bytes: usize) {
        let most = self.live_bytes.load(Relaxed).midpoint(self.most_memory());
        // A collection fails while Lua's stack is full. The next checkpoint tries again.
        if lua.used_memory().saturating_add(bytes) > most && lua.gc_collect().is_ok() {
            self.live_bytes.store(lua.used_memory(), Relaxed);
        }
    }

    /// The most bytes that the script's values may have.
    pub(super) fn most_memory(&self) -> usize {
        MAX_MEMORY + LARGE_COPIES * self.largest.load(Relaxed)
    }

    /// Raises the memory limit before the script gets a value above `MAX_VALUE_BYTES`, as an
    /// argument or from a command.
    pub(super) fn make_room_for(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        if bytes > MAX_VALUE_BYTES {
            quota::reserve(bytes).map_err(|_| Error::runtime(OVER))?;
            self.largest.fetch_max(bytes, Relaxed);
            lua.set_memory_limit(self.most_memory())?;
        }
        Ok(())
    }

    /// Prepares for new strings of `bytes` in total: collects garbage if needed, and shortens the
    /// interval between checkpoints if they are large.
    pub(super) fn prepare_for_strings(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        self.collect_for(lua, bytes);
        if bytes >= LARGE_BYTES {
            let used = lua.used_memory().saturating_add(bytes);
            self.checked_bytes.store(used, Relaxed);
            self.shorten_interval(lua, bytes, used)?;
        }
        Ok(())
    }

    pub(super) fn version(&self) -> Version {
        if self.is_three.load(Relaxed) { Version::Three } else { Version::Two }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The interval after a script that was given a string of `bytes`.
    fn interval_after(bytes: usize, script: &str) -> u32 {
        let (lua, state) = (Lua::new(), State::default());
        lua.set_memory_limit(MAX_MEMORY).unwrap();
        state.reset(&lua).unwrap();
        state.prepare_for_strings(&lua, bytes).unwrap();
        lua.load(script).call::<()>(lua.create_string(vec![b'x'; bytes]).unwrap()).unwrap();
        let interval = state.interval.load(Relaxed);
        state.reset(&lua).unwrap();
        assert_eq!(state.interval.load(Relaxed), STEP);
        interval
    }

    #[test]
    fn the_interval_follows_the_longest_string() {
        let counts = "local s = ... for n = 1, 1000 do end";
        assert_eq!(interval_after(LARGE_BYTES, counts), 31);
        assert_eq!(interval_after(MAX_MEMORY / 16, counts), 7);
        assert_eq!(interval_after(MAX_MEMORY / 4, counts), LEAST_STEP as u32);
        let grows = "local s = ... for n = 1, 6 do s = s .. s end for n = 1, 1000 do end";
        assert_eq!(interval_after(LARGE_BYTES, grows), LEAST_STEP as u32);
    }

    #[test]
    fn the_garbage_of_a_growing_string_is_collected_in_time() {
        let appends = "local part, s = ..., '' while #s < 2e6 do s = s .. part end";
        let doubles = "local s, t = ... while #s < 1e6 do s = s .. s end \
                       for n = 1, 100 do t = s .. n end";
        for bytes in (LARGE_BYTES..1_000_000).step_by(50_000) {
            for script in [appends, doubles] {
                assert!(interval_after(bytes, script) < 10, "{bytes}: {script}");
            }
        }
    }
}
