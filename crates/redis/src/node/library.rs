//! A library of functions, and the format in which the cluster stores libraries.
//!
//! A stored value is a list of [`Fields`], one for each library by its name. A library has a field
//! `code`, and a field `function` for each of its functions.
//!
//! The owner is in an extra field `code` before the real one, and a function's other flags are in
//! an extra field `name` before the real one.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::script_cache::sha1;
use crate::{
    protocol::{reply::Reply, request::shebang_words},
    state::Fields,
};

const CODE: &[u8] = b"code";
/// The prefix of the extra field `code`. No library's code begins like this.
const OWNER: &[u8] = b"owner=";
const FUNCTION: &[u8] = b"function";
const NAME: &[u8] = b"name";
const DESCRIPTION: &[u8] = b"description";
const ONLY_READS: &[u8] = b"only-reads";
/// The prefix of the extra field `name`. No function's name begins like this.
const FLAGS: &str = "flags=";

pub(crate) const NO_WRITES: &str = "no-writes";
/// The other flags of a function, in the order in which Redis lists them.
pub(crate) const OTHER_FLAGS: [&str; 4] =
    ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Function {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) only_reads: bool,
    /// They have no effect, and are only listed.
    pub(crate) other_flags: Vec<&'static str>,
}

#[derive(Debug, Clone)]
pub(crate) struct Library {
    pub(crate) name: String,
    /// The role that has loaded the library. `None` for a shared library: one of a role that may
    /// write everything, or of an earlier release.
    pub(crate) owner: Option<String>,
    pub(crate) code: Bytes,
    pub(crate) functions: Vec<Function>,
    sha1: OnceLock<String>,
}

impl PartialEq for Library {
    fn eq(&self, other: &Self) -> bool {
        let Self { name, owner, code, functions, sha1: _ } = self;
        (name, owner, code, functions) == (&other.name, &other.owner, &other.code, &other.functions)
    }
}

impl Library {
    /// A library whose functions are not known yet.
    pub(crate) fn new(name: String, owner: Option<String>, code: Bytes) -> Self {
        Self { name, owner, code, functions: Vec::new(), sha1: OnceLock::new() }
    }

    /// The script that runs any of its functions.
    pub(crate) fn script(&self) -> Bytes {
        // The first line has the name. Its end stays, so that errors name the right line.
        let first = self.code.iter().position(|byte| *byte == b'\n').unwrap_or(self.code.len());
        [b"return redis.library(function()", &self.code[first..], b"\nend)"].concat().into()
    }

    /// The SHA-1 of that script.
    pub(crate) fn sha1(&self) -> &str {
        self.sha1.get_or_init(|| sha1(&self.script()))
    }

    /// Its approximate memory. Names and descriptions count twice: `code` keeps the stored value
    /// alive, which has them too.
    pub(crate) fn bytes(&self) -> usize {
        let of_function = |function: &Function| {
            size_of::<Function>() + function.name.len() + function.description.len()
        };
        let functions: usize = self.functions.iter().map(of_function).sum();
        self.code.len() + 2 * (size_of::<Self>() + self.name.len() + functions)
    }

    fn pack(&self) -> Bytes {
        let owner = self.owner.iter().map(|owner| [OWNER, owner.as_bytes()].concat().into());
        let head = owner.chain([self.code.clone()]).map(|value| (CODE, value));
        let functions = self.functions.iter().map(|one| {
            let name = (NAME, one.name.as_bytes());
            let description = (DESCRIPTION, one.description.as_bytes());
            let only_reads = one.only_reads.then_some((ONLY_READS, &b""[..]));
            let flags = format!("{FLAGS}{}", one.other_flags.join(","));
            let flags = (!one.other_flags.is_empty()).then_some((NAME, flags.as_bytes()));
            (FUNCTION, Fields::pack(flags.into_iter().chain([name, description]).chain(only_reads)))
        });
        let fields: Vec<(_, Bytes)> = head.chain(functions).collect();
        Fields::pack(fields.iter().map(|(name, value)| (*name, &value[..])))
    }

    fn unpack(name: &[u8], packed: &Bytes) -> Self {
        let text = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
        let (mut owner, mut code, mut functions) = (None, &b""[..], Vec::new());
        for field in Fields::new(packed) {
            if field.name == CODE {
                match field.value.strip_prefix(OWNER) {
                    Some(role) => owner = Some(text(role)),
                    None => code = field.value,
                }
                continue;
            }
            let mut function = Function::default();
            for about in Fields::new(field.value) {
                match about.name {
                    NAME if about.value.starts_with(FLAGS.as_bytes()) => {
                        let flags = text(about.value);
                        let has = |flag: &&str| flags.contains(flag);
                        function.other_flags = OTHER_FLAGS.into_iter().filter(has).collect();
                    }
                    NAME => function.name = text(about.value),
                    DESCRIPTION => function.description = text(about.value),
                    _ => function.only_reads = true,
                }
            }
            functions.push(function);
        }
        Self { functions, ..Self::new(text(name), owner, packed.slice_ref(code)) }
    }
}

/// The value with these libraries.
pub(crate) fn encode(libraries: &[Arc<Library>]) -> Bytes {
    let packed: Vec<_> = libraries.iter().map(|library| library.pack()).collect();
    let names = libraries.iter().map(|library| library.name.as_bytes());
    Fields::pack(names.zip(packed.iter().map(|packed| &packed[..])))
}

/// The libraries in a value. Their code shares its memory.
pub(crate) fn decode(value: &Bytes) -> Vec<Arc<Library>> {
    Fields::new(value)
        .map(|field| Arc::new(Library::unpack(field.name, &value.slice_ref(field.value))))
        .collect()
}

/// The name in the first line, such as `#!lua name=counters`.
pub(crate) fn name_in(code: &[u8]) -> Result<String, Reply> {
    let line = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let words = match shebang_words(line)? {
        None if line.starts_with(b"#!") => {
            return Err(Reply::error("ERR Invalid library metadata"));
        }
        words => words.unwrap_or_default(),
    };
    let words: Vec<_> = words.iter().map(|word| String::from_utf8_lossy(word)).collect();
    let mut words = words.iter().map(|word| &**word);
    match words.next() {
        Some(engine) if engine.eq_ignore_ascii_case("#!lua") => {}
        Some(other) if other.starts_with("#!") => {
            return Err(Reply::Error(format!("ERR Engine '{}' not found", &other[2..])));
        }
        _ => return Err(Reply::error("ERR Missing library metadata")),
    }
    let mut name = None;
    for word in words {
        match word.split_once('=') {
            Some((key, given)) if key.eq_ignore_ascii_case("name") && name.is_none() => {
                name = Some(given);
            }
            _ => return Err(Reply::Error(format!("ERR Invalid metadata value given: {word}"))),
        }
    }
    let name = name.ok_or_else(|| Reply::error("ERR Library name was not given"))?;
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    if name.is_empty() || !name.chars().all(is_allowed) {
        return Err(Reply::error(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long",
        ));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_stays() {
        let (name, description) = ("f".into(), "d".into());
        let function = Function { name, description, only_reads: true, other_flags: Vec::new() };
        let library = |owner: Option<&str>| {
            let library = Library::new("a".into(), owner.map(str::to_owned), "#!x".into());
            vec![Arc::new(Library { functions: vec![function.clone()], ..library })]
        };
        let mut flagged = Library::clone(&library(None)[0]);
        flagged.functions[0].only_reads = false;
        flagged.functions[0].other_flags.push("allow-oom");
        let rest =
            "\x04code\x03#!x\x08function\x21\x04name\x01f\x0bdescription\x01d\x0aonly-reads\0";
        for (libraries, golden) in [
            (library(None), format!("\x01a\x34{rest}")),
            (
                vec![Arc::new(flagged)],
                "\x01a\x3d\x04code\x03#!x\x08function\x2a\x04name\x0fflags=allow-oom\x04name\x01f\
                 \x0bdescription\x01d"
                    .into(),
            ),
            (library(Some("cart")), format!("\x01a\x44\x04code\x0aowner=cart{rest}")),
        ] {
            assert_eq!(encode(&libraries), golden);
            assert_eq!(decode(&golden.into()), libraries);
        }
    }
}
