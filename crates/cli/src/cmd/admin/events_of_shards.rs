//! Merges the events of several shards.
//!
//! The past of all shards is read first, and sorted by time. New events then follow as they arrive.

use std::{collections::HashMap, future::ready, time::Duration};

use futures::{
    Stream, StreamExt, TryStreamExt,
    future::join_all,
    stream::{self, BoxStream, select_all},
};
use tokio::time::sleep;

use crate::client::{Client, ClientError, EventsItem, EventsOptions};

/// The node name in an `Unanswered` item if a whole shard is unreachable. No real name is empty.
pub(crate) const ALL_NODES: &str = "";

/// The pause before a shard that did not answer is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// The number of a shard, and an item of its event stream.
type Item = (u32, EventsItem);

/// The events of these shards.
///
/// # Errors
/// If no shard is reachable.
pub(crate) async fn merged(
    shards: Vec<(u32, Client)>,
    options: EventsOptions,
) -> Result<BoxStream<'static, Item>, ClientError> {
    let past = EventsOptions { follow: false, ..options };
    let asked = shards.iter().map(|(_, client)| client.events(past).try_collect::<Vec<_>>());
    let (mut items, mut failed) = (Vec::new(), 0);
    for ((shard, _), answer) in shards.iter().zip(join_all(asked).await) {
        match answer {
            Ok(found) => items.extend(found.into_iter().map(|item| (*shard, item))),
            Err(error) if failed + 1 == shards.len() => return Err(error),
            Err(error) => {
                failed += 1;
                let (node, message) = (ALL_NODES.to_owned(), error.to_string());
                items.push((*shard, EventsItem::Unanswered { node, message }));
            }
        }
    }
    // The sort is stable, so a shard's events of the same millisecond keep their order.
    items.sort_by_key(|(_, item)| match item {
        EventsItem::Event(event) => event.time_ms,
        _ => i64::MAX,
    });
    let mut seen = Seen::default();
    items.iter().for_each(|item| seen.add(item));
    if !options.follow {
        return Ok(stream::iter(items).boxed());
    }
    let followed = shards.into_iter().map(|(shard, client)| follow(shard, client, options).boxed());
    let new = select_all(followed).filter(move |item| {
        let is_new = seen.is_new(item);
        seen.add(item);
        ready(is_new)
    });
    Ok(stream::iter(items).chain(new).boxed())
}

/// Follows one shard for ever, and opens a new stream whenever one ends. Each new stream repeats
/// the past events, so the caller must drop duplicates.
fn follow(shard: u32, client: Client, options: EventsOptions) -> impl Stream<Item = Item> {
    // The client library reconnects only after a node has served the stream once, so this loop
    // retries until then. Errors are dropped: `merged` has already reported the shard as missing.
    let streams = stream::iter(0_u64..).then(move |attempt| {
        let events = client.events(options);
        async move {
            if attempt > 0 {
                sleep(PAUSE).await;
            }
            events
        }
    });
    streams.flatten().filter_map(move |item| ready(item.ok().map(|item| (shard, item))))
}

/// Detects duplicates: the highest sequence number so far, by shard, node name and incarnation.
#[derive(Debug, Default)]
struct Seen(HashMap<(u32, String, String), u64>);

impl Seen {
    fn is_new(&self, (shard, item): &Item) -> bool {
        let EventsItem::Event(event) = item else { return true };
        let last = self.0.get(&(*shard, event.node.clone(), event.incarnation.clone()));
        last.is_none_or(|last| event.sequence > *last)
    }

    fn add(&mut self, (shard, item): &Item) {
        let EventsItem::Event(event) = item else { return };
        let last = self.0.entry((*shard, event.node.clone(), event.incarnation.clone()));
        let last = last.or_default();
        *last = event.sequence.max(*last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Event;

    fn event(shard: u32, sequence: u64) -> Item {
        let event = Event {
            time_ms: 0,
            node: "0".into(),
            incarnation: String::new(),
            boot: 1,
            sequence,
            kind: String::new(),
            message: String::new(),
            details: serde_json::Map::new(),
        };
        (shard, EventsItem::Event(Box::new(event)))
    }

    #[test]
    fn nodes_of_the_same_name_count_their_events_apart() {
        let mut seen = Seen::default();
        seen.add(&event(0, 5));
        seen.add(&event(0, 3));
        let new = [event(0, 4), event(0, 5), event(0, 6), event(1, 1)].map(|one| seen.is_new(&one));
        assert_eq!(new, [false, false, true, true]);
    }
}
