//! The judge of `COPY` and `MOVE` between databases, which may be on different shards. A collection
//! arrives with all its elements.

use rand::{random, random_range, random_ratio};

use super::{judges::Step, pick};
use crate::shards::{
    resp::Redis,
    support::{A_WHILE, endure, ensure},
};

/// The commands that write a collection, and that read it in the order of the elements below.
const TYPES: [(&str, &str); 2] = [("RPUSH", "LRANGE"), ("ZADD", "ZRANGE")];

pub async fn judge(one: &str, other: &str) -> Step {
    // A large collection costs more than the steps of other judges.
    endure(A_WHILE).await;
    let (mut source, mut target) =
        (Redis::try_at(one, "1").await?, Redis::try_at(other, "2").await?);
    let (key, (write, read)) = (format!("copied-{}", random::<u64>()), pick(&TYPES));
    // Above 1,000 elements, it travels in parts.
    let count = if random_ratio(1, 4) { random_range(1001..1200) } else { random_range(1..20) };
    let elements: Vec<_> = (0..count).map(|number| format!("{number:04}")).collect();
    let separator = if write == "ZADD" { " 0 " } else { " " };
    let filled = format!("{write} {key}{separator}{}", elements.join(separator));
    (source.try_ask(&filled).await? == count.to_string()).then_some(())?;
    let command = if random() { format!("MOVE {key} 2") } else { format!("COPY {key} {key} DB 2") };
    let reply = source.try_ask(&command).await;
    source.try_ask(&format!("DEL {key}")).await;
    let found = target.try_ask(&format!("{read} {key} 0 -1")).await?;
    target.try_ask(&format!("DEL {key}")).await;
    match reply?.as_str() {
        // A spread keyspace refuses both commands.
        refusal if refusal.starts_with("-ERR") => Some(Ok(())),
        "1" if found.starts_with('[') => {
            let (is_whole, left) =
                (found == format!("[{}]", elements.join(" ")), found.split(' ').count());
            Some(ensure(is_whole, format!("{command} of {count} elements leaves {left}")))
        }
        _ => None,
    }
}
