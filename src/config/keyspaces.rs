//! Parses the settings `keyspaces` and `spread_keyspaces`. They declare the keyspaces that the
//! cluster creates and keeps at their max memory and policy, and those that it spreads.

use super::{ByteSize, Settings};
use crate::{
    error::{Error, Result},
    service::{DeclaredKeyspace, DeclaredSpread, FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE},
    state::{DEFAULT_KEYSPACE_NAME, MAX_SHARDS, MAX_SPREAD, Policy, validate_keyspace_name},
};

const POLICIES: [Policy; 4] =
    [Policy::NoEviction, Policy::AllKeys, Policy::Volatile, Policy::VolatileTtl];

/// The setting `keyspaces`.
///
/// # Errors
/// `Invalid` if an item has another form, or a name comes twice.
pub(super) fn declared(settings: &Settings) -> Result<Vec<DeclaredKeyspace>> {
    let list = settings.keyspaces.as_deref().unwrap_or_default();
    let mut all = Vec::<DeclaredKeyspace>::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let invalid = |why: String| Error::Invalid(format!("keyspaces has {item:?}: {why}"));
        let one = parse(item).map_err(invalid)?;
        if all.iter().any(|other| other.name == one.name) {
            return Err(invalid("the name is there twice; remove one".into()));
        }
        all.push(one);
    }
    Ok(all)
}

/// The setting `spread_keyspaces`.
///
/// # Errors
/// `Invalid` if an item has another form, or there are too many.
pub(super) fn spread(settings: &Settings) -> Result<Vec<DeclaredSpread>> {
    let list = settings.spread_keyspaces.as_deref().unwrap_or_default();
    let mut all = Vec::<DeclaredSpread>::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let invalid = |why: &str| Error::Invalid(format!("spread_keyspaces has {item:?}: {why}"));
        let name = item.strip_suffix(":split-multi").unwrap_or(item);
        validate_keyspace_name(name)
            .map_err(|error| invalid(&format!("give name, or name:split-multi; {error}")))?;
        if [FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE].contains(&name) {
            return Err(invalid("Larder manages this keyspace itself; remove it"));
        }
        if all.iter().any(|other| other.name == name) {
            return Err(invalid("the name is there twice; remove one"));
        }
        if all.len() == MAX_SPREAD {
            return Err(invalid(&format!("at most {MAX_SPREAD} keyspaces can be spread")));
        }
        all.push(DeclaredSpread { name: name.to_owned(), splits_multi: name != item });
    }
    Ok(all)
}

/// Parses `name:size:policy[:shard]`.
fn parse(item: &str) -> Result<DeclaredKeyspace, String> {
    let (name, cap, policy, shard) = match item.split(':').collect::<Vec<_>>()[..] {
        [name, cap, policy] => (name, cap, policy, "0"),
        [name, cap, policy, shard] => (name, cap, policy, shard),
        _ => return Err("give name:size:policy, such as jobs:16Mi:noeviction".into()),
    };
    validate_keyspace_name(name).map_err(|error| error.to_string())?;
    if [FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE].contains(&name) {
        return Err("Larder manages this keyspace itself; remove it".into());
    }
    let ByteSize(cap) = cap.parse::<ByteSize>().map_err(|error| error.to_string())?;
    // The names of Redis, as on the command line.
    let policy = match policy {
        "allkeys-lru" | "allkeys-lfu" => "allkeys",
        "volatile-lru" | "volatile-lfu" => "volatile",
        other => other,
    };
    let policy = POLICIES.into_iter().find(|one| one.as_str() == policy).ok_or_else(|| {
        format!("give one of the policies {}", POLICIES.map(Policy::as_str).join(", "))
    })?;
    let shard = shard.parse().ok().filter(|shard| *shard < MAX_SHARDS);
    let shard = shard.ok_or_else(|| format!("give a shard from 0 to {}", MAX_SHARDS - 1))?;
    if name == DEFAULT_KEYSPACE_NAME && (cap, shard) != (0, 0) {
        return Err("it has the memory that the others leave on shard 0; give 0 as its size".into());
    }
    Ok(DeclaredKeyspace { name: name.to_owned(), cap, policy, shard })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(list: &str) -> Result<Vec<DeclaredKeyspace>> {
        declared(&Settings { keyspaces: Some(list.into()), ..Settings::default() })
    }

    #[test]
    fn a_keyspace_has_a_cap_a_policy_and_perhaps_a_shard() {
        let all = read("jobs:16Mi:noeviction, 1:1000:volatile-ttl:2,default:0:volatile,").unwrap();
        let all: Vec<_> = all.iter().map(|it| (&*it.name, it.cap, it.policy, it.shard)).collect();
        let jobs = ("jobs", 16 << 20, Policy::NoEviction, 0);
        let others = [("1", 1000, Policy::VolatileTtl, 2), ("default", 0, Policy::Volatile, 0)];
        assert_eq!(all, [jobs, others[0], others[1]]);
    }

    #[test]
    fn the_policies_also_have_the_names_of_redis() {
        for name in ["allkeys-lru", "allkeys-lfu", "volatile-lru", "volatile-lfu"] {
            let policy = read(&format!("jobs:1Mi:{name}")).unwrap()[0].policy;
            assert_eq!(Some(policy.as_str()), name.split('-').next());
        }
    }

    #[test]
    fn spread_keyspaces_are_a_few_different_names() {
        let read = |list: &str| {
            spread(&Settings { spread_keyspaces: Some(list.into()), ..Settings::default() })
        };
        let all = read("default, jobs:split-multi,").unwrap();
        let all: Vec<_> = all.iter().map(|it| (&*it.name, it.splits_multi)).collect();
        assert_eq!(all, [("default", false), ("jobs", true)]);
        for wrong in ["jobs:split", "a,a", "a,b,c,d,e", "redis-functions"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn mistakes_say_what_to_do() {
        for (list, said) in [
            ("jobs", "give name:size:policy"),
            ("Jobs:1Mi:allkeys", "not a valid keyspace name"),
            ("jobs:much:allkeys", "much"),
            ("jobs:1Mi:lru", "noeviction, allkeys"),
            ("jobs:1Mi:allkeys:99", "give a shard from 0"),
            ("default:1Mi:allkeys", "give 0 as its size"),
            ("redis-functions:1Mi:allkeys", "manages this keyspace"),
            ("a:1Mi:allkeys,a:2Mi:allkeys", "there twice"),
        ] {
            let error = read(list).unwrap_err().to_string();
            assert!(error.contains(said), "{list}: {error}");
        }
    }
}
