//! A client as a publisher and as a subscriber.

use std::sync::atomic::Ordering::Relaxed;

use super::client::Client;
use crate::{
    api::redis::{
        node::{
            messages::{
                channels::{BurstPauses, Subscriber},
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
    pub(crate) async fn publish(&self, published: &Published) -> Result<Reply, Reply> {
        self.check_channel(&published.channel, Right::Write)?;
        let here = self.broadcast(published, &mut BurstPauses::default()).await;
        Ok((here + self.node.channels.all_subscriptions.receivers(&published.channel)).into())
    }

    /// Sends the messages of a transaction that has taken effect.
    pub(crate) async fn publish_all(&self, messages: Vec<Published>) {
        if let Some(caller) = &self.remote_caller {
            return caller.messages.lock().extend(messages);
        }
        let mut pauses = BurstPauses::default();
        for published in messages {
            if self.check_channel(&published.channel, Right::Write).is_ok() {
                // Boxed, because few transactions publish.
                Box::pin(self.broadcast(&published, &mut pauses)).await;
            }
        }
    }

    /// Returns how many subscribers on this node get the message.
    async fn broadcast(&self, published: &Published, pauses: &mut BurstPauses) -> usize {
        let here = self.node.channels.deliver_paced(published, pauses).await;
        self.node.cluster.publish(published).await;
        here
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
