//! The judge of Pub/Sub. A subscriber on any node gets each message at most once, unchanged, and in
//! the order of the commands. Within a shard, it misses none, and gets none from before its time.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use rand::{random, random_range};
use tokio::time::timeout;

use super::{judges::Step, pick};
use crate::shards::resp::Redis;

const MESSAGES: usize = 6;
/// Together, the messages exceed the smallest call between two members.
const MESSAGE_BYTES: usize = 100;
/// The subscriber stays after the last message, because a repetition would come later.
const LISTENING: Duration = Duration::from_millis(500);

/// A fault may lose messages, so only a step that gets all has a verdict. Each step has its own
/// channel, because messages may also be late.
pub async fn judge(publishing: &str, subscribing: &str) -> Step {
    let mut publisher = Redis::try_at(publishing, "0").await?;
    let mut subscriber = Redis::try_at(subscribing, "0").await?;
    let channel = format!("news-{}", random::<u32>());
    let subscribed = subscriber.try_ask(&format!("SUBSCRIBE {channel}")).await?;
    subscribed.starts_with("[subscribe").then_some(())?;
    let message = |number: usize| format!("{channel} {}", number.to_string().repeat(MESSAGE_BYTES));
    let lines: Vec<_> = (0..MESSAGES).map(|n| format!("PUBLISH {}", message(n))).collect();
    let mut due: BTreeSet<_> = (0..MESSAGES).map(|n| format!("[message {}]", message(n))).collect();
    publisher.try_all(&lines.join("\n")).await?;
    while let Ok(Some(found)) = timeout(LISTENING, subscriber.read()).await {
        let found = found.to_string();
        // A node may say why it closes the connection.
        found.starts_with("[message ").then_some(())?;
        if !due.remove(&found) {
            return Some(Err(format!("{found} came twice, or was never published")));
        }
    }
    due.is_empty().then_some(Ok(()))
}

/// For one shard. A subscriber hears some messages of a publisher, and then moves to another node.
/// On each connection it must get the acknowledged messages without a gap, and none twice.
pub async fn judge_moves([publishing, first, second]: [&str; 3]) -> Step {
    let (channel, mut next) = (format!("moves-{}", random::<u32>()), 0);
    let mut publisher = Redis::try_at(publishing, "0").await?;
    let mut subscribers = [Redis::try_at(first, "0").await?, Redis::try_at(second, "0").await?];
    for subscriber in &mut subscribers {
        let subscribed = subscriber.try_ask(&format!("SUBSCRIBE {channel}")).await?;
        subscribed.starts_with("[subscribe").then_some(())?;
        let due = next..next + MESSAGES;
        for number in due.clone() {
            let reply = publisher.try_ask(&format!("PUBLISH {channel} {number}")).await?;
            (!reply.starts_with('-')).then_some(())?;
        }
        for number in due {
            let found = subscriber.read().await?.to_string();
            found.starts_with("[message ").then_some(())?;
            if found != format!("[message {channel} {number}]") {
                return Some(Err(format!("{found} came in place of the message {number}")));
            }
        }
        next += MESSAGES;
    }
    Some(Ok(()))
}

/// Clients at two nodes count in a key, and publish the count in the same script. So the messages
/// must rise. With one shard they then take turns, also with plain messages.
pub async fn judge_order([one, other, subscribing]: [&str; 3], is_one_shard: bool) -> Step {
    let mut writers = [Redis::try_at(one, "1").await?, Redis::try_at(other, "1").await?];
    let mut subscriber = Redis::try_at(subscribing, "0").await?;
    let key = format!("count-{}", random::<u32>());
    subscriber
        .try_ask(&format!("SUBSCRIBE {key}"))
        .await?
        .starts_with("[subscribe")
        .then_some(())?;
    let script = || {
        let publish =
            "redis.call('PUBLISH', KEYS[1], redis.call('INCR', KEYS[1]) .. ' ' .. ARGV[1])";
        let call = format!("EVAL \"{publish} redis.call('EXPIRE', KEYS[1], 60)\" 1 {key}");
        let call = format!("{call} {}", "x".repeat(pick(&[1, 1, 200])));
        // With a PUBLISH of its own, a transaction runs at its client's node.
        pick(&[&call, &format!("MULTI\n{call}\nPUBLISH unheard x\nEXEC")]).clone()
    };
    let count = async |writer: &mut Redis| {
        for _ in 0..MESSAGES {
            writer.try_ask(&script()).await.filter(|reply| !reply.starts_with('-'))?;
        }
        Some(())
    };
    join_all(writers.iter_mut().map(count)).await.into_iter().collect::<Option<()>>()?;
    let mut sent = 2 * MESSAGES;
    while is_one_shard && sent < 3 * MESSAGES {
        let writer = &mut writers[random_range(0..2)];
        sent += 1;
        let plain = format!("INCR {key}\nPUBLISH {key} \"{sent} plain\"");
        let command = pick(&[&plain, &script()]).clone();
        writer.try_ask(&command).await.filter(|reply| !reply.starts_with('-'))?;
    }
    let mut heard: Vec<usize> = Vec::new();
    while let Ok(Some(found)) = timeout(LISTENING, subscriber.read()).await {
        let found = found.to_string();
        heard.push(found.strip_prefix("[message ")?.split(' ').nth(1)?.parse().ok()?);
    }
    if !heard.is_sorted_by(|one, next| one < next) {
        return Some(Err(format!("the counts came in the order {heard:?}")));
    }
    (heard.len() == sent).then_some(Ok(()))
}
