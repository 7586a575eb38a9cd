//! LCS: the longest common subsequence of two strings, by dynamic programming.

use crate::{
    admission::quota,
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    state::PagedBytes,
    values::operations::string,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[Command::new(
    "lcs",
    -3,
    Keys::ReadTwo,
    Run::Data(lcs),
    "Returns the longest common subsequence of two strings",
)];

/// The most pairs of bytes that are compared. Each takes 4 bytes in the table.
const MAX_PAIRS: usize = 32 * 1024 * 1024;
/// The number of pairs that count as one step of the request's quota.
const PAIRS_OF_STEP: usize = 64;

/// The options LEN, IDX, WITHMATCHLEN and MINMATCHLEN, in this order.
#[derive(Clone, Copy, Default)]
struct Options {
    only_length: bool,
    has_indexes: bool,
    has_lengths: bool,
    min_match_length: usize,
}

/// A run of equal bytes: its start in the first string, its start in the second, and its length.
type Match = (usize, usize, usize);

fn lcs(arguments: &Arguments) -> Result<Plan, Reply> {
    let mut options = Options::default();
    let mut rest = arguments[3..].iter();
    while let Some(option) = rest.next() {
        match (&option.to_ascii_lowercase()[..], rest.as_slice()) {
            (b"len", _) => options.only_length = true,
            (b"idx", _) => options.has_indexes = true,
            (b"withmatchlen", _) => options.has_lengths = true,
            (b"minmatchlen", [min_match_length, ..]) => {
                options.min_match_length = usize::try_from(integer(min_match_length)?).unwrap_or(0);
                rest.next();
            }
            _ => return Err(Reply::error(SYNTAX)),
        }
    }
    if options.only_length && options.has_indexes {
        return Err(Reply::error(
            "ERR If you want both the length and indexes, please just use IDX.",
        ));
    }
    let keys = [arguments[1].clone(), arguments[2].clone()];
    Plan::optimistic([], move |txn| {
        let mut texts = [PagedBytes::default(), PagedBytes::default()];
        for (text, key) in texts.iter_mut().zip(&keys) {
            let found = string(txn.get(key)?);
            let why = "ERR The specified keys must contain string values";
            *text = found.map_err(|_| Reply::error(why))?.unwrap_or_default();
        }
        let [one, other] = &texts;
        let pairs = (one.len() + 1) * (other.len() + 1);
        if pairs > MAX_PAIRS {
            return Err(Reply::Error(format!(
                "ERR the values have {} and {} bytes, and their product is limited to {MAX_PAIRS}; \
                 compare shorter ones",
                one.len(),
                other.len()
            )));
        }
        quota::step(pairs / PAIRS_OF_STEP)?;
        quota::reserve(4 * pairs)?;
        Ok(reply(&one.contiguous(), &other.contiguous(), options))
    })
}

fn reply(one: &[u8], other: &[u8], options: Options) -> Reply {
    let (common, matches) = compare(one, other);
    if options.only_length {
        return common.len().into();
    }
    if !options.has_indexes {
        return Reply::bulk(common);
    }
    let span =
        |first: usize, length: usize| Reply::Array(vec![first.into(), (first + length - 1).into()]);
    let wanted = matches.into_iter().filter(|(.., length)| *length >= options.min_match_length);
    let shown = wanted.map(|(a, b, length)| {
        let mut parts = vec![span(a, length), span(b, length)];
        parts.extend(options.has_lengths.then(|| length.into()));
        Reply::Array(parts)
    });
    Reply::Map(vec![
        (Reply::bulk("matches"), Reply::Array(shown.collect())),
        (Reply::bulk("len"), common.len().into()),
    ])
}

/// The longest common subsequence, and its runs from the last to the first.
fn compare(one: &[u8], other: &[u8]) -> (Vec<u8>, Vec<Match>) {
    // `lengths[i * width + j]` is the length of the LCS of `one[..i]` and `other[..j]`.
    let width = other.len() + 1;
    let mut lengths = vec![0_u32; (one.len() + 1) * width];
    for (i, a) in one.iter().enumerate() {
        for (j, b) in other.iter().enumerate() {
            lengths[(i + 1) * width + j + 1] = match a == b {
                true => lengths[i * width + j] + 1,
                false => lengths[i * width + j + 1].max(lengths[(i + 1) * width + j]),
            };
        }
    }
    let (mut i, mut j) = (one.len(), other.len());
    let (mut common, mut matches): (Vec<u8>, Vec<Match>) = (Vec::new(), Vec::new());
    while i > 0 && j > 0 {
        if one[i - 1] == other[j - 1] {
            (i, j) = (i - 1, j - 1);
            common.push(one[i]);
            match matches.last_mut() {
                Some((a, b, length)) if *a == i + 1 && *b == j + 1 => {
                    (*a, *b, *length) = (i, j, *length + 1);
                }
                _ => matches.push((i, j, 1)),
            }
        } else if lengths[(i - 1) * width + j] > lengths[i * width + j - 1] {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    common.reverse();
    (common, matches)
}
