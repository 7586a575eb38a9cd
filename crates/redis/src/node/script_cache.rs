//! A node's cache of Lua scripts by their SHA-1, the allowlist of scripts, and the parsing of a
//! script's shebang line and of EVAL's keys.
//!
//! With `--redis-scripts=false`, a node runs only the scripts of widely used libraries: locks, rate
//! limits, and caches. `KNOWN` lists them by a hash of their text without comments and line breaks,
//! and exactly that text runs.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use xxhash_rust::xxh3::xxh3_64;

use crate::protocol::{
    arguments::{Arguments, integer},
    reply::Reply,
    request::shebang_words,
};

/// The most scripts that a node remembers, and their most bytes. Clients send forgotten ones again.
pub(crate) const MAX_SCRIPTS: usize = 500;
const MAX_BYTES: usize = 4 * 1024 * 1024;

/// A script with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Script {
    pub(crate) text: Bytes,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) arguments: Vec<Bytes>,
    pub(crate) only_reads: bool,
}

/// The scripts that a node knows by their SHA-1. If they are too many, the role with the most bytes
/// loses its least recently used one. So no role can push out the scripts of others.
pub(crate) struct Scripts {
    /// False if only the scripts in `KNOWN` may run.
    runs_all: bool,
    texts: Mutex<Texts>,
    /// Held while a client of this node changes the index of the stored scripts.
    pub(crate) storing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Texts {
    by_sha1: HashMap<String, CachedScript>,
    /// The SHA-1 of recent texts, in slots that a faster hash chooses. Only a guess.
    recent: [String; 32],
    /// How often any script was used.
    uses: u64,
}

struct CachedScript {
    text: Bytes,
    /// The role whose client has sent it first.
    role: String,
    /// The value of `Texts::uses` at its last use.
    used: u64,
}

impl Texts {
    /// Evicts scripts of the role with the most bytes until the cache is within its limit. Keeps
    /// `newest`.
    fn evict(&mut self, newest: &str) {
        // A minimum weight makes the limit on bytes enforce `MAX_SCRIPTS` too.
        let weight = |known: &CachedScript| known.text.len().max(MAX_BYTES / MAX_SCRIPTS);
        while self.by_sha1.values().map(weight).sum::<usize>() > MAX_BYTES {
            let mut sums = HashMap::<&str, usize>::new();
            for known in self.by_sha1.values() {
                *sums.entry(&known.role).or_default() += weight(known);
            }
            let most = sums.values().copied().max().unwrap_or(0);
            let all = self.by_sha1.iter();
            let others = all.filter(|(sha1, known)| *sha1 != newest && sums[&*known.role] == most);
            let next = others.min_by_key(|(_, known)| known.used);
            let Some(sha1) = next.map(|(sha1, _)| sha1.clone()) else { return };
            self.by_sha1.remove(&sha1);
        }
    }
}

impl Scripts {
    pub(crate) fn new(runs_all: bool) -> Self {
        Self { runs_all, texts: Mutex::default(), storing: Default::default() }
    }

    /// The form in which this script runs, if it may.
    pub(crate) fn accept(&self, text: &[u8]) -> Result<Bytes, Reply> {
        if self.runs_all {
            return Ok(Bytes::copy_from_slice(text));
        }
        let plain = plain(text);
        if is_known(&plain) {
            return Ok(plain.into());
        }
        Err(Reply::error(
            "ERR this node runs only the scripts of some libraries, which docs/redis.md lists; \
             start it without --redis-scripts=false to run all",
        ))
    }

    fn lock(&self) -> MutexGuard<'_, Texts> {
        self.texts.lock()
    }

    /// Remembers a script that a client of this role has sent.
    pub(crate) fn remember(&self, sha1: String, text: Bytes, role: String) {
        let mut texts = self.lock();
        texts.uses += 1;
        let used = texts.uses;
        texts.by_sha1.entry(sha1.clone()).or_insert(CachedScript { text, role, used });
        texts.evict(&sha1);
    }

    pub(crate) fn text(&self, sha1: &str) -> Option<Bytes> {
        let Texts { by_sha1, uses, .. } = &mut *self.lock();
        let known = by_sha1.get_mut(sha1)?;
        *uses += 1;
        known.used = *uses;
        Some(known.text.clone())
    }

    /// The SHA-1 of a text, from the cache if possible: hashing takes longer than a small script
    /// runs, and clients repeat their texts.
    pub(crate) fn sha1(&self, text: &[u8]) -> String {
        // Comparing a long text would hold the lock for too long.
        if text.len() > MAX_BYTES / 64 {
            return sha1(text);
        }
        let (hash, texts) = (xxh3_64(text) as usize, self.lock());
        let slot = hash % texts.recent.len();
        if texts.by_sha1.get(&texts.recent[slot]).is_some_and(|known| known.text == text) {
            return texts.recent[slot].clone();
        }
        drop(texts);
        let sha1 = sha1(text);
        self.lock().recent[slot].clone_from(&sha1);
        sha1
    }

    pub(crate) fn forget(&self) {
        self.lock().by_sha1.clear();
    }
}

/// The keys in the arguments of EVAL, and the other values after them.
pub(crate) fn split_keys(arguments: &Arguments) -> Result<(&[Bytes], &[Bytes]), Reply> {
    let count = usize::try_from(integer(&arguments[2])?)
        .map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    arguments[3..]
        .split_at_checked(count)
        .ok_or_else(|| Reply::error("ERR Number of keys can't be greater than number of args"))
}

/// The first line of a script, if it is one such as `#!lua flags=no-writes`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    /// Its length without the end of the line, which stays so that errors name the right line.
    pub(crate) bytes: usize,
    pub(crate) only_reads: bool,
}

impl Header {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, Reply> {
        if !text.starts_with(b"#!") {
            return Ok(Self::default());
        }
        let bytes = text.iter().position(|byte| *byte == b'\n');
        let bytes = bytes.ok_or_else(|| Reply::error("ERR Invalid script shebang"))?;
        let words = shebang_words(&text[..bytes])?;
        let words = words.ok_or_else(|| Reply::error("ERR Invalid engine in script shebang"))?;
        let (mut words, mut only_reads) =
            (words.iter().map(|word| String::from_utf8_lossy(word)), false);
        let engine = words.next().unwrap_or_default();
        if engine != "#!lua" {
            return Err(Reply::Error(format!("ERR Unexpected engine in script shebang: {engine}")));
        }
        for option in words {
            let Some(flags) = option.strip_prefix("flags=") else {
                return Err(Reply::Error(format!("ERR Unknown lua shebang option: {option}")));
            };
            for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
                match flag {
                    "no-writes" => only_reads = true,
                    "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => {
                        return Err(Reply::Error(format!(
                            "ERR Unexpected flag in script shebang: {flag}"
                        )));
                    }
                }
            }
        }
        Ok(Self { bytes, only_reads })
    }
}

/// The SHA-1 of a script, by which clients name it.
pub(crate) fn sha1(text: &[u8]) -> String {
    const DIGITS: &[u8] = b"0123456789abcdef";
    let digits =
        |byte: &u8| [byte >> 4, byte & 15].map(|digit| char::from(DIGITS[usize::from(digit)]));
    digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref().iter().flat_map(digits).collect()
}

/// The script without comments, and with a single space for all white space.
fn plain(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let code = text.lines().flat_map(|line| line.split("--").next());
    code.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

fn is_known(plain: &str) -> bool {
    let sha1 = sha1(plain.as_bytes());
    KNOWN.iter().any(|(known, _)| *known == sha1)
}

/// The SHA-1 of known scripts in [`plain`] form, and the libraries that send them.
const KNOWN: [(&str, &str); 27] = [
    ("2aef8d7ce63503709a01cbf6ad6bb4b93d5c3909", "redis-py"),
    ("0499f797b9d834483310c4ca89c0cc0cd900b2d1", "redis-py"),
    ("781a1491c518fc442feef5648d25aed28eb12be4", "redis-py"),
    ("a18fab0ac0660f36408271b6d581f0d87b887c1a", "django-redis"),
    ("8cd00688c05c46bde4a2e60658ef20a2e5c0b248", "django-redis"),
    ("2f38d95455c0578d7246d63165e701333bac33b9", "limits"),
    ("29077f1d13d85d0de25649f3b0ab235536cd35a4", "limits"),
    ("42076ed1ea81ca8cabff0e19507cdd75322ce24a", "limits"),
    ("88c24ce5e430e6db7e8c72c0e7ef1f7af9a5a838", "node-redlock"),
    ("6d288c8210f6a2573531d4f1fe7d2a5cbcce8127", "node-redlock"),
    ("8f878ac60a5884afb0cc154180b93edca9f494c0", "node-redlock"),
    ("d969a54896cb2b1e39d23c22291d4928ab0a6b79", "rate-limiter-flexible"),
    ("8b3be856a90d3928cc084bdcb5d6df96d320cde7", "rate-limit-redis"),
    ("c538ea37b4d7be482188328d39df615e08ef4fa9", "rate-limit-redis"),
    ("34b1e2231b54d37a0e6d3e924d4eed1bc8105bed", "redsync"),
    ("2a284f4023ab08fe40436afd3e4b2a90d7f089ea", "redsync"),
    ("c50343e01dd9310b37fcced0dccd5ac1eecff492", "redsync"),
    ("a7aba3bc5d6e99b3003da8b9d80a63b9f4092ecf", "redislock"),
    ("cf0e94b2e9ffc7e04395cf88f7583fc309985910", "redislock"),
    ("6484da7d58920897fdc22b7f9afd1a3d47524ea8", "redislock"),
    ("8318981d14414e87d6947813138c5be3639a4f53", "redislock"),
    ("5075254634643afca9d6a8208c64383f2827f5ce", "redis_rate"),
    ("4cd1cd937b9e312c7a763652c6ebf3745e111518", "redis_rate"),
    ("bb156930f289e65a62573f4fafd945d7ef4e1bed", "ulule/limiter"),
    ("a3e20c2b4b0f046a8c2c888904566d72002db617", "ulule/limiter"),
    ("b70c2384248f88e6b75b9f89241a180f856ad852", "Laravel, phpredis"),
    ("a08c9c69b7c07ae2485190873b90d128a23e502d", "Laravel"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_can_be_limited_to_known_scripts() {
        let known = "-- Releases a lock.\nif redis.call(\"get\", KEYS[1]) == ARGV[1] then\n\treturn \
                     redis.call(\"del\", KEYS[1]) -- It is ours.\nelse\n  return 0\nend\n";
        let scripts = Scripts::new(false);
        let text = scripts.accept(known.as_bytes()).unwrap();
        assert!(!text.contains(&b'\n') && text.starts_with(b"if redis.call("));
        // What a comment hides from the comparison does not run either.
        for other in ["return 1", &known.replace("return 0", "--[[\n]] return 1 --\nreturn 0")] {
            let refused = scripts.accept(other.as_bytes());
            assert!(matches!(refused, Err(Reply::Error(why)) if why.contains("--redis-scripts")));
        }
        assert!(Scripts::new(true).accept(b"return 1").is_ok());
    }

    #[test]
    fn a_node_remembers_a_limited_number_of_scripts() {
        let scripts = Scripts::new(true);
        for (bytes, most) in [(1, MAX_SCRIPTS), (1 << 20, 4)] {
            for number in 0..2 * MAX_SCRIPTS {
                scripts.remember(number.to_string(), vec![b'x'; bytes].into(), "a".into());
                assert!(scripts.text(&number.to_string()).is_some());
                assert!(scripts.lock().by_sha1.len() <= most);
            }
            scripts.forget();
        }
    }

    #[test]
    fn texts_that_share_a_slot_keep_their_sha1() {
        let scripts = Scripts::new(true);
        for text in (0..400).map(|number| Bytes::from(format!("return {}", number / 2 % 100))) {
            assert_eq!(scripts.sha1(&text), sha1(&text));
            scripts.remember(sha1(&text), text, "a".into());
        }
    }

    #[test]
    fn a_role_cannot_push_out_the_scripts_of_others() {
        let scripts = Scripts::new(true);
        scripts.remember("small".into(), "return 1".into(), "modest".into());
        let large = |number: usize| (number.to_string(), Bytes::from(vec![b'x'; 900_000]));
        for (sha1, text) in (0..9).map(large) {
            scripts.remember(sha1, text, "greedy".into());
        }
        assert!(scripts.text("small").is_some() && scripts.text("8").is_some());
        assert!(scripts.text("0").is_none());
        scripts.remember("huge".into(), vec![b'x'; MAX_BYTES].into(), "greedy".into());
        assert!(scripts.text("small").is_some() && scripts.text("huge").is_some());
    }
}
