//! One attempt of a blocked client to pop elements or to read stream entries.
//!
//! Such a poll is a *look*. The client's `Ticket` has its position in the wait queue of each key. A
//! key's *head* is its type and version, and for a collection a summary with the element count.

use std::{sync::Arc, task::Poll};

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    guards::{Guards, MAX_GUARDED_KEYS},
    many_keys::{SoloPop, count_of, pop_stops_at},
    taken::{Taken, Writer},
};
use crate::{
    admission::{Collection, ITEM_BYTES, WorkQuota, is_large},
    error::{Error, Rejection, Result},
    execution::remote::message::{RemoteCommand, RemoteStep, encode_reply},
    finishing::Finishing,
    node::{costs::CostClass, wait_queues::Ticket},
    planning::wait::{After, Aim, StreamRead, Wait},
    protocol::reply::Reply,
    service::{
        Consistency, Ctx, DeletionWatch,
        queries::{GetValues, Values},
    },
    session::{caller::ReadModifyWrite, client::Client},
    state::{EntryId, Take, ValueType, Versioned},
    values::{group_reads::GroupRead, stream_entries::last},
};

/// The reply to a blocked client, and the elements that were popped for it.
pub(crate) struct PollResult {
    pub(crate) taken: Option<Taken>,
    pub(crate) reply: Reply,
}

impl From<Reply> for PollResult {
    fn from(reply: Reply) -> Self {
        Self { taken: None, reply }
    }
}

impl From<Error> for PollResult {
    fn from(error: Error) -> Self {
        Reply::from(error).into()
    }
}

/// The result of one attempt to pop.
enum Pop {
    Taken(Box<Taken>),
    Nothing,
    /// The read is outdated, so nothing was taken.
    Conflict,
}

/// How a client pops from a key.
#[derive(Default)]
struct NextPop {
    /// The conditions on the keys that the pop skips.
    guards: Guards,
    /// See [`Ctx::in_order`].
    in_order: bool,
    /// Whether the key has enough for the next client too.
    wakes_next: bool,
    /// Whether this is an early pop: it follows an uncommitted push into the log, without a read.
    is_early: bool,
}

/// The values in an answer, and their elements if they have some.
fn values_of(found: Values) -> Vec<(Option<Versioned>, Option<Collection>)> {
    let Values { values, mut elements } = found;
    let with_elements = |(at, value)| (value, elements.remove(&at).map(Collection::from));
    values.into_iter().enumerate().map(with_elements).collect()
}

impl Client {
    /// Writes for this client, with the default timeout so that a pop can outlast an election.
    pub(super) fn writer(&self, deletions: Option<Arc<DeletionWatch>>) -> Writer {
        Writer {
            node: Arc::clone(&self.node),
            keyspace: self.keyspace().clone(),
            database: self.database,
            client: self.peer.id,
            ctx: Ctx { timeout: Ctx::DEFAULT_TIMEOUT, ..self.ctx() },
            deletions,
            _pending: self.node.pending_pops.add(),
        }
    }

    /// A writer for a pop from one of these keys.
    fn writer_for(&self, keys: &[Bytes]) -> Writer {
        let deletions = self.node.frontend.deletion_watch();
        self.writer(deletions.inspect(|watch| watch.add(keys)).map(Arc::new))
    }

    /// Resolves `$` in XREAD to the last ID of each stream.
    pub(crate) async fn note_ends(&mut self, wait: &mut Wait) -> Result<()> {
        let Aim::Read(newer) = &mut wait.aim else { return Ok(()) };
        if !newer.after.contains(&After::End) {
            return Ok(());
        }
        // Read as of the call: the client must get every entry that is added after it.
        let found = match self.own_consistency() {
            Consistency::Linearizable => {
                let query = |keyspace| GetValues { keyspace, keys: wait.keys.clone() };
                let read = self.node.frontend.read_at_call(&self.keyspace, query, self.ctx());
                values_of(read.await?.found)
            }
            other => self.values(&wait.keys, other).await?,
        };
        for (after, (_, stream)) in newer.after.iter_mut().zip(found) {
            if *after == After::End {
                *after = After::Entry(stream.as_ref().map_or(EntryId::default(), last));
            }
        }
        Ok(())
    }

    /// The values of keys, and their elements if they have some.
    async fn values(
        &self,
        keys: &[Bytes],
        consistency: Consistency,
    ) -> Result<Vec<(Option<Versioned>, Option<Collection>)>> {
        let query = |keyspace| GetValues { keyspace, keys: keys.to_vec() };
        let read = self.node.frontend.read_typed(&self.keyspace, query, consistency, self.ctx());
        Ok(values_of(read.await?.1.found))
    }

    /// Takes elements of the first key that has more than older clients wait for, or reads entries.
    /// `None` if there are none. A client without a ticket does not queue. If `work` must wait,
    /// nothing was taken.
    pub(crate) async fn poll_keys(
        &mut self,
        wait: &Wait,
        ticket: Option<&Ticket>,
        consistency: Consistency,
        work: &mut WorkQuota,
    ) -> Result<Option<PollResult>> {
        let (take, reply) = match &wait.aim {
            Aim::Take(take, reply) => (take, reply),
            Aim::Read(newer) => {
                return self.read(&wait.keys, newer, ticket, consistency, work).await;
            }
            Aim::ReadGroup(read) => {
                return self.read_group(read, &wait.command, ticket, consistency, work).await;
            }
        };
        let (begun, mut consistency) = (Instant::now(), consistency);
        loop {
            let popped = match self.pop_first(wait, take, ticket, consistency).await {
                Err(Error::Rejected(Rejection::AnswerTooLarge { .. })) => {
                    Box::pin(self.pop_solo(wait, take, ticket)).await
                }
                popped => popped,
            };
            match popped? {
                Pop::Taken(taken) => {
                    let reply = reply(&taken.key, taken.picked.clone());
                    return Ok(Some(PollResult { taken: Some(*taken), reply }));
                }
                // Retry with a fresh read until the request's timeout.
                Pop::Conflict if !self.ctx().remaining(begun).timeout.is_zero() => {
                    consistency = Consistency::Linearizable;
                }
                Pop::Conflict | Pop::Nothing => break,
            }
        }
        if let Some(ticket) = ticket {
            ticket.has_looked();
        }
        Ok(None)
    }

    /// Reads the keys, and pops from the first suitable one. The log checks that the keys before
    /// it have gained no elements.
    async fn pop_first(
        &mut self,
        wait: &Wait,
        take: &Take,
        ticket: Option<&Ticket>,
        consistency: Consistency,
    ) -> Result<Pop> {
        if let (Some(ticket), [key, ..]) = (ticket, &wait.keys[..]) {
            // The early pop of a younger client may have taken an element for this one.
            if let Some(passed) = ticket.take_passed::<Taken>(key) {
                self.wrote(passed.revision);
                return Ok(Pop::Taken(passed));
            }
            // The leader has a push to this key in flight.
            if ticket.expects(key) {
                let next = NextPop { is_early: true, ..NextPop::default() };
                if let taken @ Pop::Taken(_) = self.pop(wait, take, key, Some(ticket), next).await?
                {
                    return Ok(taken);
                }
            }
        }
        let heads =
            self.node.frontend.heads(&self.keyspace, &wait.keys, consistency, self.ctx()).await?;
        let is_new = ticket.is_none_or(Ticket::is_new);
        for (index, (key, head)) in wait.keys.iter().zip(&heads).enumerate() {
            let Some(found) = head else { continue };
            let older = ticket.map_or(0, |ticket| ticket.position(key));
            if !pop_stops_at(found, wait.value_type, older, is_new) {
                continue;
            }
            if MAX_GUARDED_KEYS.reached_if(index > MAX_GUARDED_KEYS.get()) {
                return self.pop_solo(wait, take, ticket).await;
            }
            if found.value_type != wait.value_type {
                return Err(Rejection::WrongType.into());
            }
            let mut guards = Guards::default();
            for (key, head) in wait.keys[..index].iter().zip(&heads) {
                guards.skip(key, head.as_ref(), wait.value_type);
            }
            let has_more = count_of(found) > older.saturating_add(wait.wants());
            let is_local = || self.node.frontend.has_partition_of(&self.keyspace, key);
            // Clients that have waited pop at the same time, and their writes must stay in order.
            let in_order = !is_new && (has_more || older > 0) && is_local();
            let wakes_next = has_more && (in_order || self.node.leads() && is_local());
            let next = NextPop { guards, in_order, wakes_next, is_early: false };
            match self.pop(wait, take, key, ticket, next).await? {
                Pop::Nothing => {}
                popped => return Ok(popped),
            }
        }
        Ok(Pop::Nothing)
    }

    /// Pops from one key.
    async fn pop(
        &mut self,
        wait: &Wait,
        take: &Take,
        key: &Bytes,
        ticket: Option<&Ticket>,
        NextPop { guards, in_order, wakes_next, is_early }: NextPop,
    ) -> Result<Pop> {
        let mut writer = self.writer_for(std::slice::from_ref(key));
        writer.ctx.in_order = in_order;
        let taking = writer.take(key.clone(), wait.value_type, take.clone(), guards);
        // If the connection ends, the write may be in flight. Dropping its result undoes it.
        let mut taking = Finishing::new(taking);
        // One poll queues the write, so the pops of younger clients come after it.
        let begun = futures::poll!(&mut taking);
        let popping = ticket.map(|ticket| ticket.pops(key));
        if let Some(ticket) = ticket.filter(|_| wakes_next) {
            ticket.wake_next(key);
        }
        let taken = match begun {
            Poll::Ready(taken) => taken,
            Poll::Pending => taking.await,
        };
        match taken {
            Ok(None) => Ok(Pop::Conflict),
            Ok(Some(taken)) => {
                self.wrote(taken.revision);
                let taken = Box::new(taken);
                let kept = match popping {
                    _ if taken.picked.elements.is_empty() => None,
                    // An older client whose own pop has found nothing gets the element.
                    Some(popping) if is_early => popping.pass_on(taken).await,
                    Some(popping) => {
                        popping.keep();
                        Some(taken)
                    }
                    None => Some(taken),
                };
                Ok(kept.map_or(Pop::Nothing, Pop::Taken))
            }
            // The key has changed its type since the read. In a move, the destination may be the
            // cause.
            Err(Error::Rejected(Rejection::WrongType)) if take.to.is_none() => Ok(Pop::Conflict),
            Err(error) => Err(error),
        }
    }

    /// Pops in a transaction, which reads all keys again.
    async fn pop_solo(&mut self, wait: &Wait, take: &Take, ticket: Option<&Ticket>) -> Result<Pop> {
        let pop = Arc::new(SoloPop::new(wait, take, ticket));
        let taking = pop.pop(self.detached(), wait.command.clone(), self.writer_for(&wait.keys));
        let Some(taken) = Finishing::new(taking).await? else { return Ok(Pop::Nothing) };
        self.wrote(taken.revision);
        Ok(Pop::Taken(Box::new(taken)))
    }

    /// XREAD: reads the entries after the given IDs.
    async fn read(
        &self,
        keys: &[Bytes],
        newer: &StreamRead,
        ticket: Option<&Ticket>,
        consistency: Consistency,
        work: &mut WorkQuota,
    ) -> Result<Option<PollResult>> {
        let found = self.values(keys, consistency).await?;
        let is_stream = |value: &Versioned| value.value_type == ValueType::Stream;
        // A key may get another type while the client waits.
        if ticket.is_none_or(Ticket::is_new)
            && !found.iter().all(|(value, _)| value.as_ref().is_none_or(is_stream))
        {
            return Err(Rejection::WrongType.into());
        }
        let is_stream = |one: &Collection| one.value_type() == ValueType::Stream;
        let streams = found.into_iter().map(|(_, stream)| stream.filter(is_stream)).collect();
        let reply =
            work.run(|| newer.reply(keys, streams)?.map(Reply::within_quota).transpose())?;
        if let Some(ticket) = ticket {
            ticket.has_looked();
        }
        let reply = reply.unwrap_or_else(Some);
        Ok(reply.map(|reply| PollResult { taken: None, reply }))
    }

    /// XREADGROUP: delivers entries to a consumer. This writes, so it runs in a batch or solo.
    async fn read_group(
        &mut self,
        read: &Arc<GroupRead>,
        command: &[Bytes],
        ticket: Option<&Ticket>,
        consistency: Consistency,
        work: &mut WorkQuota,
    ) -> Result<Option<PollResult>> {
        // The first poll always runs the command, which registers the consumer. Later polls first
        // check by a read that more entries are new than older clients wait for.
        if let Some(ticket) = ticket.filter(|ticket| !ticket.is_new()) {
            let found = self.values(&read.keys, consistency).await?;
            let mut may_find = false;
            for (key, (_, stream)) in read.keys.iter().zip(&found) {
                // If the stream is gone, run the command for its error.
                let new = stream.as_ref().map_or(usize::MAX, |stream| read.new_entries(stream));
                let place = ticket.position(key);
                may_find |= new > place;
                if new > place.saturating_add(read.most.unwrap_or(usize::MAX)) {
                    ticket.wake_next(key);
                }
            }
            if !may_find {
                return Ok(None);
            }
        }
        // In a batch, the command does not block.
        let command = RemoteCommand::One(RemoteStep::Words(command.to_vec()));
        let is_short = !work.is_long() && !is_large(read.keys.len() * ITEM_BYTES);
        let reply = match if is_short { self.try_batched(command).await? } else { None } {
            Some(reply) if reply == encode_reply(Reply::NullArray, self.version) => {
                Reply::NullArray
            }
            Some(reply) => Reply::Encoded(reply),
            None => {
                let (reach, read) = (crate::service::Reach::of(&read.keys), Arc::clone(read));
                let change: ReadModifyWrite = Box::new(move |txn, caller| {
                    Ok(read.run(txn, caller.date_ms())?.unwrap_or(Reply::NullArray))
                });
                let class = CostClass::named(self.role(), b"xreadgroup");
                self.transact(&change, &reach, class, work).await?
            }
        };
        if let Some(ticket) = ticket {
            ticket.has_looked();
        }
        let is_nothing = matches!(reply, Reply::NullArray);
        Ok((!is_nothing).then_some(PollResult { taken: None, reply }))
    }
}
