//! Sends Pub/Sub messages, and requests about Redis clients, to the nodes of other shards. Also
//! registers the handler for the Redis commands that those nodes forward.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{Router, link::Failed, wire::decode};
use crate::{
    admission::{Connection, WorkBudget},
    error::{Error, NodeRef, Result},
    proto::link::{Call, RedisAnswer, RedisCommand, Words, call::Request},
    service::{Ctx, Published},
    state::WriteNumber,
};

/// Runs a Redis command that a node of another shard has forwarded. It gets the write's number, if
/// any, and the connection on which the command arrived.
pub type RunRedis = Box<
    dyn Fn(
            RedisCommand,
            Option<WriteNumber>,
            Arc<Connection>,
            &mut WorkBudget,
            Ctx,
        ) -> BoxFuture<'_, Result<RedisAnswer>>
        + Send
        + Sync,
>;

impl Router {
    /// Sets the handler for forwarded Redis commands. Only the first call counts.
    pub fn on_redis(&self, run: RunRedis) {
        let _ = self.run_redis.set(run);
    }

    /// The nodes of all other shards.
    pub fn other_nodes(&self) -> Vec<NodeRef> {
        let heard = self.heard.lock();
        let members = heard.values().flat_map(|heard| &heard.report.members);
        members.map(|one| NodeRef { id: one.id, name: one.name.clone() }).collect()
    }

    /// Makes a call to one node of another shard. Its address does not identify it: a node that has
    /// lost its data shares one with the member that it replaces, until it has caught up.
    async fn call_node(&self, id: u64, request: Request, deadline: Instant) -> Result<Bytes> {
        let found = self.heard.lock().iter().find_map(|(shard, heard)| {
            let member = heard.report.members.iter().find(|one| one.id == id)?;
            Some((*shard, self.links.to(*shard, &member.client_address)?))
        });
        let (shard, link) = found.ok_or_else(|| Error::Unavailable("it has no address".into()))?;
        let call = Call { node: Some(id), ..self.addressed(shard, request) };
        link.call(self, call, deadline).await.map_err(|failed| match failed {
            Failed::NotSent(why) | Failed::Lost(why) | Failed::Misdirected(why) => {
                Error::Unavailable(why)
            }
            Failed::Refused(error) | Failed::Undecided(error, _) | Failed::Outdated(error) => error,
        })
    }

    fn words(&self, words: Vec<Bytes>) -> Words {
        Words { from: self.host.peers().local_node().raft_id, words }
    }

    /// As [`Messaging::ask_redis`](crate::service::Messaging::ask_redis), of another shard.
    pub(crate) async fn ask_redis(
        &self,
        node: &NodeRef,
        words: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<Vec<Bytes>> {
        let request = Request::Words(self.words(words));
        let answer = self.call_node(node.id, request, Instant::now() + timeout).await?;
        Ok(decode::<Words>(answer)?.words)
    }

    /// As [`Messaging::publish`](crate::service::Messaging::publish), to all other shards.
    pub(crate) async fn publish(self: &Arc<Self>, published: &Published) {
        let ids: Vec<_> = {
            let heard = self.heard.lock();
            heard.values().flat_map(|heard| &heard.report.members).map(|one| one.id).collect()
        };
        for id in ids {
            // `queue` returns true if the node has no sending task yet.
            if !self.relay.queue(id, published).await {
                continue;
            }
            let shards = Arc::clone(self);
            tokio::spawn(async move {
                let send = |messages: Vec<Published>, deadline| {
                    let words = messages.into_iter().flat_map(|one| [one.channel, one.message]);
                    let request = Request::Publish(shards.words(words.collect()));
                    shards.call_node(id, request, deadline)
                };
                shards.relay.send_all(id, send).await;
            });
        }
    }
}
