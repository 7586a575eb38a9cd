//! Forwards a client's command to a proxy session on another shard.

use bytes::Bytes;
use prost::Message;

use super::{
    client::{Client, ReadIndex},
    logged::ReplyForm,
};
use crate::{
    admission::WorkBudget,
    api::redis::{node::Node, protocol::reply::Version},
    error::Result,
    proto::link::{RedisAnswer, RedisCommand, call::Request, redis_command::Work as Wanted},
    service::{Published, Repeat, freshness, wrong_answer},
    state::PartitionSet,
};

impl Client {
    /// Has a proxy session on another shard do something. `None` if the keyspace has come here. If
    /// `work` must wait for the memory of the reply, nothing was applied.
    pub(crate) async fn forward(
        &mut self,
        shard: u32,
        wanted: Wanted,
        writes: bool,
        work: &mut WorkBudget,
    ) -> Result<Option<RedisAnswer>> {
        self.forward_piece(shard, None, wanted, writes, work).await
    }

    /// The same for a command that sees only some partitions.
    pub(crate) async fn forward_piece(
        &mut self,
        shard: u32,
        piece: Option<PartitionSet>,
        wanted: Wanted,
        writes: bool,
        work: &mut WorkBudget,
    ) -> Result<Option<RedisAnswer>> {
        let Node { frontend, access, tracking, channels, .. } = &*self.node;
        let only_reads = match wanted {
            Wanted::Wait(_) => !writes,
            _ => self.read_index != ReadIndex::Own,
        };
        let form = ReplyForm::of(&wanted);
        let mut request = Request::Redis(RedisCommand {
            database: self.database,
            role: access.name(self.role()),
            is_three: self.version == Version::Three,
            names_written: tracking.is_active(),
            work: Some(wanted),
            offered_bytes: 0,
            partitions: piece.map(|piece| piece.to_bytes().to_vec().into()).unwrap_or_default(),
            is_monitored: channels.is_monitored(),
            freshness: freshness(self.own_consistency()).filter(|_| only_reads),
        });
        let repeat = if writes { Repeat::Never } else { Repeat::Safe };
        let answer = loop {
            let offered = work.offer();
            if let Request::Redis(command) = &mut request {
                command.offered_bytes = offered;
            }
            // The command runs again if the offer was too small, and needs its whole time again.
            let ctx = self.ctx();
            let Some(answer) = frontend.forward(shard, &request, repeat, ctx).await? else {
                return Ok(None);
            };
            let bytes = answer.len();
            let answer = RedisAnswer::decode(answer).map_err(|_| wrong_answer())?;
            if answer.needed_bytes == 0 {
                work.received(bytes);
                break form.complete(answer, self.version)?;
            }
            work.expect_reply(answer.needed_bytes, offered)?;
        };
        self.committed(answer.revision, &answer.script_calls, &answer.written);
        let message =
            |pair: &[Bytes]| Published { channel: pair[0].clone(), message: pair[1].clone() };
        self.publish_all(answer.messages.chunks_exact(2).map(message).collect()).await;
        Ok(Some(answer))
    }
}
