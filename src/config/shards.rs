//! The settings `shard`, `shards` and `active_shards`: which shard a node belongs to, where the
//! others are, and how many of them hold data.

use std::collections::BTreeMap;

use super::Settings;
use crate::{
    error::{Error, Result},
    net::HostPort,
    state::{MAX_SHARD_ADDRESSES, MAX_SHARDS},
};

/// The addresses of all shards by their numbers. Empty if the setting is missing.
///
/// # Errors
/// `Invalid` if an item has another form, or the list lacks shard 0 or this node's shard.
pub(super) fn addresses(settings: &Settings) -> Result<BTreeMap<u32, Vec<String>>> {
    let (own, list) = (settings.shard, settings.shards.as_deref().unwrap_or_default());
    let invalid = |why: String| Error::Invalid(format!("shards = \"{list}\": {why}"));
    let mut all = BTreeMap::<u32, Vec<String>>::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let form = || format!("{item:?} is not number=host:port, such as 1=10.0.1.1:7400");
        let (number, address) = item.split_once('=').ok_or_else(|| invalid(form()))?;
        let number: u32 = number.trim().parse().map_err(|_| invalid(form()))?;
        let address: HostPort =
            address.trim().parse().map_err(|why| invalid(format!("{}: {why}", form())))?;
        if number >= MAX_SHARDS {
            return Err(invalid(format!("give numbers from 0 to {}", MAX_SHARDS - 1)));
        }
        let address = address.to_string();
        if all.values().flatten().any(|known| *known == address) {
            return Err(invalid(format!("{address} is there twice; a node has one shard")));
        }
        let of_shard = all.entry(number).or_default();
        of_shard.push(address);
        if of_shard.len() > MAX_SHARD_ADDRESSES {
            return Err(invalid(format!(
                "give at most {MAX_SHARD_ADDRESSES} addresses of shard {number}; they name its \
                 other nodes"
            )));
        }
    }
    if all.is_empty() && own != 0 {
        return Err(Error::Invalid(format!(
            "shard = {own}, and shards is missing: give the client addresses of all shards, such \
             as 0=10.0.0.1:7400,{own}=10.0.1.1:7400, by --shards, LARDER_SHARDS or the file"
        )));
    }
    let listed = count(&all);
    if let Some(active) = settings.active_shards.filter(|active| !(1..=listed).contains(active)) {
        return Err(Error::Invalid(format!(
            "active_shards = {active}: give a number from 1 to {listed}, or add the addresses of \
             more shards to the setting shards"
        )));
    }
    match [0, own].into_iter().find(|number| !all.is_empty() && !all.contains_key(number)) {
        Some(number) => Err(invalid(format!("add an address of shard {number}"))),
        None => Ok(all),
    }
}

/// The number of shards up to the last one in a list of addresses.
pub(super) fn count(addresses: &BTreeMap<u32, Vec<String>>) -> u32 {
    addresses.keys().next_back().map_or(1, |last| last + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(shard: u32, list: &str) -> Result<BTreeMap<u32, Vec<String>>> {
        addresses(&Settings { shard, shards: Some(list.into()), ..Settings::default() })
    }

    #[test]
    fn the_active_shards_are_among_the_listed_ones() {
        let parse = |active| {
            let (shards, active_shards) = (Some("0=a:1,1=b:1".into()), Some(active));
            addresses(&Settings { shards, active_shards, ..Settings::default() })
        };
        assert_eq!([0, 1, 2, 3].map(|active| parse(active).is_ok()), [false, true, true, false]);
        assert!(parse(3).unwrap_err().to_string().contains("from 1 to 2"));
    }

    #[test]
    fn a_shard_has_several_addresses() {
        let all = parse(1, "0=a:7400, 0=b:7400,1=[::1]:7400,").unwrap();
        assert_eq!(all[&0], ["a:7400", "b:7400"]);
        assert_eq!(all[&1], ["[::1]:7400"]);
        assert!(parse(0, "").unwrap().is_empty());
    }

    #[test]
    fn mistakes_say_what_to_do() {
        for (shard, list, said) in [
            (1, "", "shards is missing"),
            (1, "0=a:1", "add an address of shard 1"),
            (1, "1=a:1", "add an address of shard 0"),
            (0, "2", "is not number=host:port"),
            (0, "0=a", "is not number=host:port"),
            (0, "0=a:1,1=a:1", "is there twice"),
            (0, "0=a:1,99=b:1", "give numbers from 0 to"),
        ] {
            let error = parse(shard, list).unwrap_err().to_string();
            assert!(error.contains(said), "{list}: {error}");
        }
    }
}
