//! The pipeline of a connection: commands on data that were read and are not answered yet.
//!
//! Neighbouring reads become one query, and neighbouring writes one log entry. A group starts only
//! after the one before is done, so the commands of a client take effect in their order. All
//! reads of a command are one request, an [`AtomicRead`], so they see one state.
//!
//! Each command becomes *requests* for the service. A *group* of requests runs together, and each
//! request yields one *outcome*. Once a command has all its outcomes, its `Answer` makes the reply.
//! A command that the log refuses for its size is *handed on*: it runs solo instead. A PUBLISH is
//! a write like any other, except at feature level 7, where it is *relayed* before all requests.

use std::{
    collections::VecDeque,
    iter::{repeat, repeat_n},
};

use tokio::time::Instant;

use super::{
    spares::Spares,
    steps::{accepted, by_slot, in_steps},
};
use crate::{
    admission::{ITEM_BYTES, WorkQuota, offload},
    error::{Error, Rejection},
    execution::remote::message::RemoteCommand,
    node::messages::tracking::WrittenKey,
    observe::RedisRoute,
    planted::{self, Bug},
    protocol::reply::{MAX_REPLY_BYTES, Reply},
    service::{
        AtomicRead, Completed, Frontend, Overflow, Published, ReadKeys, Request, RequestBatch,
        Write, outcomes::CommitOutcome, read_too_large,
    },
    session::client::Client,
    state::{MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, Operation, Outcome, Txn, TxnOperation},
    threshold,
    values::operations::{Answer, Operations, Outcomes, Transaction, next, next_typed},
};

threshold! {
    /// The most commands that wait at once.
    const MAX_COMMANDS = 1024, at least 8;
}
/// The most commands that wait while the node's memory is short.
const FEW_COMMANDS: usize = 32;
/// The most bytes of relayed messages that wait at once.
const MAX_MESSAGE_BYTES: usize = 32 * 1024;
/// The capacity that the queues of an empty pipeline keep.
const IDLE_CAPACITY: usize = 32;
threshold! {
    /// The most bytes of values that one group of reads returns. A single command always fits.
    const MAX_READ_BYTES = MAX_BATCH_BYTES, at least 1;
}

thread_local! {
    /// Empty pipelines with their capacity.
    static SPARES: Spares<Pipeline> = Spares::default();
}

#[derive(Default)]
pub(crate) struct Pipeline {
    commands: VecDeque<UnansweredCommand>,
    /// The requests of `commands` that are in no group yet.
    requests: VecDeque<Request>,
    /// The outcomes of the first command so far, and perhaps of those after it. Each has the
    /// revision after its group's writes, or 0.
    outcomes: VecDeque<(Completed, u64)>,
    /// The bytes of values in `outcomes`.
    bytes: usize,
    /// The parts of the last group that the service has postponed. They run next.
    deferred: VecDeque<RequestBatch>,
    /// The relayed messages of the first commands, and their bytes. Boxed, because they are rare.
    messages: Option<Box<(Vec<Published>, usize)>>,
}

struct UnansweredCommand {
    /// How many of its operations have not begun.
    requests: usize,
    /// How many outcomes the answer takes.
    outcomes: usize,
    answer: Answer,
    /// Set if the command runs solo when the log refuses it for a limit.
    solo_fallback: Option<Box<SoloFallback>>,
    /// The revision after its writes, if it has run elsewhere.
    revision: u64,
}

/// What a command needs to run solo.
struct SoloFallback {
    command: RemoteCommand,
    /// Whether the limit on list searches may refuse it. A solo run would only take longer to fail.
    searches: bool,
}

impl Pipeline {
    /// Takes a spare pipeline if this one is empty, to save allocations.
    pub(crate) fn take_spare(&mut self) {
        if self.holds_nothing() {
            *self = SPARES.with(Spares::take);
        }
    }

    /// Leaves its memory to the next connection, if it is empty.
    pub(crate) fn give_back(&mut self) {
        if self.holds_nothing() {
            self.deferred = VecDeque::new();
            SPARES.with(|spares| spares.give_back(std::mem::take(self)));
        }
    }

    /// Checks every field, so that a spare pipeline passes no data to another connection.
    fn holds_nothing(&self) -> bool {
        let Self { commands, requests, outcomes, bytes, deferred, messages } = self;
        commands.len() + requests.len() + outcomes.len() + deferred.len() + bytes == 0
            && messages.is_none()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        let count = self.commands.len();
        MAX_COMMANDS.reached_if(count >= MAX_COMMANDS.get())
            || count > 0 && count.is_multiple_of(FEW_COMMANDS) && crate::memory::is_short()
    }

    /// Whether a command has begun and is not done. A deferred write has not begun.
    pub(crate) fn is_in_command(&self) -> bool {
        let next = self.commands.iter().find(|command| command.requests > 0);
        self.deferred.iter().any(|group| !group.is_write() || !self.outcomes.is_empty())
            || next.is_some_and(|next| next.requests < next.outcomes)
    }

    /// Adds a command of a client.
    pub(crate) fn push(&mut self, client: &Client, operations: Operations) {
        let frontend = &client.node.frontend;
        let (keyspace, consistency) = (client.keyspace(), client.consistency());
        let key = operations.list.first().and_then(|first| first.keys().next());
        // Absolute expiry times count by the date, which may be ahead of the replicated clock.
        let ahead_ms = frontend.date_ahead_ms_of(keyspace, key.map_or(&[], |key| key));
        let operations = operations.by_date(ahead_ms);
        let Operations { mut list, transaction, part, mut answer } = operations;
        let has_slot_rule =
            || frontend.partition_map(keyspace).is_some_and(|map| map.has_slot_rule());
        // Set if the command is split by hash slot: whether one slot may fail without the others.
        let mut are_independent = None;
        match transaction {
            Some(Transaction { independent, splits: true, .. }) if has_slot_rule() => {
                (list, answer) = by_slot(list, independent, answer);
                are_independent = Some(independent);
            }
            Some(Transaction { compares, independent, .. }) => {
                answer = of_transaction(answer);
                let txn = Txn { compares, then: list, independent, ..Txn::default() };
                list = vec![TxnOperation::Write(Operation::Txn(txn))];
            }
            // After a stop, the requests of a spread keyspace run one by one.
            None if is_atomic_deletion(&list) && has_slot_rule() => {
                (list, answer) = by_slot(list, true, answer);
                are_independent = Some(true);
            }
            None if list.len() > 1 && !planted::has(Bug::TornReads) => {
                if let Some(read) = AtomicRead::of_operations(&list, part) {
                    return self.push_read(client, read, has_slot_rule(), answer);
                }
            }
            None => {}
        }
        let requests = list.len();
        let writes = || list.iter().any(|one| matches!(one, TxnOperation::Write(_)));
        if are_independent.is_some() || requests > 1 && writes() {
            // The writes are not atomic, so an error must not claim that nothing was written.
            answer = in_steps(are_independent.unwrap_or(true), answer);
        }
        let request = |one| Request::new(keyspace.clone(), one, part, consistency);
        self.requests.extend(list.into_iter().map(request));
        self.commands.push_back(UnansweredCommand {
            outcomes: requests,
            requests,
            answer,
            solo_fallback: None,
            revision: 0,
        });
    }

    /// Adds a command that reads several keys: as one request, or as one for each hash slot.
    fn push_read(&mut self, client: &Client, read: AtomicRead, by_slot: bool, answer: Answer) {
        let (reads, answer): (_, Answer) = if by_slot {
            let (reads, order) = read.by_slot();
            (reads, Box::new(move |slots| answer(&mut order.restore(slots))))
        } else {
            let count = read.keys().len();
            (vec![read], Box::new(move |all| answer(&mut all.flat_map(|all| all.into_keys(count)))))
        };
        let (keyspace, consistency, requests) =
            (client.keyspace(), client.consistency(), reads.len());
        let request = |read| ReadKeys { keyspace: keyspace.clone(), read, consistency };
        self.requests.extend(reads.into_iter().map(request).map(Request::Read));
        self.commands.push_back(UnansweredCommand {
            outcomes: requests,
            requests,
            answer,
            solo_fallback: None,
            revision: 0,
        });
    }

    /// Lets the last command run solo if the log refuses it because of a limit.
    pub(crate) fn allow_hand_on(&mut self, command: RemoteCommand, searches: bool) {
        if let Some(last) = self.commands.back_mut().filter(|last| last.outcomes == 1) {
            last.solo_fallback = Some(Box::new(SoloFallback { command, searches }));
        }
    }

    /// Takes the first command if it must run solo. The log has applied nothing of it, and no later
    /// command on its keys.
    pub(crate) fn next_handed_on(&mut self) -> Option<RemoteCommand> {
        let searches = self.commands.front()?.solo_fallback.as_ref()?.searches;
        let is_limit = match self.outcomes.front()?.0.outcome {
            Err(Error::Invalid(_)) => !searches,
            Err(Error::Rejected(Rejection::AnswerTooLarge { .. })) => true,
            _ => false,
        };
        let command = self.commands.front_mut().filter(|_| is_limit)?.solo_fallback.take()?.command;
        self.commands.pop_front();
        self.outcomes.pop_front();
        Some(command)
    }

    /// Adds the reply to a command that has run elsewhere, with the revision after its writes.
    pub(crate) fn push_answered(&mut self, reply: Reply, revision: u64) {
        self.push_reply(reply);
        self.commands.back_mut().into_iter().for_each(|last| last.revision = revision);
    }

    /// Adds a reply that needs no operation.
    pub(crate) fn push_reply(&mut self, reply: Reply) {
        let answer = Box::new(|_: Outcomes<'_>| Ok(reply));
        self.commands.push_back(UnansweredCommand {
            requests: 0,
            outcomes: 0,
            answer,
            solo_fallback: None,
            revision: 0,
        });
    }

    /// Adds a PUBLISH. Its reply counts the present subscribers.
    pub(crate) fn push_publish(&mut self, client: &Client, published: Published) {
        let receivers = client.node.channels.receivers(&published);
        // A message needs no keyspace. With that of the client, it joins the writes around it.
        let is_usable = |name| client.node.access.sees(client.role(), name);
        let keyspace = Some(client.keyspace()).filter(|one| one.other().is_some_and(is_usable));
        let (keyspace, session) = (keyspace.cloned().unwrap_or_default(), None);
        let operation = Operation::Publish(vec![published]);
        self.requests.push_back(Request::Write(Write { keyspace, session, operation }));
        self.commands.push_back(UnansweredCommand {
            revision: 0,
            requests: 1,
            outcomes: 1,
            answer: Box::new(move |outcomes| next(outcomes).map(|_| receivers.into())),
            solo_fallback: None,
        });
    }

    /// Whether a command waits that a relayed message must not overtake.
    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty() || !self.deferred.is_empty() || !self.outcomes.is_empty()
    }

    /// Adds the message of the last command. Returns whether the messages must leave now.
    pub(crate) fn push_relayed(&mut self, published: Published) -> bool {
        debug_assert!(!self.has_requests(), "a message overtakes an earlier command");
        let (messages, bytes) = &mut **self.messages.get_or_insert_default();
        *bytes += published.bytes();
        messages.push(published);
        *bytes >= MAX_MESSAGE_BYTES
    }

    /// Takes the messages, which must be published before any reply or request.
    pub(crate) fn take_relayed(&mut self) -> Option<Vec<Published>> {
        self.messages.take().map(|messages| messages.0)
    }

    /// Whether the first command is done.
    pub(crate) fn has_reply(&self) -> bool {
        self.commands.front().is_some_and(|first| first.outcomes <= self.outcomes.len())
    }

    /// Whether any waiting command has several requests, and so keeps outcomes between groups.
    pub(crate) fn has_large_command(&self) -> bool {
        self.commands.iter().any(|command| command.outcomes > 1)
    }

    /// The bytes of values in the outcomes that have no reply yet.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The reply to the first command if it is done, the cost of building it, as bytes to copy, and
    /// the revision after its write.
    pub(crate) fn next_reply(&mut self) -> Option<(Reply, usize, u64)> {
        if !self.has_reply() {
            return None;
        }
        let UnansweredCommand { outcomes, answer, revision, .. } = self.commands.pop_front()?;
        let (bytes, items) =
            self.outcomes.range(..outcomes).fold((0, outcomes), |sums, (one, _)| {
                (sums.0 + one.memory_bytes(), sums.1 + one.items())
            });
        let weight = bytes + items * ITEM_BYTES / 2;
        let revision = self.outcomes.range(..outcomes).next().map_or(revision, |first| first.1);
        let reply =
            offload(weight, || answer(&mut self.outcomes.drain(..outcomes).map(|one| one.0)));
        self.bytes = if self.outcomes.is_empty() { 0 } else { self.bytes.saturating_sub(bytes) };
        Some((reply.unwrap_or_else(|error| error), weight, revision))
    }

    /// Executes a group, or a part of it if `work` must wait. Its latency counts from `begun`.
    pub(crate) async fn execute(
        &mut self,
        group: RequestBatch,
        client: &mut Client,
        frontend: &Frontend,
        work: &mut WorkQuota,
        begun: Instant,
    ) {
        let (count, is_write) = (group.results(), group.is_write());
        let group = group.at_least(client.written());
        let tracking = &client.node.tracking;
        let written = if tracking.is_active() { group.written_keys() } else { Vec::new() };
        let is_heard_here = group.channels().next().is_some()
            && client.node.channels.has_subscribers(group.channels());
        let mut room = MAX_READ_BYTES.get();
        match frontend.execute(group, &mut room, Overflow::Defer, work, client.ctx()).await {
            Ok(mut done) => {
                MAX_READ_BYTES.note_if(|| !is_write && !done.deferred.is_empty());
                let (mut reads, mut writes) = (0, 0);
                for result in &done.results {
                    match keys_read(result, is_write) {
                        0 => writes += 1,
                        keys => {
                            reads += keys;
                            self.bytes += result.memory_bytes();
                        }
                    }
                }
                if is_heard_here {
                    Box::pin(client.await_delivery(done.revision)).await;
                }
                if is_write {
                    client.wrote(done.revision);
                    // For CLIENT TRACKING: each written key, with the revision of its write.
                    let mut written = written
                        .into_iter()
                        .map(|(place, key)| {
                            let version = match done.results.get(place).map(|one| &one.outcome) {
                                Some(Ok(
                                    Outcome::Set { version, .. }
                                    | Outcome::Incremented { version, .. },
                                )) => Some(*version),
                                _ => None,
                            };
                            (done.revision_at(place), WrittenKey { key, version })
                        })
                        .peekable();
                    // The revisions of different shards cannot be compared.
                    while let Some((revision, first)) = written.next() {
                        let same = std::iter::from_fn(|| written.next_if(|one| one.0 == revision));
                        let keys = std::iter::once(first).chain(same.map(|(_, key)| key));
                        client.notify_written(keys.collect(), revision);
                    }
                }
                client.node.metrics.redis.routed(RedisRoute::Log, done.results.len());
                let (traffic, took) = (&client.node.metrics.traffic, begun.elapsed());
                if writes > 0 {
                    traffic.wrote(writes, took);
                }
                if reads > 0 {
                    traffic.read(reads, took);
                }
                while let Some(rest) = done.deferred.pop_back() {
                    self.deferred.push_front(rest);
                }
                if self.bytes > MAX_REPLY_BYTES && !is_write {
                    self.fail(&read_too_large(), done.results.len());
                } else {
                    let results = std::mem::take(&mut done.results).into_iter().enumerate();
                    self.outcomes
                        .extend(results.map(|(place, one)| (one, done.revision_at(place))));
                }
            }
            Err(error) => {
                client.node.metrics.traffic.failed(count);
                self.fail(&error, count);
            }
        }
    }

    /// Takes the requests at the front that run together. Those of one command stay together if a
    /// group can hold them, so that DEL is one log entry.
    pub(crate) fn next_group(&mut self, has_slow_network: bool) -> Option<RequestBatch> {
        if let Some(group) = self.deferred.pop_front() {
            return Some(group);
        }
        if planted::has(Bug::OvertakenSearch) {
            plant_overtaken_search(&mut self.requests);
        }
        let mut group: Option<RequestBatch> = None;
        for command in &mut self.commands {
            let own = self.requests.iter().take(command.requests);
            if command.requests > 1 && group.as_ref().is_some_and(|group| !group.has_room_for(own))
            {
                break;
            }
            while command.requests > 0
                && let Some(request) = self.requests.pop_front()
            {
                let refused = match &mut group {
                    Some(group) => group.add(request, self.requests.iter(), has_slow_network),
                    None => {
                        group = Some(RequestBatch::new(request));
                        None
                    }
                };
                if let Some(request) = refused {
                    self.requests.push_front(request);
                    return group;
                }
                command.requests -= 1;
            }
        }
        if group.is_none() {
            self.requests.shrink_to(IDLE_CAPACITY);
            self.commands.shrink_to(IDLE_CAPACITY);
            self.outcomes.shrink_to(IDLE_CAPACITY);
        }
        group
    }

    /// Gives the next group an error, and does not execute it.
    pub(crate) fn refuse(&mut self, group: RequestBatch, error: &Error) {
        self.outcomes.extend(group.refuse(error).into_iter().zip(repeat(0)));
    }

    /// Gives the next requests an error as their outcome.
    fn fail(&mut self, error: &Error, count: usize) {
        self.outcomes.extend(repeat_n(error.clone(), count).map(Completed::failed).zip(repeat(0)));
    }
}

/// Whether a command deletes several keys, and so few that it is atomic for each hash slot.
fn is_atomic_deletion(list: &[TxnOperation]) -> bool {
    let deletes = |one| matches!(one, &TxnOperation::Write(Operation::Delete { .. }));
    (2..=MAX_BATCH_OPERATIONS).contains(&list.len()) && list.iter().all(deletes)
}

/// How many keys a request has read; 0 for a write or an error. In a group with writes, a read of
/// elements counts as a write.
fn keys_read(done: &Completed, is_with_writes: bool) -> usize {
    let is_read = |outcome: &Outcome| match outcome {
        Outcome::Got(_) => true,
        _ => !is_with_writes,
    };
    match &done.outcome {
        Ok(Outcome::Txn { results, .. }) if results.iter().all(is_read) => results.len(),
        Ok(outcome) => usize::from(is_read(outcome)),
        Err(_) => 0,
    }
}

/// Unpacks the single outcome of a transaction for `answer`. If the conditions of WATCH have
/// failed, the reply is a null array.
fn of_transaction(answer: Answer) -> Answer {
    Box::new(|outcomes| {
        let (CommitOutcome { succeeded, results }, ttl_clock) = next_typed(outcomes)?;
        if !succeeded {
            return Ok(Reply::NullArray);
        }
        let completed = |outcome| Completed { outcome: accepted(outcome), ttl_clock };
        answer(&mut results.into_iter().map(completed))
    })
}

/// [`Bug::OvertakenSearch`]: lets a read overtake the search before it.
fn plant_overtaken_search(requests: &mut VecDeque<Request>) {
    let is_overtaken = |at: &usize| {
        matches!(&requests[at - 1], Request::Write(write) if write.operation.is_search())
            && matches!(requests[*at], Request::Read(_))
    };
    if let Some(at) = (1..requests.len()).find(is_overtaken) {
        requests.swap(at - 1, at);
    }
}
