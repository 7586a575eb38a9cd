//! Sends Pub/Sub messages, and requests about Redis clients, to the nodes of other shards. Also
//! registers the handler for the Redis commands that those nodes forward.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{Router, link::Failed, wire::decode};
use crate::{
    admission::{Connection, WorkQuota},
    error::{Error, NodeRef, Result},
    proto::link::{Call, RedisAnswer, RedisCommand, Words, call::Request},
    raft::{Tagged, pack_tags},
    service::Ctx,
    state::WriteNumber,
};

/// Runs a Redis command that a node of another shard has forwarded. It gets the write's number, if
/// any, and the connection on which the command arrived.
pub type RunRedis = Box<
    dyn Fn(
            RedisCommand,
            Option<WriteNumber>,
            Arc<Connection>,
            &mut WorkQuota,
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

    /// The Raft id of each of those nodes, and whether it is a read replica.
    pub(crate) fn other_members(&self) -> Vec<(u64, bool)> {
        let heard = self.heard.lock();
        let members = heard.values().flat_map(|heard| &heard.report.members);
        members.map(|one| (one.id, one.read_replica)).collect()
    }

    /// Makes a call to one node of another shard. Its address does not identify it: a node that has
    /// lost its data shares one with the member that it replaces, until it has caught up.
    async fn call_node(&self, id: u64, request: Request, deadline: Instant) -> Result<Bytes> {
        let found = self.heard.lock().iter().find_map(|(shard, heard)| {
            let member = heard.report.members.iter().find(|one| one.id == id)?;
            Some((*shard, self.links.to(*shard, &member.client_address)?))
        });
        let (shard, link) = found.ok_or_else(|| Error::Unavailable("it has no address".into()))?;
        self.check_level_of(shard)?;
        let call = Call { node: Some(id), ..self.addressed(shard, request) };
        link.call(self, call, deadline).await.map_err(|failed| match failed {
            Failed::NotSent(why) | Failed::Lost(why) | Failed::Misdirected(why) => {
                Error::Unavailable(why)
            }
            Failed::Refused(error) | Failed::Undecided(error, _) | Failed::Outdated(error) => error,
        })
    }

    fn words(&self, words: Vec<Bytes>) -> Words {
        Words { from: self.host.peers().local_node().raft_id, words, tags: Bytes::new() }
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

    /// Delivers messages to the subscribers on a node of another shard.
    pub(crate) async fn publish(
        &self,
        node: u64,
        messages: Vec<Tagged>,
        deadline: Instant,
    ) -> Result<()> {
        let tags = pack_tags(&messages);
        let words = messages.into_iter().flat_map(|(_, one)| [one.channel, one.message]);
        let request = Request::Publish(Words { tags, ..self.words(words.collect()) });
        self.call_node(node, request, deadline).await.map(drop)
    }
}
