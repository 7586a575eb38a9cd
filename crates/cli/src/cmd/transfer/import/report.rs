//! What an import has done, and what it could not do, with examples.

use std::{collections::BTreeMap, fmt};

use serde_json::{Value, json};

use crate::{
    cmd::output::{count, escaped, shown},
    state::MAX_KEY_BYTES,
};

/// The examples that are kept of each group of keys.
const EXAMPLES: usize = 3;

/// Why Larder cannot hold a key of the source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unfit {
    /// Larder does not have this type.
    Type(String),
    /// The key is empty or too long.
    Key,
    /// The value is too large.
    Large,
    /// A score is no number.
    Score,
    /// The cluster has refused the key with this message.
    Refused(String),
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Type(name) => write!(f, "of the type {name}"),
            Self::Key => write!(f, "that are empty or longer than {MAX_KEY_BYTES} bytes"),
            Self::Large => write!(f, "with a value above value_bytes (see larder limits get)"),
            Self::Score => write!(f, "with a score that is no number"),
            Self::Refused(why) => write!(f, "that the cluster refuses ({why})"),
        }
    }
}

/// A group of keys: how many, and the first ones.
#[derive(Debug, Default)]
pub(super) struct KeySample {
    pub(super) keys: u64,
    examples: Vec<Vec<u8>>,
}

impl KeySample {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.keys += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(key.to_vec());
        }
    }

    fn json(&self) -> Value {
        let examples: Vec<_> = self.examples.iter().map(|key| escaped(key)).collect();
        json!({ "keys": self.keys, "examples": examples })
    }

    /// A line for people, with `what` these keys are.
    fn line(&self, what: &str) -> Option<String> {
        let are = if self.keys == 1 { "" } else { ", for example" };
        (self.keys > 0)
            .then(|| format!("{} {what}{are}: {}", count(self.keys, "key"), self.names()))
    }

    /// The first keys, for people.
    fn names(&self) -> String {
        let mut names: Vec<_> = self.examples.iter().map(|key| shown(key)).collect();
        if self.keys > names.len() as u64 {
            names.push("...".into());
        }
        names.join(", ")
    }
}

/// The result of one comparison of all keys, and of the changes that were followed meanwhile.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The number of the source's keys that fit.
    pub(super) keys: u64,
    /// The counted bytes that these keys take in Larder.
    pub(super) bytes: u64,
    /// Keys that were written.
    pub(super) copied: u64,
    /// Keys that were equal already.
    pub(super) same: u64,
    /// Keys that were deleted in Larder.
    pub(super) deleted: u64,
    /// Keys that have a different value in Larder, and keep it.
    pub(super) kept: KeySample,
    /// Keys that only the source has.
    pub(super) missing: KeySample,
    /// Keys that only Larder has.
    pub(super) only_in_larder: KeySample,
    /// Keys that another client has written in the source meanwhile.
    pub(super) changed: KeySample,
    /// Keys that changed each time that they were read, and were neither copied nor compared.
    pub(super) restless: KeySample,
    /// Why the source's data may be older than its primary's.
    pub(super) stale: Option<String>,
    /// Whether the source's own count shows a write during the comparison. That needs no keyspace
    /// notifications.
    pub(super) is_source_written: bool,
    /// With `--follow`, how many keys Larder's keyspace had evicted when the comparison began.
    pub(super) evictions_before: u64,
    /// How many it has evicted since.
    pub(super) evicted: u64,
    pub(super) unfit: BTreeMap<Unfit, KeySample>,
}

impl Report {
    /// Counts a key that fits.
    pub(super) fn fits(&mut self, counted_bytes: u64) {
        self.keys += 1;
        self.bytes += counted_bytes;
    }

    /// The number of keys that do not fit.
    pub(super) fn unfit(&self) -> u64 {
        self.unfit.values().map(|group| group.keys).sum()
    }

    /// How a comparison ended: which command makes both sides equal, and what it destroys. `None`
    /// if they are equal.
    pub(super) fn difference(&self) -> Option<String> {
        let (mut flags, mut steps) = (String::new(), Vec::new());
        if self.missing.keys > 0 {
            steps.push(format!("copies {}", count(self.missing.keys, "key")));
        }
        if self.kept.keys > 0 {
            flags.push_str(" --replace");
            let keys = count(self.kept.keys, "key");
            steps.push(format!("overwrites {keys} in Larder ({})", self.kept.names()));
        }
        if self.only_in_larder.keys > 0 {
            flags.push_str(" --delete");
            let keys = count(self.only_in_larder.keys, "key");
            steps.push(format!(
                "deletes {keys} that only Larder has ({})",
                self.only_in_larder.names()
            ));
        }
        let warning = if flags.is_empty() {
            ""
        } else {
            ". Do not run it if your applications write to Larder already: their writes would be \
             lost"
        };
        (!steps.is_empty()).then(|| {
            let steps = steps.join(", and ");
            format!("the source and Larder differ; larder import{flags} {steps}{warning}")
        })
    }

    /// The report as JSON.
    pub(super) fn json(&self) -> Value {
        let unfit = self.unfit.iter().map(|(why, group)| {
            let (reason, kind) = match why {
                Unfit::Type(name) => ("TYPE", Some(name.as_str())),
                Unfit::Key => ("KEY_LENGTH", None),
                Unfit::Large => ("VALUE_BYTES", None),
                Unfit::Score => ("SCORE", None),
                Unfit::Refused(_) => ("REFUSED", None),
            };
            let mut object = group.json();
            object["reason"] = reason.into();
            if let Some(kind) = kind {
                object["type"] = kind.into();
            }
            object
        });
        json!({
            "keys": self.keys,
            "bytes": self.bytes,
            "copied": self.copied,
            "same": self.same,
            "deleted": self.deleted,
            "different": self.kept.json(),
            "missing": self.missing.json(),
            "only_in_larder": self.only_in_larder.json(),
            "changed_meanwhile": self.changed.json(),
            "changed_while_read": self.restless.json(),
            "stale": self.stale,
            "unfit": unfit.collect::<Vec<_>>(),
        })
    }

    /// One line for each group of keys that needs attention.
    pub(super) fn lines(&self) -> Vec<String> {
        let unfit = self.unfit.iter().map(|(why, group)| {
            let fit = if group.keys == 1 { "does not fit" } else { "do not fit" };
            group.line(&format!("{why} {fit}"))
        });
        let others = [
            self.missing.line("missing in Larder"),
            self.kept.line("with another value in Larder"),
            self.only_in_larder.line("only in Larder"),
            self.changed.line("written in the source meanwhile"),
            self.restless.line("changed during each attempt to read it"),
        ];
        unfit.chain(others).flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_examples() {
        let mut report = Report::default();
        for key in ["a", "b", "c", "d"] {
            report.unfit.entry(Unfit::Type("list".into())).or_default().add(key.as_bytes());
        }
        report.unfit.entry(Unfit::Large).or_default().add(b"\xff");
        report.fits(109);
        assert_eq!((report.unfit(), report.bytes), (5, 109));
        assert_eq!(
            report.lines(),
            [
                "4 keys of the type list do not fit, for example: a, b, c, ...",
                "1 key with a value above value_bytes (see larder limits get) does not fit: \\xff",
            ]
        );
        let list =
            json!({"keys": 4, "examples": ["a", "b", "c"], "reason": "TYPE", "type": "list"});
        assert_eq!(report.json()["unfit"][0], list);
    }

    #[test]
    fn a_comparison_tells_what_its_advice_would_destroy() {
        let mut report = Report::default();
        assert_eq!(report.difference(), None);
        report.missing.add(b"new");
        let copies = "the source and Larder differ; larder import copies 1 key";
        assert_eq!(report.difference().unwrap(), copies);
        let mut report = Report::default();
        report.only_in_larder.add(b"points");
        let text = report.difference().unwrap();
        assert!(text.contains("import --delete deletes 1 key that only Larder has (points)."));
        assert!(text.contains("Do not run it if your applications write to Larder"), "{text}");
        report.kept.add(b"visits");
        let text = report.difference().unwrap();
        let overwrites =
            "import --replace --delete overwrites 1 key in Larder (visits), and deletes";
        assert!(text.contains(overwrites), "{text}");
    }
}
