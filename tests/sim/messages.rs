//! The judge of Pub/Sub. A subscriber on any node gets each message at most once, and unchanged.

use std::{collections::BTreeSet, time::Duration};

use rand::random;
use tokio::time::timeout;

use super::judges::Step;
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
