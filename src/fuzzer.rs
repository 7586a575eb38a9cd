//! The fuzz targets, and the two fuzzers that run them.
//!
//! - The tests here mutate each corpus at random, with a fixed seed, for a few seconds in all.
//! - `tests/generative/fuzz/run` runs libFuzzer, which follows the coverage, for minutes.
//!
//! A target has one or more harnesses ([`crate::fuzz`]). The first byte of an input chooses the
//! harness. The next four bytes may repeat a part of the rest: see [`stretched`].

use crate::{
    api::redis,
    backup,
    fuzz::{Harness, take},
    kubernetes, net, service, state, store,
};

/// The targets by name.
const TARGETS: &[(&str, &[Harness])] = &[
    ("resp", &[redis::fuzz::REQUESTS, net::fuzz::REPLIES]),
    ("rdb", &[redis::fuzz::VALUES, redis::fuzz::FUNCTIONS]),
    ("lua", &[redis::fuzz::CJSON, redis::fuzz::CMSGPACK, redis::fuzz::STRUCT]),
    ("jwt", &[kubernetes::fuzz::TOKENS, kubernetes::fuzz::CLAIMS, kubernetes::fuzz::KEY_SETS]),
    (
        "frames",
        &[
            service::fuzz::CALLS,
            service::fuzz::REPLIES,
            redis::fuzz::FORWARDED,
            state::fuzz::OUTCOMES,
            state::fuzz::CHANGES,
            state::fuzz::TABLES,
        ],
    ),
    ("backup", &[backup::fuzz::BACKUPS]),
    (
        "log",
        &[
            store::log::fuzz::SEGMENTS,
            state::fuzz::ENTRIES,
            state::fuzz::COMMANDS,
            state::fuzz::MEMBERSHIPS,
        ],
    ),
    ("snapshot", &[store::snapshot::fuzz::FILES, state::fuzz::SECTIONS]),
];

/// The most bytes that repetitions add to an input.
const MAX_STRETCH_BYTES: usize = 256 * 1024;

/// The valid inputs of the harness with this index.
fn corpus(target: &[Harness], index: usize) -> Vec<Vec<u8>> {
    let head = [index as u8, 0, 0, 0, 0];
    (target[index].corpus)().iter().map(|input| [&head[..], input].concat()).collect()
}

/// Runs an input, and returns whether its parser accepted it.
fn run(target: &[Harness], mut input: &[u8]) -> bool {
    let [index] = take(&mut input);
    (target[usize::from(index) % target.len()].run)(&stretched(input))
}

/// Repeats a part of an input, so that a short input reaches the limits of depth and size.
///
/// If the first byte is 240 + N, the part is repeated 2^N times. Its offset (two bytes) and its
/// length follow.
fn stretched(mut input: &[u8]) -> Vec<u8> {
    let [power, high, low, length] = take(&mut input);
    let Some(power) = power.checked_sub(240) else { return input.to_vec() };
    let offset = usize::from(u16::from_be_bytes([high, low])) % input.len().max(1);
    let (before, after) = input.split_at(offset);
    let part = &after[..after.len().min(length.into())];
    let count = (1 << power).min(MAX_STRETCH_BYTES / part.len().max(1));
    [before, &part.repeat(count), after].concat()
}

#[cfg(fuzzing)]
mod libfuzzer {
    use std::{env, fs, path::Path, process, sync::LazyLock};

    use super::{Harness, TARGETS, corpus, run};

    /// The target that `FUZZ_TARGET` names. Without one, the process lists the names and ends.
    static TARGET: LazyLock<&[Harness]> = LazyLock::new(|| {
        let wanted = env::var("FUZZ_TARGET").unwrap_or_default();
        let Some((_, target)) = TARGETS.iter().find(|(name, _)| *name == wanted) else {
            TARGETS.iter().for_each(|(name, _)| println!("{name}"));
            process::exit(i32::from(!wanted.is_empty()));
        };
        target
    });

    /// Writes the target's valid inputs into the directory that `FUZZ_CORPUS` names.
    fn write_corpus() {
        let target = *TARGET;
        let Some(dir) = env::var_os("FUZZ_CORPUS") else { return };
        for (number, input) in (0..target.len()).flat_map(|at| corpus(target, at)).enumerate() {
            let path = Path::new(&dir).join(format!("seed-{number}"));
            fs::write(path, input).expect("the corpus can be written");
        }
    }

    libfuzzer_sys::fuzz_target!(init: write_corpus(), |input: &[u8]| {
        run(*TARGET, input);
    });
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    /// Random numbers that no release of a dependency changes.
    struct Random(u64);

    impl Random {
        fn below(&mut self, end: usize) -> usize {
            self.0 += 1;
            xxh3_64(&self.0.to_le_bytes()) as usize % end.max(1)
        }

        fn pick<'a, T>(&mut self, all: &'a [T]) -> &'a T {
            &all[self.below(all.len())]
        }
    }

    /// Changes an input behind its first five bytes, or repeats a part of it.
    fn mutate(input: &mut Vec<u8>, corpus: &[Vec<u8>], random: &mut Random) {
        const EXTREMES: [&[u8]; 7] = [
            &[0],
            &[0x7f],
            &[0x80],
            &[0xff],
            &[0xff; 8],
            b"\xff\xff\xff\x7f",
            b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        ];
        let at = 5 + random.below(input.len() - 5);
        let (length, extreme) = (1 + random.below(8), *random.pick(&EXTREMES));
        let (removed, inserted) = match random.below(16) {
            0..4 => (1, vec![random.below(256) as u8]),
            4..7 => (1, vec![input.get(at).unwrap_or(&0) ^ 1 << random.below(8)]),
            7..9 => (1, extreme.to_vec()),
            9..11 => (extreme.len(), extreme.to_vec()),
            11..13 => (length, Vec::new()),
            13..15 => {
                let other = random.pick(corpus);
                (0, other[random.below(other.len())..].iter().take(4 * length).copied().collect())
            }
            _ => {
                let [high, low] = (at as u16 - 5).to_be_bytes();
                let power = 240 + random.below(12) as u8;
                return input[1..5].copy_from_slice(&[power, high, low, length as u8]);
            }
        };
        input.splice(at..input.len().min(at + removed), inserted);
    }

    /// Runs the corpus of each harness of a target, and so many mutations of it.
    fn fuzz(name: &str, mutations: usize) {
        let (_, target) = TARGETS.iter().find(|(one, _)| *one == name).unwrap();
        let is_accepted = |input: &[u8]| {
            catch_unwind(|| run(target, input)).unwrap_or_else(|_| {
                let path = std::env::temp_dir().join(format!("larder-fuzz-{name}"));
                std::fs::write(&path, input).unwrap();
                panic!("the input that failed is in {}", path.display())
            })
        };
        for index in 0..target.len() {
            let (corpus, mut random, mut accepted) = (corpus(target, index), Random(0), 0);
            for input in &corpus {
                assert!(is_accepted(input), "a valid input is refused: {}", input.escape_ascii());
            }
            for _ in 0..mutations {
                let mut input = random.pick(&corpus).clone();
                (0..=random.below(3)).for_each(|_| mutate(&mut input, &corpus, &mut random));
                accepted += usize::from(is_accepted(&input));
            }
            assert!(
                (1..mutations).contains(&accepted),
                "harness {index} accepts {accepted} of {mutations} mutations, so it tests little"
            );
        }
    }

    macro_rules! seeded_runs {
        ($($name:ident: $mutations:literal,)*) => {
            const _: () = assert!([$($mutations),*].len() == TARGETS.len(), "a target has no test");
            $(
                #[test]
                fn $name() {
                    fuzz(stringify!($name), $mutations);
                }
            )*
        };
    }

    seeded_runs! {
        resp: 2000,
        rdb: 2000,
        lua: 1000,
        jwt: 200,
        frames: 1000,
        backup: 1000,
        log: 1000,
        snapshot: 1000,
    }
}
