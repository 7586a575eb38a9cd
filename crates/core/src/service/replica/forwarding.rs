//! Forwards this node's commands and transactions to the leader, many of them in one message.
//!
//! Each command or transaction is a *part* of a message. While the allowed number of messages is in
//! flight, new parts gather for the next one. Each [`Forwarder`] has its own queue and messages.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};

use crate::{
    admission::event_loop::gather_writes,
    context::WriteDeadline,
    error::{Error, NodeRef, Result},
    planted::{self, Bug},
    raft::{
        DispatchState, EncodedCommand, ForwardId, MAX_FORWARDED, MAX_FORWARDED_ANSWER_BYTES, Node,
        NumberedTxn, TxnResult, Wanted, Window, error_texts::is_outcome_in_log,
    },
    state::{Applied, MAX_BATCH_BYTES},
    threshold,
};

/// The most commands that wait to be forwarded.
const MAX_QUEUED: usize = 16 * 1024;
threshold! {
    /// The most messages to the leader in flight. More small ones overlap on a slow network.
    const MESSAGES_IN_FLIGHT = 4, at least 1;
    /// The most bytes of expected answers to one message.
    const MAX_ANSWER_BYTES = MAX_FORWARDED_ANSWER_BYTES, at least 256;
}

/// How far the deadlines in a message of transactions may exceed that of the first. The leader gets
/// only the latest deadline, and its refusal of a part that has waited too long must still arrive
/// before that part's deadline.
const DEADLINE_SPREAD: Duration = Duration::from_millis(200);

/// How long a message waits for its reply after a new leader is known. A leader that has handed
/// over still replies, and the log may lack those replies.
const FORMER_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long one attempt to fence a message may take.
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed attempt.
const FENCE_PAUSE: Duration = Duration::from_millis(20);
/// Why a part has no answer, if this node has applied the fence of its message. This text does not
/// travel between members.
pub(super) const FENCED: &str = "the connection to the leader broke after the write was sent";

/// On a slow network, an ordered queue delays its message while new parts arrive within this time.
const LINGER: Duration = Duration::from_millis(1);
/// The most such delays of one message.
const MAX_LINGERS: usize = 8;

/// A part of a message to the leader: a command or a transaction.
pub(crate) trait Forward: Sized + Send + Sync + 'static {
    type Answer: Send + 'static;
    /// Whether the parts wait in a queue of the leader.
    const IS_QUEUED: bool = false;

    /// Its size in the message.
    fn bytes(&self) -> usize;

    /// Whether its message may wait for a [grant](Node::grant).
    fn may_wait(&self) -> bool {
        true
    }

    /// Sends a message, and returns a result for each part. About `answer_bytes` are expected.
    fn send(
        node: &Node,
        leader: &NodeRef,
        id: ForwardId,
        parts: Vec<Self>,
        answer_bytes: usize,
        deadline: WriteDeadline,
    ) -> impl Future<Output = Vec<Result<Self::Answer>>> + Send;
}

impl Forward for EncodedCommand {
    type Answer = Applied;

    fn bytes(&self) -> usize {
        self.bytes.len()
    }

    fn may_wait(&self) -> bool {
        self.may_wait
    }

    async fn send(
        node: &Node,
        leader: &NodeRef,
        id: ForwardId,
        commands: Vec<Self>,
        answer_bytes: usize,
        deadline: WriteDeadline,
    ) -> Vec<Result<Applied>> {
        node.client(leader).forward(id, commands, answer_bytes, deadline).await
    }
}

impl Forward for NumberedTxn {
    type Answer = TxnResult;
    const IS_QUEUED: bool = true;

    fn bytes(&self) -> usize {
        self.commands.len()
    }

    async fn send(
        node: &Node,
        leader: &NodeRef,
        id: ForwardId,
        transactions: Vec<Self>,
        answer_bytes: usize,
        deadline: WriteDeadline,
    ) -> Vec<Result<TxnResult>> {
        node.client(leader).run(id, transactions, answer_bytes, deadline).await
    }
}

/// A queued part, with the channel to its caller.
struct Forwarded<T: Forward> {
    part: T,
    /// The expected bytes of its answer.
    answer_bytes: usize,
    /// Whether a message has taken the part, or its caller has abandoned it first.
    dispatch: DispatchState,
    deadline: WriteDeadline,
    reply: Reply<T>,
}

type Reply<T> = oneshot::Sender<Result<<T as Forward>::Answer>>;

/// A queue of parts for the leader, which a background task sends.
pub(crate) struct Forwarder<T: Forward> {
    sender: mpsc::Sender<Forwarded<T>>,
    node: Arc<Node>,
}

impl<T: Forward> Forwarder<T> {
    /// Starts to send what is queued.
    pub(crate) fn start(node: Arc<Node>) -> Self {
        let (sender, queue) = mpsc::channel(MAX_QUEUED);
        tokio::spawn(forward_all(node.clone(), queue, false));
        Self { sender, node }
    }

    /// The same with one message in flight, so that the leader gets all parts in their order.
    pub(crate) fn start_in_order(node: Arc<Node>) -> Self {
        let (sender, queue) = mpsc::channel(MAX_QUEUED);
        tokio::spawn(forward_all(node.clone(), queue, true));
        Self { sender, node }
    }

    /// Sends something to the leader, and returns the answer, which has about `answer_bytes`.
    pub(crate) async fn send(
        &self,
        part: T,
        answer_bytes: usize,
        deadline: WriteDeadline,
    ) -> Result<T::Answer> {
        let (reply, answer) = oneshot::channel();
        let dispatch = DispatchState::default();
        let forwarded =
            Forwarded { part, answer_bytes, dispatch: dispatch.clone(), deadline, reply };
        self.sender.try_send(forwarded).map_err(|_| {
            Error::ResourceExhausted(
                "too many writes are waiting for the leader; send fewer at a time".into(),
            )
        })?;
        dispatch.result(answer, deadline).await.map_err(|error| self.node.explain_timeout(error))
    }
}

/// Sends what is queued, many parts in one message.
async fn forward_all<T: Forward>(
    node: Arc<Node>,
    mut queue: mpsc::Receiver<Forwarded<T>>,
    is_in_order: bool,
) {
    let in_flight = Window::default();
    // The part that did not fit into the last message.
    let mut carried = None;
    loop {
        MESSAGES_IN_FLIGHT.note_if(|| in_flight.count() >= MESSAGES_IN_FLIGHT.get());
        // A message takes two round trips: its own, and that of its entry.
        let most = 2 * node.peers().round_trips().overlap();
        let (always, most) = if is_in_order { (1, 1) } else { (MESSAGES_IN_FLIGHT.get(), most) };
        // Wait until fewer than `always` messages are in flight, or fewer than `most` small ones.
        in_flight.opens(always, most).await;
        let first = match carried.take() {
            Some(first) => first,
            None => match queue.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        if is_in_order && node.peers().round_trips().are_slow() {
            linger(&queue).await;
        }
        gather_writes(|| Some(queue.len())).await;
        let batch;
        (batch, carried) = gather(first, &mut queue);
        let latest = |one: WriteDeadline, next: WriteDeadline| WriteDeadline {
            due: one.due.max(next.due),
            end: one.end.max(next.end),
            ..one
        };
        let Some(deadline) = batch.iter().map(|one| one.deadline).reduce(latest) else { continue };
        let answer_bytes = batch.iter().map(|one| one.answer_bytes).sum();
        let (parts, replies): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|one| (one.part, one.reply)).unzip();
        let bytes = parts.iter().map(T::bytes).sum::<usize>() + answer_bytes;
        let (node, slot) = (node.clone(), in_flight.enter(bytes));
        let sent: BoxFuture<'static, ()> = Box::pin(async move {
            let results = send(&node, parts, &replies, answer_bytes, deadline, slot).await;
            for (reply, result) in replies.into_iter().zip(results) {
                drop(reply.send(result));
            }
        });
        tokio::spawn(sent);
    }
}

/// Waits while parts keep arriving. Those that miss a message wait two round trips for the next.
async fn linger<T>(queue: &mpsc::Receiver<T>) {
    for _ in 0..MAX_LINGERS {
        let queued = queue.len();
        sleep(LINGER).await;
        if queue.len() == queued {
            return;
        }
    }
}

/// Sends parts to the current leader, which may have changed while they were queued.
///
/// The message waits as long as that node leads, however slow it or its link is. After an election
/// it frees its `slot` among those in flight, so that a silent node delays no message to the next.
/// A message whose reply is lost is fenced (`raft::transactions::fences`).
async fn send<T: Forward>(
    node: &Node,
    parts: Vec<T>,
    replies: &[Reply<T>],
    answer_bytes: usize,
    deadline: WriteDeadline,
    slot: impl Send,
) -> Vec<Result<T::Answer>> {
    let failed = |error: Error| replies.iter().map(|_| Err(error.clone())).collect();
    let bytes = if parts.iter().all(T::may_wait) { parts.iter().map(T::bytes).sum() } else { 0 };
    let _grant = match node.grant(Wanted::Message(bytes), deadline).await {
        Ok(grant) => grant,
        Err(error) => return failed(error),
    };
    let leader = node.leader().filter(|leader| leader.id != node.peers().local_node().raft_id);
    let Some(leader) = leader else { return failed(Error::NotLeader { leader: None }) };
    let is_leading = || node.leader().is_none_or(|known| known.id == leader.id);
    let replaced = async {
        node.until_replaced(&leader).await;
        drop(slot);
        sleep(FORMER_LEADER_TIMEOUT).await;
    };
    let unknown = |why: &str| failed(Error::OutcomeUnknown(why.into()));
    let id = node.peers().fences().next_id();
    let results = tokio::select! {
        biased;
        results = T::send(node, &leader, id, parts, answer_bytes, deadline) => results,
        () = replaced => return unknown(&format!("{leader} leads no more, and has not replied")),
    };
    let is_lost = |result: &Result<_>| match result {
        Err(Error::OutcomeUnknown(why)) => !is_outcome_in_log(why),
        _ => false,
    };
    if !results.iter().all(is_lost) || planted::has(Bug::UnfencedWrites) {
        return results;
    }
    // Meanwhile, the callers get the outcomes that the log shows.
    while is_leading() && replies.iter().any(|reply| !reply.is_closed()) {
        match node
            .client(&leader)
            .fence(id, node.saved_term(), Instant::now() + FENCE_TIMEOUT)
            .await
        {
            Ok(Some(index)) => {
                node.state().wait_reported(index).await;
                return unknown(FENCED);
            }
            Ok(None) => break,
            Err(_) => sleep(FENCE_PAUSE).await,
        }
    }
    results
}

/// Takes queued parts for one message, within the limits on its size and on the answers. Also
/// returns the first part that did not fit. Skips those whose caller has given up.
fn gather<T: Forward>(
    first: Forwarded<T>,
    queue: &mut mpsc::Receiver<Forwarded<T>>,
) -> (Vec<Forwarded<T>>, Option<Forwarded<T>>) {
    let mut batch: Vec<Forwarded<T>> = Vec::new();
    let (mut bytes, mut answers) = (0, 0);
    let latest = first.deadline.due + DEADLINE_SPREAD;
    let mut next = Some(first);
    while let Some(forwarded) = next {
        let full = batch.len() == MAX_FORWARDED
            || bytes + forwarded.part.bytes() > MAX_BATCH_BYTES
            || answers + forwarded.answer_bytes > MAX_ANSWER_BYTES.get()
            || T::IS_QUEUED && forwarded.deadline.due > latest;
        if full && !batch.is_empty() {
            MAX_ANSWER_BYTES.note_if(|| answers + forwarded.answer_bytes > MAX_ANSWER_BYTES.get());
            return (batch, Some(forwarded));
        }
        if !forwarded.reply.is_closed() && forwarded.dispatch.take() {
            bytes += forwarded.part.bytes();
            answers += forwarded.answer_bytes;
            batch.push(forwarded);
        }
        next = queue.try_recv().ok();
    }
    (batch, None)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::time::Instant;

    use super::*;
    use crate::observe::Parents;
    use crate::state::{MAX_VALUE_BYTES, Operation};

    type Caller = (DispatchState, oneshot::Receiver<Result<Applied>>);

    fn forwarded(answer_bytes: usize) -> (Forwarded<EncodedCommand>, Caller) {
        let (reply, answer) = oneshot::channel();
        let dispatch = DispatchState::default();
        let (bytes, parents) = (Bytes::from_static(b"command"), Parents::default());
        let part = EncodedCommand { bytes, parents, may_wait: true };
        let deadline = WriteDeadline::at(Instant::now());
        (
            Forwarded { part, answer_bytes, dispatch: dispatch.clone(), deadline, reply },
            (dispatch, answer),
        )
    }

    #[test]
    fn the_answers_to_one_message_are_bounded() {
        let (tx, mut queue) = mpsc::channel(100);
        let previous =
            Operation::Delete { key: Bytes::new(), if_version: None, return_previous: true };
        let large = previous.answer_limit();
        assert!(large >= MAX_VALUE_BYTES && Operation::Open.answer_limit() < 100);
        assert_eq!(Operation::Batch(vec![previous; 3]).answer_limit(), 3 * large);
        let mut callers = Vec::new();
        let mut queued = || {
            let (forwarded, caller) = forwarded(large);
            callers.push(caller);
            forwarded
        };
        let first = queued();
        for _ in 0..20 {
            assert!(tx.try_send(queued()).is_ok());
        }
        let (batch, carried) = gather(first, &mut queue);
        assert_eq!(batch.len(), MAX_ANSWER_BYTES.get() / large);
        // The command that did not fit waits for the next message.
        assert!(carried.expect("there is more").dispatch.abandon());
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_commands_are_not_sent() {
        let (tx, mut queue) = mpsc::channel(10);
        let (first, (late, waiting)) = forwarded(1);
        let deadline = WriteDeadline::at(Instant::now() + Duration::from_secs(3));
        assert!(matches!(late.result(waiting, deadline).await, Err(Error::DeadlineExceeded(_))));
        assert!(Instant::now() < deadline.due, "the refusal has time to arrive");
        let (gone, (_, answer)) = forwarded(1);
        drop(answer);
        let (sent, (dispatch, answer)) = forwarded(1);
        assert!(tx.try_send(gone).is_ok() && tx.try_send(sent).is_ok());
        let (batch, carried) = gather(first, &mut queue);
        assert_eq!((batch.len(), carried.is_none()), (1, true));
        assert!(matches!(dispatch.result(answer, deadline).await, Err(Error::OutcomeUnknown(_))));
        assert!(Instant::now() >= deadline.due, "a command that was sent gets all its time");
        assert!(matches!(dispatch.shutdown_error(), Error::OutcomeUnknown(_)));
    }
}
