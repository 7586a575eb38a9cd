//! The workload of a load test: its parameters, and the generator of its operations.
//!
//! A [`Workload`] has the parameters and checks their limits. A [`Source`] prepares the keys and
//! values once, and gives each client an endless, deterministic [`Stream`] of [`Operation`]s.

use std::{fmt, ops::Range};

use bytes::{Bytes, BytesMut};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use rand_distr::{Distribution as _, Uniform, Zipf};
use serde::{Serialize, Serializer};

use crate::{
    error::{Error, Result},
    state::{LARGEST_VALUE_BYTES, MAX_VALUE_BYTES},
};

/// The most keys: six digits of base 32.
const MAX_KEYS: u64 = 1 << 30;

/// The most keys that are prepared in advance, with 16 bytes each. Further keys cost an allocation
/// for each operation.
const PREPARED_KEYS: u64 = 16 << 20;

/// The most operations in a batch or in flight on a stream: the API's limit.
const MAX_BATCH: u32 = 1024;

/// The most bytes of keys and values in a batch: the API's limit.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// The length of every key.
const KEY_BYTES: usize = 16;

/// The longest prefix of keys. The rest of a key has room for the number of every key.
const MAX_PREFIX_BYTES: usize = 10;

/// Extra bytes in the value buffer. Each value starts at a random offset, so values differ without
/// new allocations.
const VALUE_SLACK: usize = 4096;

/// The TTL of a key that the workload `cache` writes.
pub(super) const CACHE_TTL_MS: i64 = 60_000;
/// The TTL of [`Other::SetWithTtl`]: a day, so that no key expires during a run.
pub(super) const SET_TTL_MS: i64 = 86_400_000;
/// The window of the workload `rate-limit`: the TTL of a new counter.
pub(super) const WINDOW_MS: i64 = 1000;

/// The TTL of a lock, as in the libraries. It frees the locks of a run that was killed.
pub(super) const LOCK_TTL_MS: i64 = 10_000;

/// The kinds of workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkloadKind {
    /// Writes only.
    Set,
    /// Reads only, of preloaded keys.
    Get,
    /// Both, in random order.
    Mixed,
    /// YCSB's workload A: half reads, half writes.
    YcsbA,
    /// YCSB's workload B: 95 % reads.
    YcsbB,
    /// YCSB's workload C: reads only.
    YcsbC,
    /// Reads, of which each miss is followed by a write with a TTL.
    Cache,
    /// Increments.
    Counter,
    /// Increments of keys that expire a second after their first one.
    RateLimit,
    /// Each client pushes a job to a list, and then pops one from it.
    Queue,
    /// Each client acquires a lock, and then releases it.
    Lock,
}

impl WorkloadKind {
    /// The name in reports.
    fn name(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::Get => "get",
            Self::Mixed => "mixed",
            Self::YcsbA => "ycsb-a",
            Self::YcsbB => "ycsb-b",
            Self::YcsbC => "ycsb-c",
            Self::Cache => "cache",
            Self::Counter => "counter",
            Self::RateLimit => "rate-limit",
            Self::Queue => "queue",
            Self::Lock => "lock",
        }
    }
}

/// How keys are chosen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    /// All keys equally often.
    Uniform,
    /// The key of rank *r* in proportion to 1/r^theta. 0.99 is usual; 0 is uniform.
    Zipf {
        /// The exponent, finite and not negative.
        theta: f64,
    },
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uniform => f.write_str("uniform"),
            Self::Zipf { theta } => write!(f, "zipf({theta})"),
        }
    }
}

impl Serialize for Distribution {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// How operations are sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(tag = "mode", rename_all = "snake_case")]
pub enum Mode {
    /// One request per operation.
    #[default]
    Unary,
    /// One stream per client, with many operations in flight. Only in the closed loop.
    Pipeline {
        /// Operations in flight per stream, 1 to 1,024.
        depth: u32,
    },
    /// Many operations per request.
    Batch {
        /// Operations per batch: 1 to 1,024, with at most 4 MiB of keys and values.
        operations: u32,
    },
}

impl Mode {
    /// The most operations that a closed-loop client has in flight.
    pub fn in_flight(self) -> u32 {
        match self {
            Self::Unary => 1,
            Self::Pipeline { depth } => depth,
            Self::Batch { operations } => operations,
        }
    }
}

/// The operations of a run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Workload {
    /// The kind of operations.
    pub kind: WorkloadKind,
    /// The share of gets in [`WorkloadKind::Mixed`], 0 to 1. Ignored for other kinds.
    pub get_ratio: f64,
    /// Number of keys, 1 to 1,073,741,824 (2^30).
    pub keys: u64,
    /// How every key begins: up to 10 bytes.
    #[serde(skip)]
    pub prefix: String,
    /// How keys are chosen.
    pub distribution: Distribution,
    /// Bytes per value, 0 to 64 MiB. A cluster may have a lower limit.
    pub value_bytes: usize,
    /// How operations are sent.
    #[serde(flatten)]
    pub mode: Mode,
    /// Whether writes go through exactly-once sessions. The target must have them.
    pub exactly_once: bool,
    /// Whether each set has a TTL, so that the policy `volatile` can evict its key.
    #[serde(skip)]
    pub sets_ttl: bool,
    /// The seed of all random choices.
    pub seed: u64,
}

impl Workload {
    /// Checks every limit.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the limit.
    pub fn validate(&self) -> Result<()> {
        if self.keys == 0 || self.keys > MAX_KEYS {
            return Err(Error::Invalid(format!(
                "the key count must be 1 to {MAX_KEYS}, not {}",
                self.keys
            )));
        }
        if self.prefix.len() > MAX_PREFIX_BYTES {
            return Err(Error::Invalid(format!(
                "the prefix of the keys has at most {MAX_PREFIX_BYTES} bytes, not {}",
                self.prefix.len()
            )));
        }
        if self.value_bytes > LARGEST_VALUE_BYTES {
            return Err(Error::Invalid(format!(
                "a value has at most {LARGEST_VALUE_BYTES} bytes (64 MiB), not {}",
                self.value_bytes
            )));
        }
        if !(0.0..=1.0).contains(&self.get_ratio) {
            return Err(Error::Invalid(format!(
                "the share of gets must be 0 to 1, not {}",
                self.get_ratio
            )));
        }
        if let Distribution::Zipf { theta } = self.distribution
            && !(theta.is_finite() && theta >= 0.0)
        {
            return Err(Error::Invalid(format!(
                "zipf's theta must be a number from 0, not {theta}"
            )));
        }
        if let Some(why) = self.conflict_with_sessions().filter(|_| self.exactly_once) {
            return Err(Error::Invalid(why.into()));
        }
        match self.mode {
            Mode::Unary => Ok(()),
            _ if self.has_large_values() => Err(Error::Invalid(
                "a value above 1 MiB needs a request of its own; use the mode unary".into(),
            )),
            _ if self.kind == WorkloadKind::Lock => Err(Error::Invalid(
                "the workload lock waits for each lock before it releases it; use the mode unary"
                    .into(),
            )),
            _ if self.kind == WorkloadKind::Cache => Err(Error::Invalid(
                "the workload cache waits for each read before it writes; use the mode unary"
                    .into(),
            )),
            Mode::Pipeline { depth } => {
                if (1..=MAX_BATCH).contains(&depth) {
                    return Ok(());
                }
                Err(Error::Invalid(format!(
                    "the depth of a pipeline must be 1 to {MAX_BATCH}, not {depth}"
                )))
            }
            Mode::Batch { operations } => {
                let bytes = operations as usize * (KEY_BYTES + self.value_bytes);
                if (1..=MAX_BATCH).contains(&operations) && bytes <= MAX_BATCH_BYTES {
                    return Ok(());
                }
                Err(Error::Invalid(format!(
                    "a batch has 1 to {MAX_BATCH} operations and at most {MAX_BATCH_BYTES} bytes, \
                     not {operations} with {bytes} \
                     bytes"
                )))
            }
        }
    }

    /// Why the workload cannot run in exactly-once sessions.
    fn conflict_with_sessions(&self) -> Option<&'static str> {
        let is_queue = self.kind == WorkloadKind::Queue;
        match self.mode {
            _ if self.share_of_gets() == Some(1.0) => Some(
                "only writes use a session, and this workload has none; leave --exactly-once out",
            ),
            _ if is_queue && self.has_large_values() => Some(
                "a pop in a session returns at most 1 MiB; use a smaller --value-size, or leave \
                 --exactly-once out",
            ),
            Mode::Pipeline { .. } => Some(
                "the pipelines of the libraries have no session; use the mode unary or batch, or \
                 leave --exactly-once out",
            ),
            Mode::Batch { .. } if is_queue || self.reads() => Some(
                "a batch in a session cannot have reads or pops; use the mode unary, or the \
                 workload set, counter or rate-limit",
            ),
            Mode::Unary | Mode::Batch { .. } => None,
        }
    }

    /// Whether the values are above 1 MiB, which not every cluster accepts.
    pub fn has_large_values(&self) -> bool {
        self.value_bytes > MAX_VALUE_BYTES
    }

    /// The key with this number, which is below [`Workload::keys`].
    pub fn key(&self, number: u64) -> String {
        // The number follows the prefix, padded with zeros. A digit has 4 bits (hexadecimal) if six
        // such digits are enough for all keys, else 5 bits (base 32).
        let bits = if self.keys <= 1 << 24 { 4 } else { 5 };
        let digit = |index: usize| {
            let rest = number.checked_shr(bits * index as u32).unwrap_or(0);
            char::from(b"0123456789abcdefghijklmnopqrstuv"[(rest % (1 << bits)) as usize])
        };
        self.prefix.chars().chain((0..KEY_BYTES - self.prefix.len()).rev().map(digit)).collect()
    }

    /// Whether the workload needs preloaded keys.
    pub fn reads(&self) -> bool {
        self.share_of_gets().is_some()
    }

    /// The share of the operations that read a preloaded key; `None` if there are no such keys.
    fn share_of_gets(&self) -> Option<f64> {
        use WorkloadKind::*;
        match self.kind {
            Get | YcsbC => Some(1.0),
            Mixed => Some(self.get_ratio),
            YcsbA => Some(0.5),
            YcsbB => Some(0.95),
            Set | Cache | Counter | RateLimit | Queue | Lock => None,
        }
    }

    /// The name in reports, such as `set`, with `-batch-N` or `-pipeline-N` in those modes.
    pub fn name(&self) -> String {
        let kind = self.kind.name();
        match self.mode {
            Mode::Unary => kind.to_owned(),
            Mode::Pipeline { depth } => format!("{kind}-pipeline-{depth}"),
            Mode::Batch { operations } => format!("{kind}-batch-{operations}"),
        }
    }
}

/// One operation. Its bytes are slices of buffers that all operations share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Writes a key.
    Set {
        /// 16 bytes.
        key: Bytes,
        /// As long as the workload requires.
        value: Bytes,
    },
    /// Reads a key.
    Get {
        /// 16 bytes.
        key: Bytes,
    },
    /// One of the operations that only Larder and the Redis protocol have: the key, and a value
    /// that not all of them use.
    Other(Other, Bytes, Bytes),
}

impl Operation {
    pub(super) fn key(&self) -> &[u8] {
        let (Self::Set { key, .. } | Self::Get { key } | Self::Other(_, key, _)) = self;
        key
    }
}

/// The kind of an [`Operation::Other`]: an operation that is neither a plain set nor a get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Other {
    /// Writes a key with a TTL. A client sends it only after a read has missed the key.
    Fill,
    /// Writes a key with a long TTL.
    SetWithTtl,
    /// Adds 1 to a counter.
    Increment,
    /// Adds 1 to a counter, and gives a new counter a TTL, as a rate limiter does.
    Limit,
    /// Adds the value to the end of a list.
    Push,
    /// Takes the first element of a list.
    Pop,
    /// Acquires the lock with this name, waiting if necessary, and releases it. Never in a batch or
    /// a pipeline.
    Lock,
    /// Deletes a key after a run. Only in a batch.
    Delete,
}

/// A workload with prepared keys and values. Creates the clients' streams.
#[derive(Debug, Clone)]
pub struct Source {
    workload: Workload,
    /// The first `PREPARED_KEYS` keys at most, concatenated.
    keys: Bytes,
    /// Random bytes, of which each value is a slice.
    values: Bytes,
}

impl Source {
    /// Prepares keys and values. Needs up to 256 MiB for keys, and one value's length plus 4 KiB.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the workload is out of range.
    pub fn new(workload: Workload) -> Result<Self> {
        workload.validate()?;
        let prepared = workload.keys.min(PREPARED_KEYS);
        let mut keys = BytesMut::with_capacity(prepared as usize * KEY_BYTES);
        for number in 0..prepared {
            keys.extend_from_slice(workload.key(number).as_bytes());
        }
        // Random bytes, so that no layer gains from compression.
        let mut values = vec![0; workload.value_bytes + VALUE_SLACK];
        SmallRng::seed_from_u64(workload.seed).fill_bytes(&mut values);
        Ok(Self { workload, keys: keys.freeze(), values: values.into() })
    }

    /// The workload.
    pub fn workload(&self) -> &Workload {
        &self.workload
    }

    /// Sets for a range of keys, to preload them. The range must be within `0..workload().keys`.
    pub fn load(&self, range: Range<u64>) -> Vec<Operation> {
        let value = self.values.slice(..self.workload.value_bytes);
        range.map(|index| self.set(self.key(index), value.clone())).collect()
    }

    fn set(&self, key: Bytes, value: Bytes) -> Operation {
        match self.workload.sets_ttl {
            true => Operation::Other(Other::SetWithTtl, key, value),
            false => Operation::Set { key, value },
        }
    }

    /// The operations of a client. The same workload, seed and client give the same operations.
    pub fn stream(&self, client: usize) -> Stream {
        // An odd constant spreads the seeds of neighbouring clients (as in SplitMix64).
        let seed = self
            .workload
            .seed
            .wrapping_add((client as u64).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let keys = self.workload.keys;
        let sampler = match self.workload.distribution {
            Distribution::Uniform => {
                Sampler::Uniform(Uniform::new(0, keys).expect("validated: there is a key"))
            }
            Distribution::Zipf { theta } => Sampler::Zipf(
                Zipf::new(keys as f64, theta).expect("validated: keys and theta are in range"),
            ),
        };
        let (get_ratio, rng) = (self.workload.share_of_gets(), SmallRng::seed_from_u64(seed));
        let get_ratio = get_ratio.unwrap_or(0.0);
        Stream { source: self.clone(), rng, sampler, get_ratio, pushed_to: None }
    }

    fn key(&self, index: u64) -> Bytes {
        if index >= PREPARED_KEYS {
            return self.workload.key(index).into();
        }
        let start = index as usize * KEY_BYTES;
        self.keys.slice(start..start + KEY_BYTES)
    }
}

#[derive(Debug, Clone)]
enum Sampler {
    Uniform(Uniform<u64>),
    Zipf(Zipf<f64>),
}

/// The endless operations of one client.
#[derive(Debug, Clone)]
pub struct Stream {
    source: Source,
    rng: SmallRng,
    sampler: Sampler,
    get_ratio: f64,
    /// The list of the last operation, if that was a push. The next operation pops from it.
    pushed_to: Option<Bytes>,
}

impl Stream {
    /// The next operation. Allocates nothing for a prepared key.
    pub fn next_operation(&mut self) -> Operation {
        if let Some(list) = self.pushed_to.take() {
            return Operation::Other(Other::Pop, list, Bytes::new());
        }
        let get = self.get_ratio > 0.0 && self.rng.random_bool(self.get_ratio);
        let index = match &self.sampler {
            Sampler::Uniform(uniform) => uniform.sample(&mut self.rng),
            // Ranks are whole numbers from 1. The minimum guards against rounding at the upper end.
            Sampler::Zipf(zipf) => ((zipf.sample(&mut self.rng) as u64).saturating_sub(1))
                .min(self.source.workload.keys - 1),
        };
        let key = self.source.key(index);
        if get {
            return Operation::Get { key };
        }
        let offset = self.rng.random_range(0..VALUE_SLACK);
        let value = self.source.values.slice(offset..offset + self.source.workload.value_bytes);
        let other = match self.source.workload.kind {
            WorkloadKind::Cache => Other::Fill,
            WorkloadKind::Counter => Other::Increment,
            WorkloadKind::RateLimit => Other::Limit,
            WorkloadKind::Lock => Other::Lock,
            WorkloadKind::Queue => {
                self.pushed_to = Some(key.clone());
                Other::Push
            }
            _ => return self.source.set(key, value),
        };
        Operation::Other(other, key, value)
    }

    /// The operations of the next batch.
    pub fn next_batch(&mut self, operations: u32) -> Vec<Operation> {
        (0..operations).map(|_| self.next_operation()).collect()
    }
}
