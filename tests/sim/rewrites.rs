//! The judge of `SCAN`. It returns each key that no reader could find missing, even if another
//! client replaces the keys between two pages.

use std::collections::BTreeSet;

use rand::random;

use super::{judges::Step, pick};
use crate::shards::{
    resp::{Redis, Reply},
    support::ensure,
};

const KEYS: usize = 4;

/// Commands that remove a hash and write it again, in one atomic step.
fn rewrite(key: &str) -> String {
    let script = "redis.call('DEL', KEYS[1]) redis.call('HSET', KEYS[1], 'f', 1)";
    let ways = [
        format!("MULTI\nDEL {key}\nHSET {key} f 1\nEXEC\n"),
        format!("MULTI\nHDEL {key} f\nHSET {key} f 1\nEXEC\n"),
        format!("MULTI\nRENAME {key} {key}x\nRENAME {key}x {key}\nEXEC\n"),
        format!("EVAL \"{script}\" 1 {key}\n"),
    ];
    pick(&ways.each_ref()).clone()
}

/// Scans at two nodes in turn. Whether a rewrite succeeds does not matter.
pub async fn judge(one: &str, other: &str) -> Step {
    let mut clients = [Redis::try_at(one, "1").await?, Redis::try_at(other, "1").await?];
    let tag = format!("{{w{}}}", random::<u64>());
    let keys: Vec<_> = (0..KEYS).map(|number| format!("{tag}{number}")).collect();
    for key in &keys {
        (clients[0].try_ask(&format!("HSET {key} f 1")).await? == "1").then_some(())?;
    }
    // A read that may be stale could find the keys missing. WATCH waits for a quorum.
    (clients[1].try_ask(&format!("WATCH {tag}")).await? == "OK").then_some(())?;
    clients[1].try_ask("UNWATCH").await?;
    let (mut cursor, mut missing) = ("0".to_owned(), BTreeSet::from_iter(keys.clone()));
    // The newest keys come first, so small pages find them early, and large ones end the scan.
    for count in [1, 2].into_iter().chain(std::iter::repeat(10_000)) {
        // With a prefix, the first page would have all matches.
        let scan = format!("SCAN {cursor} MATCH *{tag}? COUNT {count}");
        let Reply::List(page) = clients[0].try_all(&scan).await?.pop()? else { return None };
        cursor = page[0].to_string();
        page[1].items().iter().for_each(|key| _ = missing.remove(&key.to_string()));
        if cursor == "0" || missing.is_empty() {
            break;
        }
        clients[1].try_all(&keys.iter().map(|key| rewrite(key)).collect::<String>()).await?;
        clients.reverse();
    }
    clients[0].try_ask(&format!("DEL {}", keys.join(" "))).await;
    Some(ensure(missing.is_empty(), format!("SCAN has missed {missing:?}")))
}
