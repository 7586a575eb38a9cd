//! Exactly-once writes: a session and the numbers of its writes.
//!
//! The first write opens the session. Each write takes the next number and reports the lowest
//! unacknowledged number. The cluster forgets all outcomes below it. An answered, rejected or
//! abandoned write counts as acknowledged. So the next write fences off an abandoned one:
//! either it was applied by then, or it never will be.
//!
//! Each shard gets a session of its own, because a write that waits for one shard fills the window
//! of its session. Any session is valid on all shards, so a wrong guess of the shard does no harm.
//!
//! # Invariants
//! 1. A number belongs to one write. All attempts of that write carry it.
//! 2. The lowest unacknowledged and the highest used number are less than [`WINDOW`] apart: the
//!    cluster keeps that many outcomes.
//! 3. A write moves to a new session only if no attempt may have been applied. `retry` ensures
//!    this: it returns SESSION_EXPIRED only in that case, and an unknown outcome otherwise.
//!
//! Not here: what to retry (`retry`).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, Notify, OnceCell},
    time::{Instant, timeout, timeout_at},
};

use super::{
    Client, ClientError,
    keyed::Keyed,
    near::Written,
    pool::{Prefer, list_shards},
    remote::lock,
    retry::Kind,
    types::millis,
};
use crate::{
    proto::{Unary, v1 as pb},
    terms::MAX_SESSION_OUTCOMES,
};

/// How many numbers may be in use at once.
const WINDOW: u64 = MAX_SESSION_OUTCOMES as u64;

/// The longest time that the first writes wait for the list of the shards.
const FIRST_LISTING_WAIT: Duration = Duration::from_millis(100);

/// The sessions of a client, by shard.
#[derive(Debug, Default)]
pub(super) struct ShardSessions {
    /// Set once the first write has waited for the list of the shards.
    listed: OnceCell<()>,
    sessions: Mutex<BTreeMap<u32, Arc<Session>>>,
}

impl ShardSessions {
    /// The session for a write of this key.
    async fn of(&self, client: &Client, key: &[u8], deadline: Instant) -> Arc<Session> {
        let plain = || Client { session: None, ..client.clone() };
        let list = || async {
            let client = plain();
            let listing = tokio::spawn(async move {
                let connect = |_, _| async { Ok(()) }.boxed();
                if client.attempt(deadline, Kind::Read, Prefer::Leader, &connect).await.is_ok() {
                    list_shards(Arc::downgrade(&client.pool)).await;
                }
            });
            let left = deadline.saturating_duration_since(Instant::now());
            let _ = timeout(FIRST_LISTING_WAIT.min(left / 4), listing).await;
        };
        self.listed.get_or_init(list).await;
        let shard = client.pool.shard_of(&client.keyspace, key);
        let open = || Arc::new(Session::new(plain(), client.pool.options.session_idle));
        Arc::clone(lock(&self.sessions).entry(shard).or_insert_with(open))
    }
}

/// A session, which opens on demand.
#[derive(Debug)]
struct Session {
    /// A client without a session, which opens and closes this one.
    client: Client,
    idle: Duration,
    opened: AsyncMutex<Option<Arc<Opened>>>,
}

/// An open session.
struct Opened {
    /// A secret, because each client that knows it can use the session.
    id: u64,
    numbers: Mutex<Numbers>,
    /// Signals that a number was acknowledged.
    acknowledged: Notify,
}

impl fmt::Debug for Opened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opened").field("numbers", &self.numbers).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Numbers {
    next: u64,
    unacknowledged: BTreeSet<u64>,
}

/// The number of one write. Dropping it marks the answer as acknowledged.
#[derive(Debug)]
pub(super) struct SequenceNumber {
    opened: Arc<Opened>,
    sequence: u64,
    first_unacknowledged: u64,
}

impl Drop for SequenceNumber {
    fn drop(&mut self) {
        lock(&self.opened.numbers).unacknowledged.remove(&self.sequence);
        self.opened.acknowledged.notify_waiters();
    }
}

impl SequenceNumber {
    fn wire(&self) -> pb::Session {
        pb::Session {
            session: self.opened.id,
            sequence: self.sequence,
            first_unacknowledged: self.first_unacknowledged,
        }
    }
}

impl Opened {
    /// Takes the next number, if the window has room.
    fn take(self: &Arc<Self>) -> Option<SequenceNumber> {
        let mut numbers = lock(&self.numbers);
        let sequence = numbers.next;
        let first_unacknowledged = numbers.unacknowledged.first().copied().unwrap_or(sequence);
        if sequence - first_unacknowledged >= WINDOW {
            return None;
        }
        numbers.next += 1;
        numbers.unacknowledged.insert(sequence);
        drop(numbers);
        Some(SequenceNumber { opened: Arc::clone(self), sequence, first_unacknowledged })
    }
}

impl Session {
    fn new(client: Client, idle: Duration) -> Self {
        Self { client, idle, opened: AsyncMutex::new(None) }
    }

    /// Takes a number for a write. Opens a session if there is none.
    async fn next_number(&self, deadline: Instant) -> Result<SequenceNumber, ClientError> {
        let late = |what: &str| {
            ClientError::DeadlineExceeded(format!(
                "the deadline passed before {what}; nothing was applied"
            ))
        };
        if Instant::now() >= deadline {
            return Err(late("the write was sent"));
        }
        let opened = match timeout_at(deadline, self.opened(deadline)).await {
            Ok(opened) => opened?,
            Err(_) => return Err(late("a session was opened")),
        };
        loop {
            let acknowledged = opened.acknowledged.notified();
            tokio::pin!(acknowledged);
            // Register before checking, or an acknowledgement in between would not wake this task.
            acknowledged.as_mut().enable();
            if let Some(number) = opened.take() {
                return Ok(number);
            }
            timeout_at(deadline, acknowledged)
                .await
                .map_err(|_| late(&format!("one of {WINDOW} earlier writes was answered")))?;
        }
    }

    async fn opened(&self, deadline: Instant) -> Result<Arc<Opened>, ClientError> {
        let mut current = self.opened.lock().await;
        if let Some(opened) = &*current {
            return Ok(Arc::clone(opened));
        }
        let request =
            pb::OpenSessionRequest { idle_ms: millis("the idle time of a session", self.idle)? };
        // If the answer is lost, the new session ages out.
        let answer = self.client.call_by(deadline, Kind::Read, Prefer::Leader, &request).await?;
        let numbers = Numbers { next: 1, unacknowledged: BTreeSet::new() };
        let opened = Arc::new(Opened {
            id: answer.session,
            numbers: Mutex::new(numbers),
            acknowledged: Notify::new(),
        });
        *current = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Drops the expired session of this number, unless it is already replaced. The next write
    /// opens a new one.
    async fn forget(&self, number: &SequenceNumber) {
        let mut current = self.opened.lock().await;
        current.take_if(|opened| opened.id == number.opened.id);
    }

    async fn close(&self) -> Result<(), ClientError> {
        let Some(opened) = self.opened.lock().await.take() else { return Ok(()) };
        close(&self.client, opened.id).await
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let Some(opened) = self.opened.get_mut().take() else { return };
        // Best effort: otherwise the session ages out.
        if let Ok(runtime) = Handle::try_current() {
            let client = self.client.clone();
            runtime.spawn(async move { close(&client, opened.id).await });
        }
    }
}

async fn close(client: &Client, session: u64) -> Result<(), ClientError> {
    let request = pb::CloseSessionRequest { session };
    match client.call(Kind::Read, Prefer::Leader, request).await {
        Err(error) if !error.is_session_expired() => Err(error),
        _ => Ok(()),
    }
}

/// A write request that can carry a session.
pub(super) trait Write: Keyed {
    /// Adds the session.
    fn put(&mut self, session: pb::Session);
}

macro_rules! writes {
    ($($request:ident),*) => {
        $(impl Write for pb::$request {
            fn put(&mut self, session: pb::Session) {
                self.session = Some(session);
            }
        })*
    };
}

writes!(
    SetRequest,
    DeleteRequest,
    IncrementRequest,
    TouchRequest,
    EditRequest,
    TakeRequest,
    MoveRequest,
    BatchRequest,
    TxnRequest,
    LockRequest,
    UnlockRequest
);

/// A read has no number.
impl Write for pb::GetRequest {
    fn put(&mut self, _: pb::Session) {}
}

impl Write for pb::LookRequest {
    fn put(&mut self, _: pb::Session) {}
}

impl Client {
    /// Returns a client whose writes are applied exactly once.
    ///
    /// If an answer is lost, the client sends the write again, also to another node or a new
    /// leader, until the outcome is known or the deadline passes. Keyspace and timeout stay the
    /// same.
    ///
    /// The first write to a shard opens a session. Clones share it, and dropping the last clone
    /// closes it. Up to 256 writes may be in flight for each shard.
    ///
    /// If the session has aged out ([`Options::session_idle`](super::Options::session_idle)), a
    /// write uses a new one only if no attempt may have been applied. Otherwise it ends with
    /// [`ClientError::OutcomeUnknown`]. A rejection such as NO_ROOM is an outcome; calling again is
    /// a new write.
    #[must_use]
    pub fn exactly_once(&self) -> Self {
        Self { session: Some(Arc::default()), ..self.clone() }
    }

    /// Closes the session of [`Client::exactly_once`] now. Call it after all writes have ended; the
    /// next write opens a new session.
    ///
    /// # Errors
    /// If no node accepts the request in time. The session then ages out.
    pub async fn close_session(&self) -> Result<(), ClientError> {
        let Some(all) = &self.session else { return Ok(()) };
        let sessions: Vec<_> = lock(&all.sessions).values().cloned().collect();
        join_all(sessions.iter().map(|session| session.close())).await.into_iter().collect()
    }

    /// Sends a write, in the session if this client has one.
    pub(super) async fn write<Q: Unary + Write>(
        &self,
        mut request: Q,
    ) -> Result<Q::Answer, ClientError> {
        let (deadline, prefer) = (Instant::now() + self.timeout, request.leader());
        let keys = request.keys();
        let key = keys.first().cloned().unwrap_or_default();
        let _own_write = self.own_write(Written::Keys(keys));
        let Some(sessions) = &self.session else {
            return self.call_by(deadline, Kind::Write, prefer, &request).await;
        };
        let session = sessions.of(self, &key, deadline).await;
        loop {
            let number = session.next_number(deadline).await?;
            request.put(number.wire());
            match self.call_by(deadline, Kind::Once, prefer, &request).await {
                Err(error) if error.is_session_expired() => session.forget(&number).await,
                answer => return answer,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened() -> Arc<Opened> {
        let numbers = Numbers { next: 1, unacknowledged: BTreeSet::new() };
        Arc::new(Opened { id: 7, numbers: Mutex::new(numbers), acknowledged: Notify::new() })
    }

    fn numbers(number: &SequenceNumber) -> (u64, u64) {
        (number.sequence, number.first_unacknowledged)
    }

    #[test]
    fn a_write_reports_the_lowest_unseen_number() {
        let opened = opened();
        let one = opened.take().unwrap();
        let two = opened.take().unwrap();
        assert_eq!((numbers(&one), numbers(&two)), ((1, 1), (2, 1)));
        drop(two);
        let three = opened.take().unwrap();
        assert_eq!(numbers(&three), (3, 1), "2 was acknowledged, 1 was not");
        drop(one);
        assert_eq!(numbers(&opened.take().unwrap()), (4, 3));
        drop(three);
        assert_eq!(numbers(&opened.take().unwrap()), (5, 5));
    }

    #[test]
    fn the_window_limits_the_numbers_in_use() {
        let opened = opened();
        let first = opened.take().unwrap();
        let rest: Vec<_> = (1..WINDOW).map(|_| opened.take().unwrap()).collect();
        assert!(opened.take().is_none());
        drop(rest);
        assert!(opened.take().is_none(), "their outcomes are kept until the first is acknowledged");
        drop(first);
        assert_eq!(numbers(&opened.take().unwrap()), (WINDOW + 1, WINDOW + 1));
    }

    #[test]
    fn the_id_is_not_in_debug_output() {
        let opened = Opened { id: 4711, ..Arc::into_inner(opened()).unwrap() };
        assert!(!format!("{opened:?}").contains("4711"));
    }
}
