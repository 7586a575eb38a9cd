//! Limits on concurrent work, and the permits that enforce them.
//!
//! Every request counts. Bytes count only for large requests and replies, because the number of
//! requests already bounds the small ones. [`Admission`] has a counter for each limit on numbers,
//! and owns the budgets of memory.
//!
//! # The budget
//! Clients share the free memory of the [`pool`], as [`Loan`]s. So that none can starve another on
//! a full node, each use also has a guaranteed part:
//! - [`RequestBudget`]: what has arrived and has not run.
//! - [`Admission::keep`]: what a client keeps for as long as it likes, such as the queue of
//!   MULTI.
//! - [`ResponseBudget`]: answers that clients have not read, and what is read ahead meanwhile.
//! - A [`SoftLimit`] each for what the node can drop: messages, tracked keys, and invalidations.
//!
//! An address gets at most three quarters of what all clients share, so that none can keep others
//! out.
//!
//! A request beyond a limit on numbers is refused at once, because a queue would only delay all of
//! them. Large requests, open transactions and answers wait for their memory.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use super::{
    AddressPlace, Connection, Loan, PortGroup, RequestBudget, ResponseBudget, SoftLimit, WorkPool,
    audit,
    backlog::Backlog,
    layout::queue_bytes,
    overdraft::{Grant, Overdraft, OverdraftQueue},
    pool::{self, Rank},
    request_budget::{MEDIUM_BYTES, REQUEST_PATIENCE},
    transfer_time,
};
use crate::{
    context::{Ctx, Owner},
    error::{Error, Result},
    memory,
    observe::{Limit, Metrics, step},
};

/// Requests and replies below this size take no permit for their bytes.
pub(crate) const SMALL_BYTES: usize = 16 * 1024;
/// The most that a small request takes with its copies, if another shard runs it.
const RUNNING_BYTES: u64 = 4 * SMALL_BYTES as u64;
/// The bytes that a client keeps are rounded up to a multiple of this.
const UNIT: usize = 1024;
/// Requests with fewer operations do not wait for larger ones.
const FEW_OPERATIONS: usize = 64;
/// The most operations in progress, counting only requests with many operations. Applying them
/// takes some 20 ms, and other requests may have to wait that long.
pub const MAX_OPERATIONS: usize = 8 * 1024;
/// The most streams of events. Each polls every member twice a second.
pub const EVENT_STREAMS: usize = 16;
/// The most backups that a node makes at once. Each keeps a frozen view of the state, and room on
/// the disk.
pub const BACKUPS: usize = 1;
/// The default limit on watches of the smallest nodes.
const LEAST_WATCHES: usize = 2048;

/// Limits on concurrent work, over all connections.
///
/// Requests beyond a limit get RESOURCE_EXHAUSTED at once. A queue would only delay all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Unary requests of the services `Cache`, `Locks` and `Keyspaces` in flight.
    pub in_flight_requests: usize,
    /// Bytes of keys and values in flight, of requests with 16 KiB or more.
    pub in_flight_bytes: usize,
    /// Bytes of answers that clients have not read, of answers with 16 KiB or more. Further ones
    /// borrow free memory, or wait.
    pub answer_bytes: usize,
    /// Bytes that one request may allocate while it runs. One request at a time may need more than
    /// `answer_bytes`.
    pub work_bytes: usize,
    /// Bytes that clients keep as long as they are connected: queues of MULTI, watched keys, names,
    /// subscriptions, and the keys of waiting commands. Further ones borrow free memory.
    pub client_bytes: usize,
    /// Running scans. Each keeps a frozen view of the state.
    pub scans: usize,
    /// Bytes that all frozen views together may keep in memory besides the state.
    pub scan_view_bytes: u64,
    /// Open pipelines. Each has up to 8 MiB of operations and about 8 MiB of responses.
    pub pipelines: usize,
    /// Ranges of all watches. Each change is compared with every one of them.
    pub watches: usize,
    /// Connections. Beyond it, a new one replaces an idle one, or is refused.
    pub connections: usize,
    /// Concurrent streams of one connection. HTTP/2 makes the client wait. Fifteen sixteenths of
    /// them may be calls that stay open: streams of messages, and waits for a lock or a fill.
    pub streams_per_connection: u32,
    /// How long a connection accepts new calls.
    pub connection_age: Option<Duration>,
    /// How long the client of a pipeline may leave its responses unread once nothing more can be
    /// read ahead. It may be busy with earlier ones.
    pub unread: Duration,
    /// How long a shutdown waits for requests in flight and for clients to read their responses.
    pub drain: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self::of_memory(None)
    }
}

impl Limits {
    /// The default limits of a node that has this memory limit.
    pub fn of_memory(limit: Option<u64>) -> Self {
        const MIB: usize = 1 << 20;
        let queue = limit.map_or(256 * MIB, |_| queue_bytes(limit));
        Self {
            in_flight_requests: 4096,
            in_flight_bytes: queue,
            answer_bytes: queue,
            work_bytes: limit.map_or(1024 * MIB, |limit| limit as usize / 3),
            client_bytes: (queue / 2).max(16 * MIB),
            scans: 64,
            scan_view_bytes: (limit.unwrap_or(u64::MAX) / 16).min(1 << 30),
            pipelines: 1024,
            watches: LEAST_WATCHES,
            connections: 10_000,
            streams_per_connection: 512,
            connection_age: None,
            unread: Duration::from_secs(30),
            drain: Duration::from_secs(10),
        }
    }
}

/// Counts all work in progress.
#[derive(Debug)]
pub struct Admission {
    metrics: Arc<Metrics>,
    /// The requests in flight.
    requests: Counter,
    /// The bytes that clients keep: see [`Kept`].
    clients: Counter,
    transactions: OverdraftQueue,
    /// A permit for each operation of the large batches and transactions in progress.
    operations: Arc<Semaphore>,
    /// Lets the requests with the most keys run one at a time: see [`Self::turn_for_keys`].
    many_keys: Arc<tokio::sync::Mutex<()>>,
    scans: Counter,
    pipelines: Counter,
    events: Counter,
    backups: Counter,
    watches: Counter,
    /// For large requests.
    pub request_bytes: RequestBudget,
    /// The large requests that have a deadline, until they run.
    pub backlog: Backlog,
    /// For responses that clients have not read.
    pub responses: ResponseBudget,
    /// For unread responses of streams from other shards. With one budget for both kinds of
    /// responses, two nodes that relay each other's streams could deadlock.
    pub relayed: ResponseBudget,
    /// For messages that subscribers have not read.
    pub messages: Arc<SoftLimit>,
    /// For keys that clients cache.
    pub tracked_keys: Arc<SoftLimit>,
    /// For keys that clients must drop from their caches.
    pub invalidations: Arc<SoftLimit>,
    /// For requests that take long, or need much memory.
    pub work: Arc<WorkPool>,
    /// The ports whose clients share all this.
    pub ports: PortGroup,
}

/// What a client keeps memory for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keeper {
    /// The next command of an open transaction, which can wait.
    Transaction,
    Other,
}

/// Which of the limits has been reached.
enum Full {
    Node,
    /// The share of the client's address.
    Address,
}

/// The use of one limited resource, in total and by IP address.
#[derive(Debug)]
struct Counter {
    used: AtomicUsize,
    limit: usize,
    /// The use of each address. Only some permits count here: see `Admission::enter`.
    by_address: Mutex<HashMap<IpAddr, usize>>,
}

impl Counter {
    fn new(limit: usize) -> Self {
        Self { used: AtomicUsize::new(0), limit, by_address: Mutex::default() }
    }

    /// Takes `amount` from the node's limit. False if it does not fit.
    fn enter(&self, amount: usize) -> bool {
        let before = self.used.fetch_add(amount, Ordering::Relaxed);
        // `before` can exceed the limit while other callers are refused. The subtraction cannot
        // overflow.
        let fits = before < self.limit && amount <= self.limit - before;
        if !fits {
            self.used.fetch_sub(amount, Ordering::Relaxed);
        }
        fits
    }

    fn leave(&self, amount: usize) {
        self.used.fetch_sub(amount, Ordering::Relaxed);
    }

    /// The most for one address.
    fn share(&self) -> usize {
        self.limit - self.limit / 4
    }

    /// Takes `amount` from the share of an address. False if it does not fit. `own` is the amount
    /// that the caller already holds.
    fn enter_from(&self, address: IpAddr, amount: usize, own: usize) -> bool {
        let mut all = self.by_address.lock();
        let before = all.get(&address).copied().unwrap_or(0);
        // A caller may exceed the share if nobody else at its address holds any of it.
        let fits = before <= own || before + amount <= self.share();
        if fits {
            all.insert(address, before + amount);
        }
        fits
    }

    fn leave_from(&self, address: IpAddr, amount: usize) {
        let mut all = self.by_address.lock();
        if let Some(used) = all.get_mut(&address) {
            *used = used.saturating_sub(amount);
            if *used == 0 {
                all.remove(&address);
            }
        }
    }
}

impl Admission {
    /// Nothing is in progress.
    pub fn new(limits: &Limits, metrics: Arc<Metrics>) -> Arc<Self> {
        let responses = ResponseBudget::with_reserve(limits.answer_bytes);
        let ports = PortGroup::default();
        let half = limits.answer_bytes / 2;
        Arc::new(Self {
            request_bytes: RequestBudget::new(
                limits.in_flight_bytes,
                responses.clone(),
                metrics.clone(),
            ),
            backlog: Backlog::default(),
            metrics,
            requests: Counter::new(limits.in_flight_requests),
            clients: Counter::new(limits.client_bytes),
            transactions: OverdraftQueue::new(),
            many_keys: Arc::default(),
            operations: Arc::new(Semaphore::new(MAX_OPERATIONS)),
            scans: Counter::new(limits.scans),
            pipelines: Counter::new(limits.pipelines),
            events: Counter::new(EVENT_STREAMS),
            backups: Counter::new(BACKUPS),
            watches: Counter::new(limits.watches),
            work: WorkPool::new(responses.clone(), limits.work_bytes),
            responses,
            relayed: ResponseBudget::new(half),
            messages: Arc::new(SoftLimit::borrowing(half, &ports)),
            tracked_keys: Arc::new(SoftLimit::borrowing(half, &ports)),
            invalidations: Arc::new(SoftLimit::new(half / 4)),
            ports,
        })
    }

    /// Counts a request for the client's address, which gets at most three quarters of all requests
    /// in flight.
    pub fn place(&self, connection: &Arc<Connection>) -> Result<AddressPlace> {
        // An open watch counts as a request of its address, so a higher limit on watches raises
        // this one.
        let places = self.requests.limit + self.watches.limit.saturating_sub(LEAST_WATCHES);
        let share = places - places / 4;
        connection.take_place(share).ok_or_else(|| {
            self.metrics.refused_at(Limit::InFlightRequests);
            Error::ResourceExhausted(format!(
                "{share} requests from this client's address are in flight, which is the limit for \
                 one address; nothing was applied; send fewer at a time"
            ))
        })
    }

    /// Whether a request of this size needs memory from the budget. A large one always does, and a
    /// tiny one never. A small one does if memory is short, or could not hold one for each
    /// connection and call: a request is copied later, too late for the measurement of free memory.
    pub fn counts_request(&self, bytes: usize, connection: &Connection) -> bool {
        let crowd = || connection.port_connections() + self.requests.used.load(Ordering::Relaxed);
        RequestBudget::is_needed(bytes)
            || bytes >= RequestBudget::TINY_BYTES
                && (memory::is_short() || !memory::has_room_for(crowd() as u64 * RUNNING_BYTES))
    }

    /// The bytes that a gRPC reply of this size counts as; `None` if it needs no permit. A small
    /// reply counts as a large one if its client has many unread, and the node has little memory.
    pub fn counted_reply_bytes(bytes: usize, connection: &Connection) -> Option<usize> {
        let counts = bytes >= SMALL_BYTES
            || bytes * connection.unread_replies() >= SMALL_BYTES
                && !memory::has_room_for(connection.port_waits() as u64 * RUNNING_BYTES);
        counts.then_some(bytes.max(SMALL_BYTES))
    }

    /// Whether a request of this size may arrive in borrowed memory. `loan` is its loan so far.
    pub fn may_arrive_on_loan(&self, bytes: usize, loan: &Option<Loan>) -> bool {
        bytes <= MEDIUM_BYTES || self.lends_to_write(bytes, loan)
    }

    /// Whether a write that could wait instead may grow its loan to `bytes`. Twice `client_bytes`
    /// must remain to lend, for the copies of the write that runs. Otherwise these copies would
    /// make the node close the borrower.
    fn lends_to_write(&self, bytes: usize, loan: &Option<Loan>) -> bool {
        let more = bytes.saturating_sub(Loan::bytes_of(loan));
        more == 0 || self.ports.can_lend(self.clients.limit.saturating_mul(2).saturating_add(more))
    }

    /// Waits until a request that names `keys` keys may be planned. No budget counts the operations
    /// for its keys, so many keys need a permit of the pool. The largest requests also run one at a
    /// time, while they hold the returned guard.
    ///
    /// # Errors
    /// `ResourceExhausted` if the turn or the memory does not come.
    pub async fn turn_for_keys(
        &self,
        keys: usize,
        patience: Duration,
    ) -> Result<(Option<OwnedMutexGuard<()>>, pool::Permit)> {
        /// Requests with more keys run one at a time. The budget of requests already lets only a
        /// few smaller ones run at once.
        const KEYS_OF_TURN: usize = 128 * 1024;
        /// The budget of requests covers so many keys.
        const FEW_KEYS: usize = 14_000;
        /// The memory for one key: its operation, its request and its outcome.
        const KEY_BYTES: usize = 600;
        let bytes = keys * KEY_BYTES;
        if keys <= FEW_KEYS {
            return Ok(Default::default());
        }
        let (_step, mut turn) = (step("admission"), None);
        if keys > KEYS_OF_TURN {
            let locked = timeout(REQUEST_PATIENCE, Arc::clone(&self.many_keys).lock_owned()).await;
            turn = Some(locked.map_err(|_| self.request_bytes.refusal())?);
        }
        let permit = timeout(patience, pool::Permit::take(bytes)).await;
        permit.map(|permit| (turn, permit)).map_err(|_| Error::no_memory(bytes))
    }

    /// How many pipelines are open.
    pub fn open_pipelines(&self) -> usize {
        self.pipelines.used.load(Ordering::Relaxed)
    }

    /// A permit for one request.
    pub fn request(self: &Arc<Self>, connection: &Arc<Connection>) -> Result<RequestPermit> {
        let permit =
            self.permit(|a| &a.requests, 1, "requests in flight", Limit::InFlightRequests)?;
        Ok(RequestPermit { _place: self.place(connection)?, _permit: permit })
    }

    /// Waits until the operations of a large batch or transaction may run; `None` for a small one,
    /// which does not wait.
    ///
    /// # Errors
    /// `DeadlineExceeded` if the time runs out.
    pub async fn operations(
        &self,
        operations: usize,
        ctx: Ctx,
    ) -> Result<Option<OwnedSemaphorePermit>> {
        if operations < FEW_OPERATIONS {
            return Ok(None);
        }
        // A transaction with more of them runs alone.
        let operations = operations.min(MAX_OPERATIONS) as u32;
        let _step = step("admission");
        let turn = Arc::clone(&self.operations).acquire_many_owned(operations);
        match timeout(ctx.timeout, turn).await {
            Ok(permit) => Ok(permit.ok()),
            Err(_) => {
                let why = "too many large batches are in progress; send fewer at a time";
                Err(Error::DeadlineExceeded(why.into()))
            }
        }
    }

    /// Resizes the memory that a client keeps while it is connected to `bytes`. It borrows only the
    /// bytes that the guaranteed part lacks, because a loan may cost the client its connection.
    /// After an error, `kept` is unchanged.
    pub fn keep(
        self: &Arc<Self>,
        kept: &mut Kept,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> Result<()> {
        self.resize(kept, bytes, Keeper::Other, connection)
            .map_err(|full| self.refuse_to_keep(full))
    }

    /// Like [`Self::keep`] for an open transaction. Returns false if the transaction must
    /// [wait](Self::keep_transaction).
    pub fn try_keep_transaction(
        self: &Arc<Self>,
        kept: &mut Kept,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> bool {
        self.resize(kept, bytes, Keeper::Transaction, connection).is_ok()
    }

    /// Waits until a client with an open transaction may keep this many bytes. The caller must hold
    /// no memory of [`Self::request_bytes`].
    ///
    /// # Errors
    /// `ResourceExhausted` if the wait takes too long.
    pub async fn keep_transaction(
        self: &Arc<Self>,
        kept: &mut Kept,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> Result<()> {
        if !kept.overdraws() {
            let try_grow = || self.try_keep_transaction(kept, bytes, connection);
            match self.transactions.wait(connection, try_grow).await {
                Grant::Fits => return Ok(()),
                Grant::Overdraft(overdraft) => kept.overdraft = Some(overdraft),
                Grant::Refusal => return Err(self.refuse_to_keep(Full::Node)),
            }
        }
        // With the overdraft, the transaction waits only for free memory, which earlier writes and
        // snapshots release soon. All other transactions wait behind this one, so it gets only the
        // time of a write.
        let _step = step("admission");
        let deadline = Instant::now() + Ctx::DEFAULT_TIMEOUT + transfer_time(bytes);
        let mut fits = self.try_keep_transaction(kept, bytes, connection);
        while !fits && Instant::now() < deadline {
            kept.overdraft.iter_mut().for_each(|overdraft| overdraft.renew_wait(connection));
            sleep(memory::POLL).await;
            fits = self.try_keep_transaction(kept, bytes, connection);
        }
        if fits { Ok(()) } else { Err(self.refuse_to_keep(Full::Node)) }
    }

    fn refuse_to_keep(&self, full: Full) -> Error {
        let what = "bytes for transactions, watched keys, subscriptions and waiting commands";
        self.refuse(full, |a| &a.clients, what, Limit::ClientBytes)
    }

    /// Resizes `kept`: by its overdraft if it has one, otherwise by its permit and its loan.
    fn resize(
        self: &Arc<Self>,
        kept: &mut Kept,
        bytes: usize,
        keeper: Keeper,
        connection: &Arc<Connection>,
    ) -> Result<(), Full> {
        let bytes = if bytes < 2 * UNIT { 0 } else { bytes.div_ceil(UNIT).saturating_mul(UNIT) };
        let is_large = keeper == Keeper::Transaction && bytes > kept.bytes.max(MEDIUM_BYTES);
        match &mut kept.overdraft {
            _ if bytes == kept.bytes => return Ok(()),
            Some(_) if bytes < kept.bytes => {}
            // EXEC will copy the transaction.
            _ if is_large && pool::free(Rank::Write) < bytes as u64 => return Err(Full::Node),
            Some(overdraft) => overdraft.record_growth(kept.bytes, bytes, connection),
            None => self.resize_permit_or_loan(kept, bytes, keeper, connection)?,
        }
        audit::allow(bytes.saturating_sub(kept.bytes));
        if bytes < std::mem::replace(&mut kept.bytes, bytes) {
            self.transactions.wake();
        }
        connection.set_keeps_loan(kept.loan.is_some());
        Ok(())
    }

    /// Covers `bytes` with the permit. If the permit cannot grow that far, borrows the difference.
    fn resize_permit_or_loan(
        self: &Arc<Self>,
        Kept { permit, loan, .. }: &mut Kept,
        bytes: usize,
        keeper: Keeper,
        connection: &Arc<Connection>,
    ) -> Result<(), Full> {
        let held = permit.as_ref().map_or(0, |permit| permit.amount);
        if bytes <= held {
            match permit {
                Some(permit) if bytes > 0 => drop(permit.split(held - bytes)),
                _ => *permit = None,
            }
            *loan = None;
            return Ok(());
        }
        let ctx = Ctx { from: Some(connection.address()), ..Ctx::default() };
        let address = Owner::of(ctx).map(|owner| owner.address);
        let (limit, can_wait) = (self.clients.limit, keeper == Keeper::Transaction);
        // Large transactions leave a part of their address's share to small ones.
        let is_large = can_wait && bytes > MEDIUM_BYTES;
        let most = if is_large { self.clients.share() - limit / 8 } else { limit };
        let more = match self.clients.used.load(Ordering::Relaxed).saturating_add(bytes - held) {
            used if used > most => Err(Full::Node),
            _ => self.enter(|a| &a.clients, bytes - held, address, held),
        };
        let more = match more {
            Ok(more) => more,
            Err(full) if can_wait && !self.lends_to_write(bytes - held, loan) => return Err(full),
            Err(_) if connection.resize_loan(loan, bytes - held) => return Ok(()),
            Err(full) => return Err(full),
        };
        *loan = None;
        match permit {
            Some(permit) => permit.merge(more),
            None => *permit = Some(Box::new(more)),
        }
        Ok(())
    }

    /// A permit for one scan of this caller.
    pub fn scan(self: &Arc<Self>, ctx: Ctx) -> Result<Permit> {
        self.permit_from(ctx, |a| &a.scans, 1, "scans at once", Limit::Scans)
    }

    /// A permit for one pipeline of this caller.
    pub fn pipeline(self: &Arc<Self>, ctx: Ctx) -> Result<Permit> {
        self.permit_from(ctx, |a| &a.pipelines, 1, "pipelines at once", Limit::Pipelines)
    }

    /// A permit for one stream of events.
    pub fn events(self: &Arc<Self>) -> Result<Permit> {
        self.permit(|a| &a.events, 1, "streams of events at once", Limit::EventStreams)
    }

    /// A permit for a backup.
    pub fn backup(self: &Arc<Self>) -> Result<Permit> {
        self.permit(|a| &a.backups, 1, "backup at once", Limit::Backups)
    }

    /// A permit for a watch of this caller with this many ranges.
    pub fn watch(self: &Arc<Self>, ranges: usize, ctx: Ctx) -> Result<Permit> {
        let what = "watched ranges of keys and waiting clients";
        self.permit_from(ctx, |a| &a.watches, ranges, what, Limit::Watches)
    }

    /// A permit that also counts for the caller's address.
    fn permit_from(
        self: &Arc<Self>,
        ctx: Ctx,
        counter: fn(&Self) -> &Counter,
        amount: usize,
        what: &str,
        limit: Limit,
    ) -> Result<Permit> {
        let address = Owner::of(ctx).map(|owner| owner.address);
        self.enter(counter, amount, address, 0)
            .map_err(|full| self.refuse(full, counter, what, limit))
    }

    fn permit(
        self: &Arc<Self>,
        counter: fn(&Self) -> &Counter,
        amount: usize,
        what: &str,
        limit: Limit,
    ) -> Result<Permit> {
        self.enter(counter, amount, None, 0).map_err(|full| self.refuse(full, counter, what, limit))
    }

    /// Takes `amount` from a counter, and from the share of `address` if there is one. `own` is the
    /// amount that the caller already holds.
    fn enter(
        self: &Arc<Self>,
        counter: fn(&Self) -> &Counter,
        amount: usize,
        address: Option<IpAddr>,
        own: usize,
    ) -> Result<Permit, Full> {
        if !counter(self).enter(amount) {
            return Err(Full::Node);
        }
        let mut permit = Permit { admission: Arc::clone(self), counter, amount, address: None };
        if let Some(address) = address {
            if !counter(self).enter_from(address, amount, own) {
                return Err(Full::Address);
            }
            permit.address = Some(address);
        }
        Ok(permit)
    }

    /// Counts a refusal, and returns its error.
    fn refuse(
        &self,
        full: Full,
        counter: fn(&Self) -> &Counter,
        what: &str,
        limit: Limit,
    ) -> Error {
        self.metrics.refused_at(limit);
        let counter = counter(self);
        Error::ResourceExhausted(match full {
            Full::Node => format!(
                "this node is at its limit of {} {what}; nothing was applied; try again later, or \
                 on another node",
                counter.limit
            ),
            Full::Address => format!(
                "this client's address is at its share of {} {what}; nothing was applied; end \
                 some, or try another node",
                counter.share()
            ),
        })
    }
}

/// The memory that a client holds between requests: its queue of MULTI, watched keys and
/// subscriptions. Less than 2 KiB needs no permit.
#[derive(Default)]
pub struct Kept {
    /// Boxed, so that an idle connection does not keep its size.
    permit: Option<Box<Permit>>,
    loan: Option<Loan>,
    overdraft: Option<Box<Overdraft>>,
    /// What these cover together.
    bytes: usize,
}

impl Kept {
    /// Whether its transaction is the one that may exceed `client_bytes`.
    pub fn overdraws(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Notes that the client has sent its whole transaction.
    pub fn finish_transaction(&mut self) {
        self.overdraft.iter_mut().for_each(|overdraft| overdraft.finish());
    }

    /// Lets the next transaction overdraw. [`Admission::keep`] must follow.
    pub fn end_overdraft(&mut self) {
        if let Some(mut overdraft) = self.overdraft.take() {
            overdraft.finish();
            let held = self.permit.as_ref().map_or(0, |permit| permit.amount);
            self.bytes = held + Loan::bytes_of(&self.loan);
        }
    }
}

/// Permission for one request, until it is dropped.
pub struct RequestPermit {
    _permit: Permit,
    _place: AddressPlace,
}

/// Permission for some work, until it is dropped.
pub struct Permit {
    admission: Arc<Admission>,
    counter: fn(&Admission) -> &Counter,
    amount: usize,
    /// Set if it also counts for an address.
    address: Option<IpAddr>,
}

impl Permit {
    fn merge(&mut self, mut more: Self) {
        self.amount += std::mem::take(&mut more.amount);
    }

    fn split(&mut self, amount: usize) -> Self {
        self.amount -= amount;
        let (admission, counter, address) =
            (Arc::clone(&self.admission), self.counter, self.address);
        Self { admission, counter, amount, address }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let counter = (self.counter)(&self.admission);
        counter.leave(self.amount);
        if let Some(address) = self.address {
            counter.leave_from(address, self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(limits: Limits) -> (Arc<Admission>, Arc<Metrics>) {
        let metrics = Arc::new(Metrics::new("test", []));
        (Admission::new(&limits, metrics.clone()), metrics)
    }

    #[test]
    fn dropped_permits_count_no_more_and_refusals_never_do() {
        let (admission, metrics) = admission(Limits {
            in_flight_requests: 2,
            client_bytes: 100 * 1024,
            ..Limits::default()
        });
        let client = Connection::alone();
        let first = admission.request(&client).unwrap();
        let _second = admission.request(&client).unwrap();
        let refused = admission.request(&client).err().unwrap().to_string();
        assert!(refused.contains("limit of 2 requests"), "{refused}");
        drop(first);
        let _third = admission.request(&client).unwrap();

        let (mut first, mut second) = (Kept::default(), Kept::default());
        let resize = |permit: &mut _, bytes| admission.keep(permit, bytes, &client).is_ok();
        assert!(resize(&mut first, 100) && first.permit.is_none(), "a small one needs no permit");
        assert!(resize(&mut first, 90 * 1024) && !resize(&mut second, 20 * 1024));
        assert!(resize(&mut first, 40 * 1024) && resize(&mut second, 20 * 1024));
        assert!(!resize(&mut first, 60 * 1024), "an address gets three quarters");
        drop(second);
        assert!(resize(&mut first, 75 * 1024) && !resize(&mut first, usize::MAX));
        assert!(resize(&mut first, 0) && first.permit.is_none());
        assert_eq!(admission.clients.used.load(Ordering::Relaxed), 0);
        let refused: Vec<_> = metrics.refusals().filter(|(_, count)| *count > 0).collect();
        assert_eq!(refused, [(Limit::InFlightRequests, 1), (Limit::ClientBytes, 3)]);
    }

    #[test]
    fn an_address_cannot_take_all_scans_pipelines_or_watches() {
        let (admission, metrics) =
            admission(Limits { scans: 8, pipelines: 8, watches: 8, ..Limits::default() });
        let from = |last: u8| Ctx { from: Some(([10, 0, 0, last], 1).into()), ..Ctx::default() };
        type Take = fn(&Arc<Admission>, Ctx) -> Result<Permit>;
        let takes: [Take; 3] = [
            |admission, ctx| admission.scan(ctx),
            |admission, ctx| admission.pipeline(ctx),
            |admission, ctx| admission.watch(1, ctx),
        ];
        for take in takes {
            let mut greedy: Vec<_> = (0..6).map(|_| take(&admission, from(1)).unwrap()).collect();
            assert!(take(&admission, from(1)).err().unwrap().to_string().contains("share of"));
            let _other = take(&admission, from(2)).unwrap();
            greedy.pop();
            greedy.push(take(&admission, from(1)).unwrap());
        }
        assert_eq!(metrics.refusals().map(|(_, count)| count).sum::<u64>(), 3);
        assert!(admission.scans.by_address.lock().is_empty(), "all have ended");
    }
}
