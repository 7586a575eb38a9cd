//! A client as a publisher and as a subscriber.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::timeout;

use super::{
    client::{Client, ReadIndex},
    remote_replies::LoggedMessages,
};
use crate::{
    admission::{WorkQuota, transfer_time},
    error::Result,
    node::{
        Node,
        messages::{channels::Subscriber, inbox::Inbox},
        topology::Port,
    },
    protocol::reply::Version,
    service::{CheckedTxn, Published},
    state::{Messages, Operation},
};

/// At feature level 7, the most bytes of messages that a solo transaction takes into the log.
const MAX_LOGGED_BYTES: usize = 64 * 1024;
/// How long deferred messages may delay the answer of a proxy session.
const PROXY_PAUSE: Duration = Duration::from_millis(250);

/// The messages of a solo transaction, by the way on which they reach their subscribers.
pub(super) enum Outgoing {
    /// As those of PUBLISH.
    Plain(Vec<Published>),
    /// In the log entry.
    Logged(LoggedMessages),
    /// After the commit, in the place that the leader's relay keeps for them.
    Deferred(Vec<Published>),
}

impl Outgoing {
    pub(super) fn plain(&self) -> &[Published] {
        if let Self::Plain(messages) = self { messages } else { &[] }
    }
}

impl Client {
    /// Publishes the messages of a transaction that has written nothing. A proxy session leaves
    /// that to the client's node: it may run a command without writes twice.
    pub(crate) async fn publish_all(&self, messages: Vec<Published>) -> Result<()> {
        if let Some(caller) = &self.remote_caller {
            caller.messages.lock().extend(messages);
        } else if !messages.is_empty() {
            let Node { channels, cluster, frontend, .. } = &*self.node;
            let is_heard_here = channels.has_subscribers(messages.iter().map(|one| &one.channel));
            if cluster.relays() {
                cluster.relay(messages, is_heard_here).await;
            } else {
                // A short script may publish much, so it gets the time of a large write.
                let mut ctx = self.ctx();
                ctx.timeout += transfer_time(Published::bytes_of(&messages));
                let applied = frontend.command(Operation::Publish(messages), ctx).await?;
                if is_heard_here {
                    self.await_delivery(applied.revision).await;
                }
            }
        }
        Ok(())
    }

    /// As [`Self::await_messages`], for a commit of this shard with subscribers on this node.
    pub(crate) async fn await_delivery(&self, revision: u64) {
        if let Some(source) = self.node.cluster.log_source() {
            self.node.cluster.committed_messages(source, revision, true).await;
        }
    }

    /// Lets the commit of a solo transaction publish its messages, if it needs their order.
    pub(super) fn commit_messages(
        &self,
        messages: Vec<Published>,
        txn: &mut CheckedTxn<'_>,
    ) -> Outgoing {
        // A read-only MULTI publishes nothing that it has read, so no conflict need repeat it.
        let needs_order = !messages.is_empty()
            && txn.uses_keys()
            && (self.read_index == ReadIndex::Own || txn.written().next().is_some());
        let Some(source) = needs_order.then(|| self.node.cluster.log_source()).flatten() else {
            return Outgoing::Plain(messages);
        };
        if self.node.cluster.relays() && Published::bytes_of(&messages) > MAX_LOGGED_BYTES {
            txn.publish(Messages::Deferred);
            return Outgoing::Deferred(messages);
        }
        let logged = LoggedMessages::of(source, &messages);
        txn.publish(Messages::Logged(messages));
        Outgoing::Logged(logged)
    }

    /// Finishes the messages of a transaction that has taken effect at this revision.
    /// `work` counts their memory.
    pub(super) async fn send_messages(
        &self,
        messages: Outgoing,
        revision: u64,
        work: &mut WorkQuota,
    ) -> Result<()> {
        match messages {
            Outgoing::Plain(messages) => self.publish_all(messages).await?,
            Outgoing::Logged(logged) => self.await_messages(&logged, revision).await,
            Outgoing::Deferred(all) => {
                // The commit has decided their order. So they go on if the connection is cut off,
                // and the caller of a proxy session need not wait for them beyond its deadline.
                let is_proxy = self.remote_caller.is_some();
                let memory = is_proxy.then(|| work.take_permit());
                let cluster = Arc::clone(&self.node.cluster);
                let sending = tokio::spawn(async move {
                    cluster.publish_deferred(revision, all).await;
                    drop(memory);
                });
                drop(timeout(if is_proxy { PROXY_PAUSE } else { Duration::MAX }, sending).await);
            }
        }
        Ok(())
    }

    /// Waits until the subscribers on this node have the messages of a commit. As in Redis, they
    /// then get them before the reply to any later command.
    pub(crate) async fn await_messages(&self, logged: &LoggedMessages, revision: u64) {
        if self.remote_caller.is_none() {
            let is_heard_here = self.node.channels.has_subscribers(&logged.channels);
            self.node.cluster.committed_messages(logged.source, revision, is_heard_here).await;
        }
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
