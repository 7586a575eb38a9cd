//! Fuzzes the libraries `cjson`, `cmsgpack` and `struct`.

use mlua::{Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Value};

use super::{json, layouts, msgpack};
use larder_core::fuzz::{Harness, join, pieces, within};

/// The input is a JSON text.
pub const CJSON: Harness = Harness { corpus: json_texts, run: run_json };
/// The input is a value in MessagePack.
pub const CMSGPACK: Harness = Harness { corpus: packed_values, run: run_msgpack };
/// The input has two pieces: a format, and the data.
pub const STRUCT: Harness = Harness { corpus: structs, run: run_struct };

/// The memory limit of a script.
const SCRIPT_BYTES: usize = 16 * 1024 * 1024;
/// What a byte of input may allocate. One byte can begin a table.
const BYTES_PER_BYTE: usize = 512;
/// `cmsgpack` writes deeper tables as nil.
const MAX_DEPTH: usize = 16;

fn new_lua() -> Lua {
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).expect("Lua starts");
    lua.set_memory_limit(SCRIPT_BYTES).expect("Lua uses Rust's allocator");
    lua
}

fn samples(lua: &Lua) -> Vec<Value> {
    let text = r#"return true, 'a"\\/\n\0\255', {}, {{1, {2}}, {a = {b = false}, [2.5] = 'x'}},
        {0, -1, 200, -200, 70000, -70000, 2^40, -2^40, 0.5, 0.1, 1e300, 1, 2, 3, 4, 5},
        'a string that has more than thirty-one bytes'"#;
    lua.load(text).eval::<MultiValue>().expect("the samples are valid").into_vec()
}

/// A text that equal values share, with so many decimals of each number. `None` if the value has
/// more than `depth` levels of tables.
fn describe(value: &Value, decimals: usize, depth: usize) -> Option<String> {
    let number = |number: f64| format!("{:.decimals$e}", number + 0.0);
    Some(match value {
        Value::Integer(integer) => number(*integer as f64),
        Value::Number(float) => number(*float),
        Value::String(text) => format!("\"{}\"", text.as_bytes().escape_ascii()),
        Value::Table(table) => {
            let depth = depth.checked_sub(1)?;
            let pairs = table.pairs::<Value, Value>().map(|pair| {
                let (key, value) = pair.expect("a table can be read");
                Some(
                    [describe(&key, decimals, depth)?, describe(&value, decimals, depth)?]
                        .join("="),
                )
            });
            let mut pairs: Vec<String> = pairs.collect::<Option<_>>()?;
            pairs.sort();
            format!("{{{}}}", pairs.join(","))
        }
        other => format!("{other:?}"),
    })
}

fn json_texts() -> Vec<Vec<u8>> {
    let lua = new_lua();
    let encode = |value| json::encode(value, SCRIPT_BYTES).expect("the sample has a JSON");
    let lenient = br#" [null, "\ud83d\ude00\u00e9\b", 0x1F, -inf, nan, 1.5E+3] "#.to_vec();
    samples(&lua).iter().map(encode).chain([lenient]).collect()
}

fn run_json(input: &[u8]) -> bool {
    let (lua, limit) = (new_lua(), BYTES_PER_BYTE * input.len());
    let value = match within(limit, || json::decode(&lua, input)) {
        Ok(value) => value,
        Err(why) => {
            let is_json = serde_json::from_slice::<serde_json::Value>(input).is_ok();
            assert!(!is_json || why.contains("memory"), "valid JSON is refused: {why}");
            return false;
        }
    };
    let again = within(limit, || json::encode(&value, SCRIPT_BYTES))
        .and_then(|text| json::decode(&lua, &text));
    match again {
        // `cjson` writes 14 digits.
        Ok(again) => assert_eq!(describe(&again, 13, MAX_DEPTH), describe(&value, 13, MAX_DEPTH)),
        Err(why) => assert!(why.contains("NaN or Inf") || why.contains("memory"), "{why}"),
    }
    true
}

fn pack(value: &Value) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    msgpack::pack(value, &mut bytes, SCRIPT_BYTES).map(|()| bytes)
}

fn packed_values() -> Vec<Vec<u8>> {
    let lua = new_lua();
    samples(&lua).iter().map(|value| pack(value).expect("the sample can be packed")).collect()
}

fn run_msgpack(mut input: &[u8]) -> bool {
    let (lua, limit) = (new_lua(), BYTES_PER_BYTE * input.len());
    let Ok(value) = within(limit, || msgpack::unpack(&lua, &mut input)) else { return false };
    let packed = within(limit, || pack(&value)).expect("an unpacked value can be packed");
    if let Some(expected) = describe(&value, 16, MAX_DEPTH) {
        let mut rest = &packed[..];
        match msgpack::unpack(&lua, &mut rest) {
            Ok(again) => {
                assert_eq!((describe(&again, 16, MAX_DEPTH), rest.len()), (Some(expected), 0));
            }
            Err(why) => assert!(why.contains("memory"), "{why}"),
        }
    }
    true
}

/// `struct.pack`, `struct.unpack` and `struct.size`.
fn struct_functions(lua: &Lua) -> [Function; 3] {
    let library = layouts::library(lua).expect("the library loads");
    ["pack", "unpack", "size"].map(|name| library.raw_get(name).expect("the function exists"))
}

fn structs() -> Vec<Vec<u8>> {
    let lua = new_lua();
    let [pack, ..] = struct_functions(&lua);
    let one = |format: &str| {
        let data: LuaString = pack.call((format, 3, "123", -2, 7, 1.5)).expect("the values fit");
        join([format.as_bytes(), &data.as_bytes()[..]])
    };
    [">I2c0", "Bsh", "<!4 b c3 i3 x T d", "!Hi16lLf"].map(one).into()
}

fn run_struct(input: &[u8]) -> bool {
    let [format, data, ..] = pieces(input)[..] else { return false };
    let lua = new_lua();
    let [pack, unpack, size] = struct_functions(&lua);
    let text = |bytes| Value::String(lua.create_string(bytes).expect("the input fits"));
    // An error has a traceback.
    let limit = 16 * 1024 + BYTES_PER_BYTE * format.len() + 8 * data.len();
    let (letters, format, data_bytes, data) = (format.len(), text(format), data.len(), text(data));
    let call_pack = |values: Vec<Value>, limit| {
        let arguments: MultiValue = [format.clone()].into_iter().chain(values).collect();
        within(limit, || pack.call::<LuaString>(arguments))
    };
    // A script can pass one string many times.
    let count = letters.min(1000);
    drop(call_pack(vec![data.clone(); count], limit + 8 * (count * data_bytes).min(SCRIPT_BYTES)));

    let size = within(limit, || size.call::<f64>(&format));
    let Ok(values) = within(limit, || unpack.call::<MultiValue>((&format, &data))) else {
        return false;
    };
    // With a variable size, `unpack` consumes values that `pack` needs.
    let (Ok(size), ..1000) = (size, values.len()) else { return true };
    let packed = call_pack(values.iter().cloned().collect(), limit).expect("the values fit");
    assert_eq!(packed.as_bytes().len() as f64, size);
    let again: MultiValue = unpack.call((&format, packed)).expect("packed values can be read");
    assert_eq!(again.len(), values.len());
    for (again, value) in again.iter().zip(&values) {
        // The largest integers are rounded up, beyond the range of their type.
        let is_rounded = value.as_f64().is_some_and(|number| number >= i64::MAX as f64)
            || value.as_integer() == Some(i64::MAX);
        assert!(is_rounded || describe(again, 16, 0) == describe(value, 16, 0), "{value:?}");
    }
    true
}
