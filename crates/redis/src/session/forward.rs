//! Forwards a client's work to the shard that owns its keyspace, where a proxy session runs it in
//! the client's name. Then applies the side effects in the answer on this node: MONITOR lines,
//! invalidations and Pub/Sub messages.

use bytes::Bytes;

use super::{
    client::{Client, ReadIndex},
    logged::ReplyForm,
};
use crate::{
    admission::WorkQuota,
    error::Result,
    node::Node,
    proto::link::{RedisAnswer, RedisCommand, redis_command::Work as Wanted},
    protocol::reply::{Reply, Version},
    service::{Owner, Published, freshness},
    state::PartitionSet,
};

impl Client {
    /// Runs `wanted` in a proxy session on `owner`. `writes` says whether it may write. Returns
    /// `None` if the keyspace has moved to this shard. If `work` must wait for the memory of the
    /// reply, nothing was applied.
    pub(crate) async fn forward(
        &mut self,
        owner: Owner,
        wanted: Wanted,
        writes: bool,
        work: &mut WorkQuota,
    ) -> Result<Option<RedisAnswer>> {
        self.forward_piece(owner, None, wanted, writes, work).await
    }

    /// As `forward`. With a `piece`, the command sees only these partitions.
    pub(crate) async fn forward_piece(
        &mut self,
        owner: Owner,
        piece: Option<PartitionSet>,
        wanted: Wanted,
        writes: bool,
        work: &mut WorkQuota,
    ) -> Result<Option<RedisAnswer>> {
        let Node { frontend, access, tracking, channels, .. } = &*self.node;
        let only_reads = match wanted {
            Wanted::Wait(_) => !writes,
            _ => self.read_index != ReadIndex::Own,
        };
        let form = ReplyForm::of(&wanted);
        let command = RedisCommand {
            database: self.database,
            role: access.name(self.role()),
            is_three: self.version == Version::Three,
            names_written: tracking.is_active(),
            work: Some(wanted),
            offered_bytes: 0,
            partitions: piece.map(|piece| piece.to_bytes().to_vec().into()).unwrap_or_default(),
            is_monitored: channels.is_monitored(),
            freshness: freshness(self.own_consistency()).filter(|_| only_reads),
        };
        let answer = frontend.call_proxy_session(owner, command, writes, work, self.ctx());
        let Some(answer) = answer.await? else { return Ok(None) };
        let answer = form.complete(answer, self.version)?;
        self.committed(answer.revision, &answer.script_calls, &answer.written);
        let message = |[channel, text]: &[Bytes; 2]| Published::copied(channel, text);
        self.publish_all(answer.messages.as_chunks().0.iter().map(message).collect()).await?;
        Ok(Some(answer))
    }
}

/// The words in the answer of a proxy session, or its error reply.
pub(crate) fn words_in(answer: RedisAnswer) -> Result<Vec<Bytes>, Reply> {
    if answer.reply.is_empty() { Ok(answer.words) } else { Err(Reply::Encoded(answer.reply)) }
}
