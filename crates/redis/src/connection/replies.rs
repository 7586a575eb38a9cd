//! Writes replies, Pub/Sub messages and invalidations to a connection's output.
//!
//! Unread replies count against the node's response budget. A large reply therefore needs a
//! *permit*: the one that its request already holds, or else a new one, for which it waits.

use std::io::ErrorKind;

use super::{
    Handler,
    departure::has_left_error,
    ends::End,
    wire::{BACKLOG_BYTES, IDLE_BYTES},
};
use crate::{
    admission::{WorkQuota, offload},
    execution::blocking::unsent::UnsentPop,
    memory,
    node::{
        messages::inbox::{AwaitGuard, Inbox},
        pacing,
    },
    observe::RedisRoute,
    planning::command::Flag,
    protocol::reply::Reply,
};

/// With this much free memory, messages do not wait for the response budget. Other clients may hold
/// that for longer than an inbox takes to overflow.
const MESSAGE_MARGIN: u64 = 64 << 20;

impl Handler<'_> {
    /// Writes the replies to the commands of the pipeline that are done.
    pub(super) async fn write_replies(&mut self, work: &mut WorkQuota) -> Result<(), End> {
        // Only a request with a permit has copied values. Other values share the state's memory,
        // and count once they are written.
        let copied = if work.covers(0) { work.bytes() } else { 0 };
        loop {
            if let Some(command) = self.pipeline.next_handed_on() {
                // Nobody may hold memory while waiting for more.
                drop(work.take_permit());
                self.node.metrics.redis.routed(RedisRoute::HandedOn, 1);
                Box::pin(self.run_plain_solo(command)).await?;
                continue;
            }
            let Some((reply, weight, revision)) = self.pipeline.next_reply() else { break };
            self.client.last_write = revision;
            self.take_permit(work, &reply);
            // Long work must not keep its thread while the client reads.
            if work.is_long() && !work.must_wait() {
                *work = self.client.work();
            }
            self.wire.unwritten = copied.min(self.pipeline.bytes());
            self.answer(reply).await?;
            self.send_if_backlogged().await;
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

    /// Moves the permit of `work` to the next reply. A permit that is too small is released,
    /// because nobody may hold memory while waiting for more.
    pub(super) fn take_permit(&mut self, work: &mut WorkQuota, reply: &Reply) {
        let is_enough = work.covers(0) && work.covers(reply.value_bytes());
        self.permit = work.take_permit().filter(|_| is_enough);
    }

    /// As [`Self::reply`], but first waits for the response budget, unless the reply has a permit.
    pub(super) async fn answer(&mut self, reply: Reply) -> Result<(), End> {
        let (bytes, permit) = (reply.value_bytes(), self.permit.take());
        if permit.is_none() {
            let room = self.wire.make_room(bytes).await;
            self.defer_end(room);
        }
        offload(bytes, || self.reply(reply));
        self.wire.keep_permit(permit);
        Ok(())
    }

    /// Writes messages, once the node has room for them. Otherwise, one large message would fill
    /// the send queues of all subscribers at once.
    pub(super) async fn write_messages(&mut self, inbox: &Inbox) -> Result<(), End> {
        let (messages, _awaited) = (inbox.take(BACKLOG_BYTES), AwaitGuard::new(inbox));
        if !memory::has_room_for(MESSAGE_MARGIN) {
            self.wire.make_room(messages.iter().map(|message| message.bytes()).sum()).await?;
        }
        self.wire.has_messages |= !messages.is_empty();
        messages.into_iter().for_each(|message| self.reply(message.into()));
        Ok(())
    }

    /// Encodes a reply into the output and counts it. Neither waits nor sends.
    pub(super) fn reply(&mut self, mut reply: Reply) {
        let is_error = reply.is_error();
        match &reply {
            Reply::Error(text) => self.node.metrics.redis.error(text.as_bytes()),
            Reply::Encoded(line) if is_error => self.node.metrics.redis.error(&line[1..]),
            _ => {}
        }
        let mut pop = None;
        // Messages also come while replies are off.
        if !matches!(reply, Reply::Push(_)) {
            let takes_reply = self.client.takes_reply();
            if self.client.pops && takes_reply {
                pop = self.pop_of(&reply);
            }
            self.timer.replied(&self.client, is_error);
            if !takes_reply {
                return;
            }
        }
        if let Some(pop) = pop.take_if(|_| self.wire.has_left(false)) {
            self.wire.undo(pop);
            reply = has_left_error().into();
        }
        if self.wire.is_lost() {
            return pop.into_iter().for_each(|pop| self.wire.keep_until_sent(pop));
        }
        // A client that does not read may get the same error many times. Repeats share their
        // memory.
        if is_error && self.wire.output.len() >= BACKLOG_BYTES {
            self.wire.output.write_often(self.client.version, reply);
        } else {
            self.wire.output.write(self.client.version, reply);
        }
        pop.into_iter().for_each(|pop| self.wire.keep_until_sent(pop));
    }

    /// The pop that this reply answers, if it answers one.
    fn pop_of(&self, reply: &Reply) -> Option<UnsentPop> {
        let words = match self.timer.next_unanswered() {
            Some(read) => {
                read.as_ref().filter(|read| read.0.has(Flag::GoesBack)).map(|read| &read.1[..])
            }
            None => self.present_pop.as_deref(),
        };
        UnsentPop::new(&self.client, words?, reply, self.deletions.clone())
    }

    /// Lets the replies of finished commands go on, so that their pops go back. The connection
    /// meets its end again before the next command begins.
    fn defer_end(&mut self, result: Result<(), End>) {
        match result {
            Ok(()) => {}
            Err(End::Lost(error)) => self.wire.lose(error.kind()),
            Err(_) => self.wire.lose(ErrorKind::ConnectionAborted),
        }
    }

    /// Sends the pending replies if they have reached `BACKLOG_BYTES`, or less while memory is
    /// short.
    pub(super) async fn send_if_backlogged(&mut self) {
        let sent = match self.wire.output.len() {
            BACKLOG_BYTES.. => self.wire.send().await,
            IDLE_BYTES.. if memory::is_short() => self.wire.send_all_but(IDLE_BYTES).await,
            _ => Ok(()),
        };
        self.defer_end(sent);
    }

    /// Whether the output accepts Pub/Sub messages and invalidations. Otherwise they stay in their
    /// own queues, which have their own limits.
    pub(super) fn takes_messages(&self) -> bool {
        self.wire.output.len() < BACKLOG_BYTES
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
