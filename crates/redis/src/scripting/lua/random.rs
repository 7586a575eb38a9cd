//! `math.random` and `math.randomseed`.
//!
//! Lua's own functions use the generator of the C library, which the whole process shares: one role
//! could choose the numbers of another. This generator belongs to a sandbox, and gets a new seed
//! for each script. It is POSIX's `lrand48`, so a script that sets a seed gets the same numbers as
//! in Redis.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use mlua::{Lua, MultiValue, Table};

use super::{limits::at_call, number::as_number};

/// A linear congruential generator with 48 bits.
#[derive(Default)]
pub(super) struct Generator(AtomicU64);

impl Generator {
    pub(super) fn seed(&self, seed: u32) {
        self.0.store(u64::from(seed) << 16 | 0x330e, Relaxed);
    }

    /// A number from 0, and below 1.
    fn next(&self) -> f64 {
        const MAX: u64 = i32::MAX as u64;
        let before = self.0.load(Relaxed);
        let state = before.wrapping_mul(0x5_deec_e66d).wrapping_add(11) & ((1 << 48) - 1);
        self.0.store(state, Relaxed);
        ((state >> 17) % MAX) as f64 / MAX as f64
    }
}

/// Replaces both functions in the table `math`.
pub(super) fn install(lua: &Lua, generator: &Arc<Generator>) -> mlua::Result<()> {
    let math: Table = lua.globals().raw_get("math")?;
    let own = Arc::clone(generator);
    let random = move |lua: &Lua, values: MultiValue| {
        let integer = |at| integer(lua, &values, at, "random");
        let (low, high) = match values.len() {
            0 => return Ok(own.next()),
            1 => (1.0, integer(0)?),
            2 => (integer(0)?, integer(1)?),
            _ => return Err(at_call(lua, "wrong number of arguments")),
        };
        if low > high {
            let why = format!("bad argument #{} to 'random' (interval is empty)", values.len());
            return Err(at_call(lua, why));
        }
        Ok((own.next() * (high - low + 1.0)).floor() + low)
    };
    math.raw_set("random", lua.create_function(random)?)?;
    let own = Arc::clone(generator);
    let seed = move |lua: &Lua, values: MultiValue| {
        integer(lua, &values, 0, "randomseed").map(|seed| own.seed(seed as i64 as u32))
    };
    math.raw_set("randomseed", lua.create_function(seed)?)
}

/// An argument without its fraction.
fn integer(lua: &Lua, values: &MultiValue, at: usize, name: &str) -> mlua::Result<f64> {
    as_number(lua, values.get(at)).map(f64::trunc).ok_or_else(|| {
        let (found, at) = (values.get(at).map_or("no value", |value| value.type_name()), at + 1);
        at_call(lua, format!("bad argument #{at} to '{name}' (number expected, got {found})"))
    })
}
