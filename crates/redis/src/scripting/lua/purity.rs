//! Finds out from its bytecode whether a script can change the tables that outlive it.
//!
//! Restoring these tables takes longer than a small script runs. But a script can only change a
//! table that it holds. A *pure* script assigns no global, and uses a library only to get one of
//! its fields, none of which is a table. Nearly all scripts are pure.
//!
//! Whatever this module does not know is impure, so a new global only costs time.

use bytes::Buf as _;

/// The tables of the sandbox that have no tables in them.
pub(super) const LIBRARIES: [&str; 10] =
    ["bit", "cjson", "cmsgpack", "math", "os", "redis", "server", "string", "struct", "table"];

/// The globals that lead to no table of the sandbox.
const HARMLESS: [&str; 19] = [
    "ARGV",
    "KEYS",
    "_VERSION",
    "assert",
    "error",
    "ipairs",
    "next",
    "pairs",
    "pcall",
    "rawequal",
    "rawget",
    "rawset",
    "select",
    "setmetatable",
    "tonumber",
    "tostring",
    "type",
    "unpack",
    "xpcall",
];

/// Lua 5.1, little-endian, and the sizes of `int`, `size_t`, an instruction and a number.
const HEADER: &[u8] = b"\x1bLua\x51\0\x01\x04\x08\x04\x08\0";

// From Lua's `lopcodes.h` and `lua.h`.
const LOADK: u32 = 1;
const GETGLOBAL: u32 = 5;
const GETTABLE: u32 = 6;
const SETGLOBAL: u32 = 7;
const NIL: u8 = 0;
const BOOLEAN: u8 = 1;
const NUMBER: u8 = 3;
const STRING: u8 = 4;

/// Whether the function that `lua_dump` has written is pure.
pub(super) fn is_pure(dump: &[u8]) -> bool {
    dump.strip_prefix(HEADER).and_then(|rest| Dump(rest).pure_function()).is_some()
}

#[derive(Clone, Copy)]
struct Instruction(u32);

impl Instruction {
    fn code(self) -> u32 {
        self.0 & 0x3f
    }

    /// The register that it writes.
    fn target(self) -> u32 {
        self.0 >> 6 & 0xff
    }

    /// The register that `GETTABLE` indexes.
    fn table(self) -> u32 {
        self.0 >> 23
    }

    /// The constant with the name of a global.
    fn name(self) -> usize {
        (self.0 >> 14) as usize
    }
}

/// Whether the next instructions replace the table in a register with one of its fields.
fn takes_field(register: u32, next: &[Instruction]) -> bool {
    let is_take = |one: &Instruction| {
        one.code() == GETTABLE && one.target() == register && one.table() == register
    };
    match next {
        // An instruction can name only the first 256 constants.
        [name, take, ..] if name.code() == LOADK => is_take(take),
        next => next.first().is_some_and(is_take),
    }
}

/// The rest of a dump, in the layout of Lua's `ldump.c`.
struct Dump<'a>(&'a [u8]);

impl<'a> Dump<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    /// A string, without its final zero.
    fn string(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.0.try_get_u64_le().ok()?).ok()?;
        self.bytes(length).map(|text| &text[..length.saturating_sub(1)])
    }

    fn list<T>(&mut self, mut one: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.0.try_get_u32_le().ok()?).map(|_| one(self)).collect()
    }

    /// Reads a function and those in it. `None` if one of them is impure.
    fn pure_function(&mut self) -> Option<()> {
        // Its source, its first and last line, and four counts.
        self.string().and_then(|_| self.bytes(12))?;
        let code = self.list(|dump| dump.0.try_get_u32_le().ok().map(Instruction))?;
        let constants = self.list(|dump| match dump.0.try_get_u8().ok()? {
            NIL => Some(&b""[..]),
            BOOLEAN => dump.bytes(1).map(|_| &b""[..]),
            NUMBER => dump.bytes(8).map(|_| &b""[..]),
            STRING => dump.string(),
            _ => None,
        })?;
        for (at, one) in code.iter().enumerate() {
            let is_among = |names: &[&str]| {
                let name = constants.get(one.name());
                name.is_some_and(|name| names.iter().any(|known| known.as_bytes() == *name))
            };
            let is_pure = match one.code() {
                SETGLOBAL => false,
                GETGLOBAL if is_among(&LIBRARIES) => takes_field(one.target(), &code[at + 1..]),
                GETGLOBAL => is_among(&HARMLESS),
                _ => true,
            };
            is_pure.then_some(())?;
        }
        self.list(Self::pure_function)?;
        // The lines, and the names of locals and of upvalues.
        self.list(|dump| dump.bytes(4).map(drop))?;
        self.list(|dump| dump.string().and_then(|_| dump.bytes(8)).map(drop))?;
        self.list(|dump| dump.string().map(drop)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use mlua::{Lua, Table, Value};

    use super::{super::Sandbox, *};

    fn is_pure_text(text: &str) -> bool {
        is_pure(&Lua::new().load(text).into_function().unwrap().dump(true))
    }

    #[test]
    fn ordinary_scripts_are_pure() {
        let constants: String = (0..300).map(|n| format!("t.f{n} = true ")).collect();
        for text in [
            "return redis.call('INCR', KEYS[1])",
            "local call = redis.call local function f(x) return call('GET', x) end return f('k')",
            "for _, v in ipairs(cjson.decode(ARGV[1])) do table.insert(KEYS, v:upper()) end",
            "return setmetatable({}, {__index = function() return math.floor(1.5), nil end})",
            &format!("local t = {{}} {constants} return string.format('%d', 1)"),
        ] {
            assert!(is_pure_text(text), "{text}");
        }
    }

    #[test]
    fn every_way_to_a_table_of_the_sandbox_is_impure() {
        let uses = [
            "@.x = 1",
            "@[1] = 1",
            "function @.f() end",
            "local t = @ t.x = 1",
            "local t = @ local u = t.x",
            "local t, u = @, 1 t.x = u",
            "rawset(@, 'x', 1)",
            "table.insert(@, 1)",
            "setmetatable(@, {})",
            "return {@}",
            "return ({@})[1]",
            "@:f()",
            "local t = (ARGV[1] and @ or {}).x",
            "local function f() return function() return @ end end",
        ];
        let named = LIBRARIES.iter().flat_map(|name| uses.map(|text| text.replace('@', name)));
        let others = [
            "x = 1",
            "function f() end",
            "local function f() KEYS = 1 end",
            "return _G.redis",
            "return getmetatable('')",
            "return loadstring('x = 1')",
            "return added_later",
        ];
        for text in named.chain(others.map(str::to_owned)) {
            assert!(!is_pure_text(&text), "{text}");
        }
    }

    #[test]
    fn no_library_has_a_table_in_it() {
        let sandbox = Sandbox::new().unwrap();
        for name in LIBRARIES {
            let library: Table = sandbox.lua.globals().raw_get(name).unwrap();
            for field in library.pairs::<String, Value>() {
                let (field, value) = field.unwrap();
                assert!(!value.is_table() && !value.is_userdata(), "{name}.{field}");
            }
        }
    }
}
