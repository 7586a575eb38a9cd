//! A client as a publisher and as a subscriber.

use std::sync::atomic::Ordering::Relaxed;

use super::client::Client;
use crate::{
    api::redis::{
        node::{
            messages::{
                channels::{Notice, Subscriber},
                inbox::Inbox,
            },
            topology::Port,
        },
        protocol::reply::{Reply, Version},
    },
    service::Published,
    state::Right,
};

impl Client {
    /// Sends a message to the subscribers on all nodes.
    pub(crate) fn publish(&self, published: &Published) -> Result<Reply, Reply> {
        self.check_channel(&published.channel, Right::Write)?;
        let channels = &self.node.channels;
        let here = channels.deliver(&Notice::published(published));
        self.node.cluster.publish(published);
        Ok((here + channels.all_subscriptions.receivers(&published.channel)).into())
    }

    /// Whether the client waits for messages, and has a protocol where they look like replies.
    pub(crate) fn only_listens(&self) -> bool {
        self.version == Version::Two && self.subscriber.as_ref().is_some_and(|one| one.count() > 0)
    }

    pub(crate) fn subscriber(&mut self) -> &mut Subscriber {
        let (role, node, connection) = (self.role(), &self.node, &self.connection);
        self.subscriber.get_or_insert_with(|| {
            let inbox = Inbox::new(self.peer.id, role, connection.clone());
            inbox.hears_one_shard.store(self.port != Port::Usual, Relaxed);
            Box::new(Subscriber::new(node.channels.clone(), inbox))
        })
    }
}
