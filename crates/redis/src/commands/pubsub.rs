//! Pub/Sub: SUBSCRIBE, UNSUBSCRIBE and their variants, PUBSUB, and the table row of PUBLISH.
//!
//! A message is a write of the log, which each node [delivers](crate::service::PubSub) to its own
//! subscribers. The members tell each other their subscribers
//! ([`subscriptions`](crate::node::messages::subscriptions)). Sharded Pub/Sub has a namespace of
//! its own, which patterns do not match: inside the cluster, the name of a shard channel has a
//! prefix. `internal_name` and `sharded` add it, and `shown` removes it.

use std::collections::HashSet;

use Topics::{Channels, Patterns, Sharded};
use bytes::Bytes;

use super::help::{self, other_subcommand};
use crate::{
    node::messages::{
        channels::{Kind, Subscriber, gets_notifications, sharded, shown},
        invalidations::INVALIDATION_CHANNEL,
    },
    planning::{
        command::{Command, Keys, Run},
        topics::Topics,
    },
    protocol::{
        arguments::{Arguments, check_arity, subcommand},
        reply::Reply,
    },
    session::client::Client,
    state::{Right, partition},
    values::pattern::Pattern,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "publish",
        3,
        Keys::None,
        Run::Publish(Channels),
        "Publishes a message to a Pub/Sub channel",
    ),
    Command::new(
        "subscribe",
        -2,
        Keys::None,
        Run::Subscribe(Channels),
        "Subscribes to Pub/Sub channels",
    ),
    Command::new(
        "psubscribe",
        -2,
        Keys::None,
        Run::Subscribe(Patterns),
        "Subscribes to channel patterns",
    ),
    Command::new(
        "unsubscribe",
        -1,
        Keys::None,
        Run::Unsubscribe(Channels),
        "Unsubscribes from Pub/Sub channels",
    ),
    Command::new(
        "punsubscribe",
        -1,
        Keys::None,
        Run::Unsubscribe(Patterns),
        "Unsubscribes from channel patterns",
    ),
    Command::new(
        "spublish",
        3,
        Keys::None,
        Run::Publish(Sharded),
        "Publishes a message to a shard channel",
    ),
    Command::new(
        "ssubscribe",
        -2,
        Keys::None,
        Run::Subscribe(Sharded),
        "Subscribes to shard channels",
    ),
    Command::new(
        "sunsubscribe",
        -1,
        Keys::None,
        Run::Unsubscribe(Sharded),
        "Unsubscribes from shard channels",
    ),
    Command::new(
        "pubsub",
        -2,
        Keys::None,
        Run::Client(pubsub),
        "Inspects Pub/Sub channels and subscriptions",
    )
    .in_script(|caller, arguments| inspect(caller.client()?, arguments))
    .subcommands(help::PUBSUB),
];

/// The confirmation of one subscription, or of its end.
fn confirmation(arguments: &Arguments, name: Reply, count: usize) -> Reply {
    Reply::Push(vec![Reply::bulk(arguments[0].to_ascii_lowercase()), name, count.into()])
}

/// SUBSCRIBE. Returns the replies.
pub(crate) async fn subscribe(
    client: &mut Client,
    topics: Topics,
    arguments: &Arguments,
) -> Result<Vec<Reply>, Reply> {
    let (kind, are_sharded) = (topics.kind(), topics == Sharded);
    client.subscriber().check(kind, &arguments[1..])?;
    let names: Vec<_> = arguments[1..].iter().map(|name| topics.internal_name(name)).collect();
    for name in &names {
        // Only a plain channel needs its permission now. Keyspace notifications and messages for
        // patterns are checked one by one. `__redis__:invalidate`, the channel of client-side
        // caching, names only keys that the client may read.
        if kind == Kind::Channel && !gets_notifications(name) && name != INVALIDATION_CHANNEL {
            client.check_channel(name, Right::Read)?;
        }
    }
    client.grow_reservation(Subscriber::bytes_of(&names))?;
    if names.iter().any(gets_notifications) {
        let notified = client.node.notifications.begin(client.ctx().timeout).await;
        let notified = notified.map_err(|error| client.fail_setup(error))?;
        client.subscriber().notified = Some(notified);
    }
    let caught_up = client.node.cluster.await_earlier_messages(client.ctx()).await;
    caught_up.map_err(|error| client.fail_setup(error))?;
    let subscriber = client.subscriber();
    let confirm = |name: &Bytes| {
        subscriber.subscribe(kind, name);
        confirmation(arguments, Reply::Bulk(shown(name).0), subscriber.count_of(are_sharded))
    };
    Ok(names.iter().map(confirm).collect())
}

/// UNSUBSCRIBE. Returns the client's undelivered messages, and then the replies. A client does not
/// expect messages afterwards, and might take them for replies.
pub(crate) fn unsubscribe(
    client: &mut Client,
    topics: Topics,
    arguments: &Arguments,
) -> Vec<Reply> {
    let (kind, are_sharded) = (topics.kind(), topics == Sharded);
    let subscriber = client.subscriber();
    let names = match &arguments[1..] {
        [] => subscriber.of_kind(kind, are_sharded),
        names => names.iter().map(|name| topics.internal_name(name)).collect(),
    };
    let mut confirmations = Vec::new();
    for name in &names {
        subscriber.unsubscribe(kind, name);
        let count = subscriber.count_of(are_sharded);
        confirmations.push(confirmation(arguments, Reply::Bulk(shown(name).0), count));
    }
    if names.is_empty() {
        let count = subscriber.count_of(are_sharded);
        confirmations.push(confirmation(arguments, Reply::Null, count));
    }
    subscriber.release_notifications();
    let earlier = subscriber.inbox.take(usize::MAX).into_iter().map(Reply::from);
    earlier.chain(confirmations).collect()
}

fn pubsub(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    inspect(client, arguments)
}

/// PUBSUB, for a client or a script.
fn inspect(client: &Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let name = subcommand(arguments);
    let arity = |count| check_arity(&format!("pubsub|{name}"), count, arguments);
    let channels = &client.node.channels;
    match (name.as_str(), &arguments[2..]) {
        ("channels" | "shardchannels", [] | [_]) => {
            let pattern = arguments.get(2).map(Pattern::new).transpose()?;
            let names = channels.names(client.role(), pattern.as_ref(), name == "shardchannels");
            Ok(Reply::Array(names.into_iter().map(Reply::Bulk).collect()))
        }
        ("numsub" | "shardnumsub", names) => {
            // Cluster clients add up the counts of all nodes that they see. The primary of a
            // channel's slot also counts for the nodes that they do not see.
            let (shards, me) = (client.cluster_shards(), client.node.cluster.node().id);
            let nodes = shards.iter().flatten().flat_map(|shard| &shard.nodes);
            let seen: HashSet<_> = nodes.map(|node| node.id).collect();
            let pair = |channel: &Bytes| {
                // `shards` is `None` for a standalone client, for which this node counts all nodes.
                // Otherwise `shards[0]` is this node's shard, and `nodes[0]` its primary.
                let is_primary = shards.as_ref().is_none_or(|shards| {
                    shards[0].nodes[0].id == me && shards[0].partitions.has(partition(channel))
                });
                let counts = |member| is_primary && !seen.contains(&member);
                let internal_name =
                    if name == "numsub" { channel.clone() } else { sharded(channel) };
                let count = channels.subscribers(client.role(), &internal_name, counts);
                [Reply::Bulk(channel.clone()), count.into()]
            };
            Ok(Reply::Array(names.iter().flat_map(pair).collect()))
        }
        ("numpat", _) => arity(2).map(|()| match client.cluster_nodes() {
            // A cluster client asks every node, so it gets the patterns of this node only.
            Some(_) => channels.count().1.into(),
            // A standalone client gets those of all nodes.
            None => channels.patterns().into(),
        }),
        _ => Err(other_subcommand(help::PUBSUB, arguments)),
    }
}
