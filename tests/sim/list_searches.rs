//! The judge of a pipeline that searches a list. The node divides it among several log entries, and
//! each command must still see all earlier ones, and no later one.

use rand::random;

use super::judges::Step;
use crate::shards::{
    resp::{Redis, Reply},
    support::ensure,
};

/// More than the searches that share a command.
const INSERTS: usize = 5;

/// Each step has its own key, because a request without a reply may still take effect.
pub async fn judge(socket: &str) -> Step {
    let key = format!("searched-{}", random::<u32>());
    let mut script = vec![(format!("RPUSH {key} end"), 1)];
    script.extend((0..INSERTS).map(|n| (format!("LINSERT {key} BEFORE end {n}"), n + 2)));
    script.extend([
        (format!("LPOS {key} end"), INSERTS),
        (format!("LREM {key} 0 0"), 1),
        (format!("LPOS {key} end"), INSERTS - 1),
        (format!("DEL {key}"), 1),
    ]);
    let lines: Vec<_> = script.iter().map(|(line, _)| line.as_str()).collect();
    let expected: Vec<_> = script.iter().map(|(_, reply)| reply.to_string()).collect();
    let mut redis = Redis::try_at(socket, "1").await?;
    let replies = redis.try_all(&lines.join("\n")).await?;
    let found: Vec<_> = replies.iter().map(Reply::to_string).collect();
    // -1 is no error: `LINSERT` has missed its element.
    if found.iter().any(|reply| reply.starts_with('-') && reply != "-1") {
        return None;
    }
    Some(ensure(found == expected, format!("{lines:?} got {found:?}")))
}
