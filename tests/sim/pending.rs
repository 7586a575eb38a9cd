//! The judge of a stream's pending entries. A node remembers the counts of consumers for parts of a
//! stream. They must agree with the entries that the same transaction lists.

use std::collections::BTreeMap;

use rand::random_range;

use super::{judges::Step, pick};
use crate::shards::{
    resp::{Redis, Reply},
    support::ensure,
};

/// A node remembers only whole leaves, of up to 64 runs. So many runs always include one.
const ENTRIES: usize = 132;
/// Each pending entry names its group. With so long a name, it fills a run.
const GROUP_BYTES: usize = 460;
/// How many entries a step adds, until there are enough.
const GROWTH: usize = 12;

fn group() -> String {
    "g".repeat(GROUP_BYTES)
}

/// The IDs of the pending entries, or what is wrong with their summary.
async fn read(redis: &mut Redis) -> Option<Result<Vec<String>, String>> {
    let summarize = format!("XPENDING jobs {}", group());
    let both = format!("MULTI\n{summarize}\n{summarize} - + 1000\nEXEC");
    let reply = redis.try_all(&both).await?.pop()?;
    if reply.to_string().contains("NOGROUP") {
        redis.try_ask(&format!("XGROUP CREATE jobs {} 0 MKSTREAM", group())).await;
        return None;
    }
    let Reply::List(replies) = reply else { return None };
    let [summary @ Reply::List(_), Reply::List(entries)] = &replies[..] else { return None };
    let mut counts = BTreeMap::<String, usize>::new();
    for entry in entries {
        *counts.entry(entry.items()[1].to_string()).or_default() += 1;
    }
    let counts: Vec<_> = counts.iter().map(|(name, count)| format!("[{name} {count}]")).collect();
    let ids: Vec<_> = entries.iter().map(|entry| entry.items()[0].to_string()).collect();
    let listed = match (ids.first(), ids.last()) {
        (Some(first), Some(last)) => {
            format!("[{} {first} {last} [{}]]", ids.len(), counts.join(" "))
        }
        _ => "[0 nil nil nil]".to_owned(),
    };
    let summary = summary.to_string();
    Some(ensure(summary == listed, format!("{summary} summarizes {listed}")).map(|()| ids))
}

/// Gives a consumer new entries, or one that is pending.
fn change(ids: &[String]) -> String {
    let (group, consumer) = (group(), pick(&["a", "b", "c"]));
    if ids.len() < ENTRIES {
        let adds = "XADD jobs * job 1\n".repeat(GROWTH);
        return format!("{adds}XREADGROUP GROUP {group} {consumer} COUNT {GROWTH} STREAMS jobs >");
    }
    format!("XCLAIM jobs {group} {consumer} 0 {} JUSTID", ids[random_range(0..ids.len())])
}

pub async fn judge(writing: &str, reading: &str) -> Step {
    let mut writer = Redis::try_at(writing, "1").await?;
    let mut reader = Redis::try_at(reading, "1").await?;
    let write = match read(&mut reader).await? {
        Ok(ids) => change(&ids),
        Err(wrong) => return Some(Err(wrong)),
    };
    let (_, found) = tokio::join!(writer.try_ask(&write), read(&mut reader));
    Some(found?.map(drop))
}
