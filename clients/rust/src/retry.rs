//! The retry loop of one call: which endpoint to try, for how long, and what to do after a failure.
//!
//! A round tries every endpoint once, the preferred one first. Between rounds, the client waits for
//! a random time whose upper limit doubles. [`decide`] alone decides what to retry:
//!
//! | attempt | write | write in a session | read |
//! |---|---|---|---|
//! | not connected, not sent, or not taken | next endpoint | next endpoint | next endpoint |
//! | rejected as unavailable, not applied | next endpoint, the leader first | the same | the same |
//! | rejected by a busy node, not applied | wait, next endpoint | the same | the same |
//! | rejected otherwise | fail | fail, see below | fail, unless the node itself is broken |
//! | broken, timed out, or "unknown" | **fail: unknown outcome** | **next endpoint** | next endpoint |
//!
//! An attempt has a share of the call's time, so that another endpoint gets a chance. The share
//! only limits the wait for the beginning of the response, and a large request has none: a slow
//! transfer would not be faster elsewhere.
//!
//! A write in a session carries a number, so a node that receives it again returns the first
//! outcome and applies nothing. Once an attempt may have been applied, only an answer from the
//! state machine proves the outcome ([`is_outcome`]). Any other error leaves the outcome unknown.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Response, Status, TimeoutExpired};

use super::{
    Applied, Client, ClientError, Refusal,
    error::{Failure, classify, what_is_known},
    pool::Prefer,
    remote::{Channel, ConnectFailure, Connection, MAX_ANSWER_BYTES, Remote},
};
use crate::{net::UnaryCall, proto::Unary, random};

/// The least time for one attempt, so that a node has a chance to answer. Only the call's own
/// deadline may cut it short.
const LEAST_ATTEMPT: Duration = Duration::from_millis(100);

/// From this size on, one attempt may take the call's whole time.
const LARGE_REQUEST_BYTES: usize = 64 << 10;

/// A node allows 480 open streams on a connection. If it refuses a call as busy after the client
/// has opened this many there, further calls use a new connection.
const MANY_STREAMS: u64 = 256;

/// What a call does, which decides what may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// May change something.
    Write,
    /// May change something, but is applied only once: it has a number in a session.
    Once,
    /// Changes nothing, or nothing that a repetition would harm.
    Read,
}

/// The next step after a failed attempt.
#[derive(Debug)]
enum Next {
    /// Try the next endpoint. Return this error if there is no time left.
    OtherEndpoint(ClientError),
    /// Back off, with the node's `retry_after` as a lower bound. Then try the next endpoint.
    Wait(ClientError, Option<Duration>),
    /// The write may have been applied. Send it to the next endpoint to find out.
    Resend(String),
    /// Return this error.
    Fail(ClientError),
}

/// The attempts so far.
struct Attempts {
    deadline: Instant,
    /// Time limit of the whole call.
    timeout: Duration,
    /// The endpoints that have failed in this round.
    tried: Vec<Arc<Remote>>,
    /// The number of backoffs so far. Each doubles the upper limit of the next.
    rounds: u32,
    /// The number of attempts that had a connection.
    count: u32,
    /// The error to return if the call gives up now.
    last: Option<ClientError>,
    /// The latest reason why an attempt may have been applied.
    unknown: Option<String>,
    /// Whether every attempt of this round failed to connect.
    none_reached: bool,
    /// A busy node's `retry_after`, for the next backoff.
    hint: Option<Duration>,
}

/// An attempt in progress.
type Attempt<A> = BoxFuture<'static, Result<A, Status>>;

/// An attempt of a write in a session, whose node was not ready. The write has gone on to another
/// node, but this attempt's reply may still come.
struct LeftAttempt<A> {
    remote: Arc<Remote>,
    sent: Attempt<A>,
}

impl Client {
    /// Sends a request until it is answered or rejected, its outcome is unknown, or its time is up.
    pub(super) async fn call<Q: Unary>(
        &self,
        kind: Kind,
        prefer: Prefer,
        request: Q,
    ) -> Result<Q::Answer, ClientError> {
        self.call_by(Instant::now() + self.timeout, kind, prefer, &request).await
    }

    /// Like [`Self::call`], with a deadline.
    pub(super) async fn call_by<Q: Unary>(
        &self,
        deadline: Instant,
        kind: Kind,
        prefer: Prefer,
        request: &Q,
    ) -> Result<Q::Answer, ClientError> {
        let metadata = self.local.restored_metadata.load(Relaxed);
        let call = unary(request).with_restored_metadata(metadata);
        let answer = self.exchange(deadline, kind, prefer, call).await?;
        read_answer(kind, answer)
    }

    /// Sends an encoded request with retries, and returns the encoded response.
    async fn exchange(
        &self,
        deadline: Instant,
        kind: Kind,
        prefer: Prefer,
        call: UnaryCall,
    ) -> Result<Bytes, ClientError> {
        let send = |channel, share| {
            let limit = match call.request_bytes() {
                LARGE_REQUEST_BYTES.. => deadline.saturating_duration_since(Instant::now()),
                _ => share,
            };
            call.clone().send(channel, Some(limit)).boxed()
        };
        self.attempt(deadline, kind, prefer, &send).await
    }

    /// Opens a stream. Only its beginning has a time limit.
    pub(super) async fn open<A: 'static>(
        &self,
        prefer: Prefer,
        send: impl Fn(Channel) -> Attempt<Response<A>> + Sync,
    ) -> Result<A, ClientError> {
        let deadline = Instant::now() + self.timeout;
        let send = |channel: Channel, share| {
            let link = Arc::clone(&channel.link);
            let opened = timeout(share, send(channel)).map(move |opened| {
                let stream =
                    opened.map_err(|_| Status::from_error(TimeoutExpired(()).into()))??;
                link.streams.fetch_add(1, Relaxed);
                Ok(stream)
            });
            opened.boxed()
        };
        Ok(self.attempt(deadline, Kind::Read, prefer, &send).await?.into_inner())
    }

    /// Makes attempts until one succeeds, or another would make no sense. An attempt gets its
    /// share of the time, and must end if no response has begun by then.
    pub(super) async fn attempt<A>(
        &self,
        deadline: Instant,
        kind: Kind,
        prefer: Prefer,
        send: &(dyn Fn(Channel, Duration) -> Attempt<A> + Sync),
    ) -> Result<A, ClientError> {
        self.pool.refresh_if_due();
        let mut attempts = Attempts::new(deadline);
        // Whether the call may abandon an unready node. A plain write cannot be sent twice, and
        // `First` and `Node` calls need no quorum.
        let may_leave = kind != Kind::Write && !matches!(prefer, Prefer::First | Prefer::Node(_));
        let mut left_behind = Vec::new();
        let error = loop {
            let connection = match self.next_connection(&mut attempts, prefer).await {
                Ok(connection) => connection,
                Err(error) => break error,
            };
            attempts.count += 1;
            let limit = attempts.attempt_limit(kind, self.pool.len());
            let left = limit.saturating_duration_since(Instant::now());
            let mut sent = send(connection.channel.clone(), left);
            let answered =
                self.pool.wait_for_attempt(&connection, deadline, may_leave, &mut sent).await;
            let failure = match answered {
                Some(Ok(answer)) => {
                    connection.remote.mark_up();
                    return Ok(answer);
                }
                Some(Err(status)) => classify(&status),
                // The call has left its node before the deadline (`readiness`).
                None if Instant::now() < deadline => {
                    let why = format!("{} is not ready", connection.remote.endpoint);
                    attempts.failed(&connection.remote, ClientError::Unreachable(why));
                    if kind == Kind::Once {
                        left_behind.push(LeftAttempt { remote: connection.remote, sent });
                    }
                    continue;
                }
                None => Failure::TimedOut,
            };
            // This cancels the request.
            drop(sent);
            if let Failure::Answered(refusal) = &failure
                && connection.shows_old_token(refusal, &self.pool.options)
            {
                connection.replace();
                continue;
            }
            if let Err(error) = self.prepare_retry(&mut attempts, kind, &connection, failure).await
            {
                break error;
            }
        };
        self.finish_failed_call(attempts, error, left_behind)
            .await
            .map_err(|error| error.naming(&self.keyspace))
    }

    /// Ends a call whose last attempt has failed with `error`. Unless that error proves the write's
    /// outcome, waits for the attempts in `left_behind`, whose replies may still prove it.
    async fn finish_failed_call<A>(
        &self,
        mut attempts: Attempts,
        mut error: ClientError,
        left_behind: Vec<LeftAttempt<A>>,
    ) -> Result<A, ClientError> {
        for LeftAttempt { remote, sent } in left_behind {
            if is_outcome(&error) {
                break;
            }
            let failure = match timeout_at(attempts.deadline, sent).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => classify(&status),
                Err(_) => Failure::TimedOut,
            };
            match decide(Kind::Once, &remote, failure, self.timeout) {
                Next::Resend(why) => attempts.unknown = Some(why),
                Next::Fail(outcome) if is_outcome(&outcome) => error = outcome,
                Next::OtherEndpoint(_) | Next::Wait(..) | Next::Fail(_) => {}
            }
        }
        Err(attempts.conclude(error))
    }

    /// Prepares the next attempt after a failed one.
    ///
    /// # Errors
    /// If there is no next attempt.
    async fn prepare_retry(
        &self,
        attempts: &mut Attempts,
        kind: Kind,
        connection: &Connection,
        failure: Failure,
    ) -> Result<(), ClientError> {
        self.record_failure(connection, &failure);
        match decide(kind, &connection.remote, failure, self.timeout) {
            Next::OtherEndpoint(error) => attempts.failed(&connection.remote, error),
            Next::Wait(error, hint) => {
                attempts.failed(&connection.remote, error);
                attempts.hint = attempts.hint.max(hint);
                attempts.back_off(&self.pool.options).await?;
            }
            Next::Resend(why) => {
                attempts.failed(&connection.remote, ClientError::OutcomeUnknown(why.clone()));
                attempts.unknown = Some(why);
            }
            Next::Fail(error) => return Err(error),
        }
        Ok(())
    }

    /// Connects to the next endpoint.
    async fn next_connection(
        &self,
        attempts: &mut Attempts,
        prefer: Prefer,
    ) -> Result<Connection, ClientError> {
        if attempts.count > 0 && Instant::now() >= attempts.deadline {
            return Err(attempts.give_up("there is no time left to try again"));
        }
        loop {
            let order = self.pool.order(prefer, &self.keyspace);
            let next = order.iter().find(|remote| !attempts.has_tried(remote));
            let Some(remote) = next else {
                if attempts.none_reached && !self.pool.options.wait_for_ready {
                    return Err(attempts.give_up("no endpoint could be reached"));
                }
                attempts.back_off(&self.pool.options).await?;
                attempts.next_round();
                continue;
            };
            let connecting = self.pool.connection(remote, self.lane);
            let connected = match timeout_at(attempts.deadline, connecting).await {
                Ok(connected) => connected,
                Err(_) => {
                    let error = format!("{}: no connection in time", remote.endpoint);
                    attempts.last = Some(ClientError::DeadlineExceeded(error));
                    return Err(attempts.give_up("the deadline passed and nothing was applied"));
                }
            };
            match connected {
                Ok(connection) => {
                    attempts.none_reached = false;
                    // A better endpoint may have become known while connecting.
                    let leader = self.pool.leader(prefer, &self.keyspace);
                    if leader.is_some_and(|leader| {
                        !Arc::ptr_eq(&leader, remote) && !attempts.has_tried(&leader)
                    }) {
                        continue;
                    }
                    return Ok(connection);
                }
                Err(ConnectFailure::Unreachable(why)) => {
                    self.pool.forget_leader(remote);
                    attempts.unreached(remote, ClientError::Unreachable(why));
                }
                Err(ConnectFailure::Refused(refusal)) => {
                    attempts.unreached(remote, ClientError::Refused(refusal));
                }
                Err(ConnectFailure::Wrong(error)) if remote.configured => return Err(error),
                // The members reported a wrong address. That is not the caller's mistake.
                Err(ConnectFailure::Wrong(error)) => attempts.unreached(remote, error),
            }
        }
    }

    /// Records what a failure says about the endpoint and the leader.
    fn record_failure(&self, connection: &Connection, failure: &Failure) {
        match failure {
            Failure::NotSent(_) | Failure::Broken(_) => {
                connection.discard();
                self.pool.forget_leader(&connection.remote);
            }
            Failure::TimedOut => {
                connection.remote.mark_down();
                self.pool.forget_leader(&connection.remote);
                self.pool.suspect(connection);
            }
            Failure::Answered(refusal) => {
                if refusal.code == Code::Unavailable {
                    self.pool.forget_leader(&connection.remote);
                }
                if matches!(
                    refusal.code,
                    Code::Unavailable | Code::Unknown | Code::DeadlineExceeded
                ) {
                    self.pool.suspect(connection);
                }
                if refusal.reason == "RESOURCE_EXHAUSTED"
                    && connection.link().streams.load(Relaxed) >= MANY_STREAMS
                {
                    connection.replace();
                }
                if refusal.reason == "SHUTDOWN" {
                    connection.remote.mark_down();
                }
                if let Some(hint) = &refusal.leader {
                    self.pool.learn_leader(hint);
                }
            }
        }
        self.pool.recheck(&connection.remote);
    }
}

/// Encodes a request, with the client's limit for responses.
pub(super) fn unary<Q: Unary>(request: &Q) -> UnaryCall {
    UnaryCall::new(request, MAX_ANSWER_BYTES)
}

/// Decodes the answer to a call. Another attempt would not help: the nodes have another API.
pub(super) fn read_answer<A: Message + Default>(
    kind: Kind,
    answer: Bytes,
) -> Result<A, ClientError> {
    A::decode(answer).map_err(|error| match kind {
        Kind::Read => ClientError::Broken(format!("the response cannot be read: {error}")),
        Kind::Write | Kind::Once => {
            ClientError::OutcomeUnknown(format!("the response cannot be read: {error}"))
        }
    })
}

impl Attempts {
    fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            timeout: deadline.saturating_duration_since(Instant::now()),
            tried: Vec::new(),
            rounds: 0,
            count: 0,
            last: None,
            unknown: None,
            none_reached: true,
            hint: None,
        }
    }

    fn has_tried(&self, remote: &Arc<Remote>) -> bool {
        self.tried.iter().any(|tried| Arc::ptr_eq(tried, remote))
    }

    fn failed(&mut self, remote: &Arc<Remote>, error: ClientError) {
        self.tried.push(Arc::clone(remote));
        self.last = Some(error);
    }

    /// Records a failure to connect.
    fn unreached(&mut self, remote: &Arc<Remote>, error: ClientError) {
        self.tried.push(Arc::clone(remote));
        self.last = Some(match (self.last.take(), error) {
            // Each endpoint may fail for its own reason: report every reason once.
            (Some(ClientError::Unreachable(before)), ClientError::Unreachable(why)) => {
                let is_known = before.contains(&why);
                ClientError::Unreachable(if is_known { before } else { format!("{before}; {why}") })
            }
            // An answer tells more than a refused connection.
            (Some(before @ ClientError::Refused(_)), _) => before,
            (_, error) => error,
        });
    }

    fn next_round(&mut self) {
        self.tried.clear();
        self.none_reached = true;
        self.hint = None;
    }

    /// The deadline of one attempt. A read saves half of the time for another endpoint, if there is
    /// one. A write in a session always does, because only its answer may have been lost.
    fn attempt_limit(&self, kind: Kind, endpoints: usize) -> Instant {
        let now = Instant::now();
        let left = self.deadline.saturating_duration_since(now);
        match kind {
            Kind::Write => self.deadline,
            Kind::Read if endpoints < 2 => self.deadline,
            Kind::Read if self.count > 1 => now + left / 2,
            Kind::Read | Kind::Once => now + (left / 2).max(LEAST_ATTEMPT.min(left)),
        }
    }

    /// The call's final error, considering attempts that may have been applied.
    fn conclude(&mut self, error: ClientError) -> ClientError {
        let Some(why) = self.unknown.take().filter(|_| !is_outcome(&error)) else { return error };
        let last = match error {
            ClientError::OutcomeUnknown(last) if last == why => String::new(),
            ClientError::OutcomeUnknown(last) => format!(", and then {last}"),
            error => format!(", and then: {error}"),
        };
        ClientError::OutcomeUnknown(format!("{why}{last} (tried {} times)", self.count))
    }

    /// Waits before the next round.
    ///
    /// # Errors
    /// If there is no time left.
    async fn back_off(&mut self, options: &super::Options) -> Result<(), ClientError> {
        let most =
            options.backoff.saturating_mul(1 << self.rounds.min(16)).min(options.max_backoff);
        self.rounds = self.rounds.saturating_add(1);
        // The jitter is 20 to 100 % of the upper limit. The lower bound prevents a busy loop.
        let random = most / 1000 * (200 + random::below(801) as u32);
        let wait = random.max(self.hint.take().unwrap_or_default().min(options.max_backoff));
        // An attempt cut off by the deadline would make the outcome unknown. The last answer tells
        // more.
        if Instant::now() + wait + 2 * LEAST_ATTEMPT.min(self.timeout / 10) >= self.deadline {
            return Err(self.give_up("there is no time left to try again"));
        }
        sleep(wait).await;
        Ok(())
    }

    /// The error of a call that ends without an answer: the last attempt's, with the number of
    /// attempts.
    fn give_up(&mut self, why: &str) -> ClientError {
        let attempts =
            if self.count > 1 { format!(" after {} attempts", self.count) } else { String::new() };
        match self.last.take() {
            Some(ClientError::Unreachable(last)) => ClientError::Unreachable(format!(
                "{why}{attempts}: {last}; check the endpoints and that the nodes run"
            )),
            Some(ClientError::DeadlineExceeded(last)) => {
                ClientError::DeadlineExceeded(format!("{why}{attempts}: {last}"))
            }
            Some(ClientError::Broken(last)) => {
                ClientError::Broken(format!("{why}{attempts}: {last}"))
            }
            Some(ClientError::Refused(mut refusal)) => {
                if self.count > 1 {
                    refusal.message = format!("{} (tried {} times)", refusal.message, self.count);
                }
                ClientError::Refused(refusal)
            }
            Some(other) => other,
            None => ClientError::DeadlineExceeded(why.to_owned()),
        }
    }
}

/// Whether an error is the outcome of a write, as stored in its session. It then stays the same
/// however often the write is sent.
///
/// A missing keyspace is not such an outcome: the node looks the name up before it proposes the
/// write.
fn is_outcome(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(_))
        && [
            "CONDITION_FAILED",
            "HELD",
            "NOT_HELD",
            "NOT_A_NUMBER",
            "OUT_OF_RANGE",
            "NO_ROOM",
            "ANSWER_TOO_LARGE",
            "HASH_TOO_LARGE",
            "WRONG_TYPE",
        ]
        .contains(&error.reason())
}

/// Decides what follows a failed attempt. See the table above.
fn decide(kind: Kind, remote: &Remote, failure: Failure, timeout: Duration) -> Next {
    let endpoint = &remote.endpoint;
    let sentence = match failure {
        Failure::NotSent(why) => {
            return Next::OtherEndpoint(ClientError::Unreachable(format!("{endpoint}: {why}")));
        }
        Failure::Answered(refusal) => return after_refusal(kind, refusal),
        Failure::TimedOut if kind == Kind::Read => {
            let sentence = format!("{endpoint} did not respond in time");
            return Next::OtherEndpoint(ClientError::DeadlineExceeded(sentence));
        }
        Failure::Broken(why) if kind == Kind::Read => {
            return Next::OtherEndpoint(ClientError::Broken(format!("{endpoint}: {why}")));
        }
        Failure::TimedOut => {
            format!(
                "{endpoint} did not respond within the deadline ({timeout:?} for the whole call)"
            )
        }
        Failure::Broken(why) => {
            format!("the connection to {endpoint} broke after the request was sent ({why})")
        }
    };
    match kind {
        Kind::Once => Next::Resend(sentence),
        Kind::Write | Kind::Read => Next::Fail(ClientError::OutcomeUnknown(sentence)),
    }
}

/// The part of `decide` for an error that a node returned.
fn after_refusal(kind: Kind, refusal: Refusal) -> Next {
    if kind != Kind::Read && refusal.applied == Applied::Unknown {
        return match kind {
            Kind::Once => Next::Resend(what_is_known(&refusal.message).to_owned()),
            _ => Next::Fail(ClientError::outcome_unknown(&refusal.message)),
        };
    }
    // A full keyspace has this code too, but waiting does not free memory.
    let busy = refusal.code == Code::ResourceExhausted
        && (refusal.reason == "RESOURCE_EXHAUSTED"
            || (kind == Kind::Once && refusal.reason == "TOO_MANY"));
    let may_retry = busy
        || match kind {
            Kind::Write => refusal.applied == Applied::No && refusal.code == Code::Unavailable,
            // The node only knew the deadline of this attempt. The call may have more time.
            Kind::Once => {
                refusal.applied == Applied::No
                    && matches!(refusal.code, Code::Unavailable | Code::DeadlineExceeded)
            }
            Kind::Read => {
                matches!(
                    refusal.code,
                    Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled
                )
            }
        };
    let hint = refusal.retry_after;
    let error = ClientError::Refused(Box::new(refusal));
    match (may_retry, busy) {
        (false, _) => Next::Fail(error),
        (true, true) => Next::Wait(error, hint),
        (true, false) => Next::OtherEndpoint(error),
    }
}
