//! What the source has besides the keys that an import copies, according to its `INFO`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::source::{Link, Reply, Trouble};
use crate::cmd::output::count;

/// The source's databases, function libraries and eviction policies. All are empty if the source
/// refuses `INFO`. The caller removes the databases that it copies.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LeftOut {
    /// The number of keys in each database that has any.
    pub(super) databases: BTreeMap<u32, u64>,
    /// The number of function libraries.
    libraries: u64,
    /// The eviction policies of the primaries.
    pub(super) policies: BTreeSet<String>,
    /// Whether the source has refused to list its databases.
    pub(super) is_unknown: bool,
}

impl LeftOut {
    /// Asks the source for all that it has.
    pub(super) async fn ask(primaries: &mut [Link]) -> Result<Self, Trouble> {
        let mut all = Self::default();
        for link in primaries {
            link.send(&[b"INFO"]);
            match link.reply().await? {
                Reply::Text(info) => all.add(Self::of_info(&String::from_utf8_lossy(&info))),
                _ => all.is_unknown = true,
            }
        }
        Ok(all)
    }

    /// Adds what another primary has. All of them have the same libraries.
    fn add(&mut self, other: Self) {
        for (database, keys) in other.databases {
            *self.databases.entry(database).or_default() += keys;
        }
        self.policies.extend(other.policies);
        self.libraries = self.libraries.max(other.libraries);
    }

    fn of_info(info: &str) -> Self {
        let fields = || info.lines().filter_map(|line| line.split_once(':'));
        let database = |(name, about): (&str, &str)| {
            let keys = about.split(',').find_map(|part| part.strip_prefix("keys="))?;
            Some((name.strip_prefix("db")?.parse().ok()?, keys.parse().ok()?))
        };
        let libraries = fields().find(|(name, _)| *name == "number_of_libraries");
        let policies = fields().filter(|(name, _)| *name == "maxmemory_policy");
        Self {
            policies: policies.map(|(_, policy)| policy.to_owned()).collect(),
            databases: fields().filter_map(database).filter(|(_, keys)| *keys > 0).collect(),
            libraries: libraries.and_then(|(_, count)| count.parse().ok()).unwrap_or(0),
            is_unknown: false,
        }
    }

    pub(super) fn json(&self) -> Value {
        let database = |(number, keys): (&u32, &u64)| json!({ "database": number, "keys": keys });
        let databases: Vec<_> = self.databases.iter().map(database).collect();
        json!({ "databases": databases, "libraries": self.libraries, "unknown": self.is_unknown })
    }

    /// One line for each thing that is left out, with the way to copy it.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.is_unknown {
            lines.push("the source refuses INFO, so it may have other databases".to_owned());
        }
        for (number, keys) in &self.databases {
            lines.push(format!(
                "left out: database {number} of the source, with {}; add --all, or end the \
                 address with /{number} and give its --keyspace",
                count(*keys, "key")
            ));
        }
        if self.libraries > 0 {
            lines.push(format!(
                "left out: the function libraries of the source ({}); copy them with FUNCTION DUMP \
                 and FUNCTION RESTORE, as docs/migrating.md shows",
                self.libraries
            ));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_has_the_databases_and_the_libraries() {
        let info = "# Memory\r\nnumber_of_libraries:2\r\ndbfilename:x\r\n# Keyspace\r\n\
                    db0:keys=7,expires=0,avg_ttl=0\r\ndb3:keys=1,expires=0\r\ndb4:keys=0\r\n";
        let databases = BTreeMap::from([(0, 7), (3, 1)]);
        assert_eq!(
            LeftOut::of_info(info),
            LeftOut { databases, libraries: 2, ..LeftOut::default() }
        );
    }
}
