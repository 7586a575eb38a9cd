//! Writes replies, within the memory that the node grants to unread ones.

use super::{
    Handler,
    ends::End,
    pacing,
    wire::{FEW_BYTES, IDLE_BYTES},
};
use crate::{
    admission::{WorkBudget, offload},
    api::redis::{
        node::messages::inbox::{AwaitGuard, Inbox},
        protocol::reply::Reply,
    },
    memory,
    observe::RedisRoute,
};

/// With this much free memory, messages do not wait for the response budget. Other clients may hold
/// that for longer than an inbox takes to overflow.
const MESSAGE_MARGIN: u64 = 64 << 20;

impl Handler<'_> {
    /// Writes the replies to the commands of the pipeline that are done.
    pub(super) async fn write_replies(&mut self, work: &mut WorkBudget) -> Result<(), End> {
        // Plain values share the memory of the state, and count once they are written.
        let copied = if work.covers(0) { work.bytes() } else { 0 };
        loop {
            if let Some(command) = self.pipeline.next_handed_on(&self.client) {
                // Nobody may hold memory while waiting for more.
                drop(work.take_permit());
                self.node.metrics.redis.routed(RedisRoute::HandedOn, 1);
                Box::pin(self.run_plain_solo(command)).await?;
                continue;
            }
            let Some((reply, weight)) = self.pipeline.next_reply() else { break };
            self.take_permit(work, &reply);
            // Long work must not keep its thread while the client reads.
            if work.is_long() && !work.must_wait() {
                *work = self.client.work();
            }
            self.wire.unwritten = copied.min(self.pipeline.bytes());
            self.answer(reply).await?;
            self.send_many().await?;
            if pacing::is_over(1 + weight / 1024) {
                self.throttle().await;
            }
        }
        self.wire.unwritten = 0;
        if !work.must_wait() {
            *work = self.client.work();
        }
        Ok(())
    }

    /// Takes the permit of some work for the next reply. A permit that is too small goes back,
    /// because nobody may hold memory while waiting for more.
    pub(super) fn take_permit(&mut self, work: &mut WorkBudget, reply: &Reply) {
        let is_enough = work.covers(0) && work.covers(reply.value_bytes());
        self.permit = work.take_permit().filter(|_| is_enough);
    }

    /// As [`Self::reply`], once the node has room for it.
    pub(super) async fn answer(&mut self, reply: Reply) -> Result<(), End> {
        let (bytes, permit) = (reply.value_bytes(), self.permit.take());
        if permit.is_none() {
            self.wire.make_room(bytes).await?;
        }
        offload(bytes, || self.reply(reply));
        self.wire.keep_room(permit);
        Ok(())
    }

    /// Writes messages, once the node has room for them. Otherwise, one large message would fill
    /// the send queues of all subscribers at once.
    pub(super) async fn write_messages(&mut self, inbox: &Inbox) -> Result<(), End> {
        let (messages, _awaited) = (inbox.take(FEW_BYTES), AwaitGuard::new(inbox));
        if !memory::has_room_for(MESSAGE_MARGIN) {
            self.wire.make_room(messages.iter().map(|message| message.bytes()).sum()).await?;
        }
        self.wire.has_messages |= !messages.is_empty();
        messages.into_iter().for_each(|message| self.reply(message.into()));
        Ok(())
    }

    pub(super) fn reply(&mut self, reply: Reply) {
        let is_error = reply.is_error();
        match &reply {
            Reply::Error(text) => self.node.metrics.redis.error(text.as_bytes()),
            Reply::Encoded(line) if is_error => self.node.metrics.redis.error(&line[1..]),
            _ => {}
        }
        // Messages also come while replies are off.
        if !matches!(reply, Reply::Push(_)) {
            self.timer.replied(&self.client, is_error);
            if !self.client.takes_reply() {
                return;
            }
        }
        if is_error && self.wire.output.len() >= FEW_BYTES {
            self.wire.output.write_often(self.client.version, reply);
        } else {
            self.wire.output.write(self.client.version, reply);
        }
    }

    /// Sends the replies if there are many.
    pub(super) async fn send_many(&mut self) -> Result<(), End> {
        match self.wire.output.len() {
            FEW_BYTES.. => self.wire.send().await,
            IDLE_BYTES.. if memory::is_short() => self.wire.send_all_but(IDLE_BYTES).await,
            _ => Ok(()),
        }
    }

    /// Whether messages may leave. While many replies wait, messages wait elsewhere, with their own
    /// limits.
    pub(super) fn takes_messages(&self) -> bool {
        self.wire.output.len() < FEW_BYTES
    }

    /// Writes which keys the client must drop from its cache.
    pub(super) fn invalidate(&mut self) {
        if self.takes_messages() && !self.client.peer.invalidations.is_empty() {
            let (version, only_listens) = (self.client.version, self.client.only_listens());
            let messages = self.client.peer.invalidations.take(version, only_listens);
            messages.into_iter().for_each(|message| self.reply(message));
        }
    }
}
