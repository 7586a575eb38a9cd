//! The open connections of a port and their state, from which the submodules decide which
//! connections end when others need their resources.
//!
//! # Purpose
//! A client may connect and say nothing, or ask and never read the answers. Neither is an error:
//! a pool keeps idle connections, and a person reads a scan page by page. So there is no time
//! limit, until another client or the node needs what it holds:
//!
//! | module | what it decides |
//! |---|---|
//! | [`places`] | which connections stay on a port that is at its limit |
//! | [`files`], [`footprint`] | how open files and memory lower that limit |
//! | [`budget`] | which connections may borrow free memory |
//! | [`stalls`] | which are closed for a client that waits for memory |
//! | [`pressure`] | which are closed when the node nears its memory limit |
//! | [`grown`] | which end then, because their buffers cannot shrink |
//! | [`isolation`] | which end because the node has no quorum |
//!
//! # Terms
//! - A connection that *ends* finishes its requests in progress. One that is *cut off* closes at
//!   once.
//! - A *client wait* is the time in which the node waits for a client to read a reply or finish a
//!   request.
//! - An *activity number* is a logical time: a counter that rises whenever any client is active.
//! - A *link* is a connection from a node of another shard.

mod budget;
mod files;
mod footprint;
mod grown;
mod isolation;
mod log_rate;
mod places;
mod pressure;
mod receive_queues;
mod stalls;

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use larder_client::net::Stream;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    net::TcpStream,
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::receive_queues::ReceiveQueues;
use self::{
    budget::Budget,
    log_rate::LogRate,
    places::{Candidates, Standing},
    stalls::Looks,
};
pub use self::{
    budget::Loan,
    files::FileShare,
    footprint::Footprint,
    stalls::{ClientWait, HeldReply, HeldRequest, Shortage},
};
use super::EventLoop;
use crate::memory::{Level, SocketCharge};

/// A connection ends after this many wrong tokens.
const MAX_WRONG_TOKENS: usize = 10;
/// The time between two periodic checks of all connections (*looks*).
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Ports whose clients share the node's memory.
#[derive(Debug, Clone, Default)]
pub struct PortGroup(Arc<GroupState>);

#[derive(Debug, Default)]
struct GroupState {
    ports: Mutex<Vec<Weak<Connections>>>,
    /// The next activity number.
    activities: AtomicU64,
    looks: Mutex<Looks>,
    /// Limits the log lines about closed connections.
    closings: LogRate,
    /// The coarse clock of [`isolation`].
    intervals: AtomicU64,
    files: OnceLock<FileShare>,
    event_loop: OnceLock<EventLoop>,
    budget: Budget,
    /// The number of connections whose [`receive_queues`] were widened.
    widened: AtomicUsize,
    /// Sent at each measurement of the memory.
    level: watch::Sender<Level>,
    /// Notified at each measurement that finds no memory to lend.
    spent: Notify,
}

impl PortGroup {
    /// Serves the connections of all ports as guests of a loop. Only the first call counts.
    pub fn serve_on(&self, event_loop: EventLoop) {
        let _ = self.0.event_loop.set(event_loop);
    }

    /// `None` if the connections stay on the runtime of their port.
    pub fn event_loop(&self) -> Option<&EventLoop> {
        self.0.event_loop.get()
    }
}

/// The open connections of one port.
pub(crate) struct Connections {
    /// The configured limit on connections.
    limit: usize,
    /// `None` if the port is not for clients.
    footprint: Option<Footprint>,
    open: Mutex<Open>,
    group: Arc<GroupState>,
    /// The number of all [`Connection::waits`].
    waits: AtomicUsize,
    /// The number of open connections that were asked to end.
    ending: AtomicUsize,
    /// The number of open connections whose buffers have [`grown`].
    grown: AtomicUsize,
    /// The number of open connections that do without the port's TLS.
    declining_tls: AtomicUsize,
    /// Cancelled when the port closes.
    closing: CancellationToken,
}

/// The state of a port under its lock.
#[derive(Default)]
struct Open {
    /// The id of the next connection.
    next: u64,
    connections: HashMap<u64, Arc<Connection>>,
    clients: HashMap<IpAddr, Arc<Client>>,
    /// The connections beyond the port's limit. Some may have been admitted since, or have ended.
    surplus: Vec<Arc<Connection>>,
    /// The candidates to end for a new connection.
    next_to_end: Candidates,
    /// The candidates to cut off, among the connections that are slow to end.
    next_to_cut: Candidates,
}

/// All connections from one address.
#[derive(Default)]
struct Client {
    connections: AtomicUsize,
    /// The address's requests in flight: see [`AddressPlace`].
    places: AtomicUsize,
}

/// An open connection.
pub struct Connection {
    port: Arc<Connections>,
    id: u64,
    address: SocketAddr,
    client: Arc<Client>,
    uses_tls: AtomicBool,
    declines_tls: AtomicBool,
    /// Whether the client has the certificate of a node.
    is_of_node: AtomicBool,
    /// The names in the client's certificate.
    names: OnceLock<Vec<String>>,
    /// Cancelled when the connection must end, after its requests in progress.
    ending: CancellationToken,
    /// Whether it was asked to end, or is closed.
    is_ending: AtomicBool,
    /// See [`Self::mark_as_link`].
    is_link: AtomicBool,
    /// Whether the reason for its end was logged.
    is_logged: AtomicBool,
    /// See [`Self::defer_cut`].
    defers_cut: AtomicBool,
    /// Cancelled when it must end at once.
    cut: CancellationToken,
    /// Cancelled when it has reached its maximum age. Few connections need it.
    aged: OnceLock<CancellationToken>,
    /// Calls with a stream.
    streams: AtomicUsize,
    opened: Instant,
    place: Standing,
    wrong_tokens: AtomicUsize,
    /// Requests in progress.
    requests: AtomicUsize,
    /// The activity number at which the client last sent or read something.
    last_activity: AtomicU64,
    /// The activity number at which the socket last moved enough bytes to count as progress.
    last_progress: AtomicU64,
    /// The activity number at which each open [`ClientWait`] began.
    waits: Mutex<BTreeSet<u64>>,
    /// The bytes that its socket has moved.
    transferred: AtomicUsize,
    /// The number of its [`HeldRequest`]s.
    held_requests: AtomicUsize,
    /// The number of its [`HeldReply`]s.
    held_replies: AtomicUsize,
    /// How many of its client waits are for the rest of a request. The others are for a read.
    unfinished: AtomicUsize,
    /// The bytes of its loans.
    borrowed: AtomicUsize,
    /// Whether it has a loan that outlasts its requests.
    keeps_loan: AtomicBool,
    /// Whether its HTTP/2 buffers have grown.
    is_grown: AtomicBool,
    /// Whether it was asked to end to free those buffers.
    is_retired: AtomicBool,
    /// Whether its small receive queue was enlarged.
    is_widened: AtomicBool,
    needs: isolation::Needs,
    /// The memory that its send queue is charged with. Set while that queue is full.
    backlog: Mutex<Option<SocketCharge>>,
}

impl GroupState {
    /// Takes the next activity number.
    fn next(&self) -> u64 {
        self.activities.fetch_add(1, Relaxed)
    }

    fn ports(&self) -> Vec<Arc<Connections>> {
        self.ports.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// The connections of all ports for which `choose` is true, unless they are cut off already.
    fn connections(&self, choose: impl Fn(&Connection) -> bool) -> Vec<Arc<Connection>> {
        let mut chosen = Vec::new();
        for port in self.ports() {
            let open = port.lock();
            let all = open.connections.values();
            chosen.extend(all.filter(|one| choose(one) && !one.cut.is_cancelled()).cloned());
        }
        chosen
    }
}

impl Connections {
    pub(crate) fn new(limit: usize, footprint: Option<Footprint>, group: &PortGroup) -> Arc<Self> {
        let port = Arc::new(Self {
            limit,
            footprint,
            open: Mutex::default(),
            group: Arc::clone(&group.0),
            waits: AtomicUsize::new(0),
            ending: AtomicUsize::new(0),
            grown: AtomicUsize::new(0),
            declining_tls: AtomicUsize::new(0),
            closing: CancellationToken::new(),
        });
        let mut ports = group.0.ports.lock();
        ports.push(Arc::downgrade(&port));
        port
    }

    /// Ends all connections. They finish the requests in progress.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Adds a connection.
    pub(crate) fn open(self: &Arc<Self>, address: SocketAddr) -> Arc<Connection> {
        let (limit, is_crowded) = self.room();
        let mut open = self.lock();
        let id = open.next;
        open.next += 1;
        let client = Arc::clone(open.clients.entry(address.ip()).or_default());
        client.connections.fetch_add(1, Relaxed);
        let connection = Arc::new(Connection {
            port: Arc::clone(self),
            id,
            address,
            client,
            uses_tls: AtomicBool::new(false),
            declines_tls: AtomicBool::new(false),
            is_of_node: AtomicBool::new(false),
            names: OnceLock::new(),
            ending: self.closing.child_token(),
            is_ending: AtomicBool::new(false),
            is_link: AtomicBool::new(false),
            is_logged: AtomicBool::new(false),
            defers_cut: AtomicBool::new(false),
            cut: CancellationToken::new(),
            aged: OnceLock::new(),
            streams: AtomicUsize::new(0),
            opened: Instant::now(),
            place: Standing::default(),
            wrong_tokens: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            waits: Mutex::default(),
            last_activity: AtomicU64::new(self.group.next()),
            last_progress: AtomicU64::new(0),
            transferred: AtomicUsize::new(0),
            held_requests: AtomicUsize::new(0),
            held_replies: AtomicUsize::new(0),
            unfinished: AtomicUsize::new(0),
            borrowed: AtomicUsize::new(0),
            keeps_loan: AtomicBool::new(false),
            is_grown: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
            is_widened: AtomicBool::new(false),
            needs: isolation::Needs::default(),
            backlog: Mutex::default(),
        });
        self.place(&mut open, &connection, limit, is_crowded);
        open.connections.insert(id, Arc::clone(&connection));
        connection
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock()
    }
}

impl Connection {
    /// The only connection of a port, for tests.
    #[cfg(any(test, feature = "fuzz"))]
    pub fn alone() -> Arc<Self> {
        Self::alone_from([127, 0, 0, 1])
    }

    /// The only connection of a port, from this address, for tests.
    #[cfg(any(test, feature = "fuzz"))]
    pub fn alone_from(address: [u8; 4]) -> Arc<Self> {
        Self::alone_in(&PortGroup::default(), address)
    }

    /// The same on a port of this group.
    #[cfg(any(test, feature = "fuzz"))]
    pub(crate) fn alone_in(group: &PortGroup, address: [u8; 4]) -> Arc<Self> {
        Connections::new(1, None, group).open(SocketAddr::from((address, 1000)))
    }

    /// How many connections its port has.
    pub fn port_connections(&self) -> usize {
        self.port.lock().connections.len()
    }

    /// The client's end of the connection.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Whether nobody on the way can read what is sent: it uses TLS, or does not leave the machine.
    pub fn is_private(&self) -> bool {
        self.has_tls() || self.address.ip().to_canonical().is_loopback()
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.uses_tls.load(Relaxed)
    }

    /// Notes that the client of a port with TLS does without it.
    pub(crate) fn declines_tls(&self) {
        self.declines_tls.store(true, Relaxed);
        self.port.declining_tls.fetch_add(1, Relaxed);
    }

    /// Notes that the client uses TLS, and the names in its certificate.
    pub(crate) fn uses_tls(&self, names: Vec<String>, is_of_node: bool) {
        self.is_of_node.store(is_of_node, Relaxed);
        self.uses_tls.store(true, Relaxed);
        // Set only here, once for each connection.
        let _ = self.names.set(names);
    }

    /// The DNS names and URIs in the client's certificate, if it has shown one that this port
    /// trusts.
    pub fn names(&self) -> &[String] {
        self.names.get().map_or(&[], |names| names)
    }

    /// Whether the client has shown the certificate of a node.
    pub fn is_of_node(&self) -> bool {
        self.is_of_node.load(Relaxed)
    }

    /// Notes a wrong token. Ten of them end the connection.
    pub fn count_wrong_token(&self) {
        if self.wrong_tokens.fetch_add(1, Relaxed) + 1 >= MAX_WRONG_TOKENS {
            let why = "its client has sent ten wrong tokens";
            // Such a connection is ending already, with a long timeout that would allow more
            // guesses.
            if self.is_retired() || self.is_sent_away() {
                self.cut_off(why);
            }
            self.end(why);
        }
    }

    /// Asks the connection to end.
    pub(crate) fn end(&self, why: &str) {
        if !self.is_ending.swap(true, Relaxed) {
            self.log_closing(why);
            self.port.ending.fetch_add(1, Relaxed);
            self.ending.cancel();
        }
    }

    fn is_ending(&self) -> bool {
        self.is_ending.load(Relaxed)
    }

    /// Counts a request in flight for the client's address. `None` if all connections of that
    /// address together already have `limit`.
    pub fn take_place(self: &Arc<Self>, limit: usize) -> Option<AddressPlace> {
        let taken = self.client.places.fetch_add(1, Relaxed);
        let place = AddressPlace { connection: Arc::clone(self) };
        (taken < limit).then_some(place)
    }

    /// Counts a call that stays open. `None` if the connection already has `limit`.
    pub fn take_stream(self: &Arc<Self>, limit: usize) -> Option<StreamPlace> {
        let (taken, place) = (self.streams.fetch_add(1, Relaxed), StreamPlace(Arc::clone(self)));
        (taken < limit).then_some(place)
    }

    /// Notes that the client is a node of another shard. Its connection carries the calls of many
    /// clients, and may always have unread answers. So it is not cut off as long as it reads.
    pub fn mark_as_link(&self) {
        self.is_link.store(true, Relaxed);
        self.admit_link();
    }

    pub(crate) fn is_link(&self) -> bool {
        self.is_link.load(Relaxed)
    }

    /// Notes that the connection has reached its maximum age. False for a link, which has none.
    pub(crate) fn mark_as_aged(&self) -> bool {
        let ages = !self.is_link();
        if ages {
            self.aged.get_or_init(CancellationToken::new).cancel();
        }
        ages
    }

    /// Returns once the connection accepts no new requests because of its age.
    pub async fn aged(&self) {
        self.aged.get_or_init(CancellationToken::new).cancelled().await;
    }

    /// Closes the connection if the node runs out of memory, and never returns. For a connection
    /// whose replies wait: they may retain values that writes have replaced.
    pub async fn give_way(&self) -> std::convert::Infallible {
        if !self.is_link() {
            // While the node has memory to lend, a waiter needs no timer.
            self.port.group.spent.notified().await;
            crate::memory::exhaustion().await;
            // A client that only waits for the node stays until memory is critical.
            while self.waits.lock().is_empty()
                && !self.has_backlog()
                && crate::memory::has_room_for(0)
            {
                crate::memory::exhaustion().await;
            }
            self.cut_off("its replies are unread or wait for memory, and the node has none left");
        }
        std::future::pending().await
    }

    /// Closes the connection at once.
    pub fn cut_off(&self, why: &str) {
        self.log_closing(why);
        self.cut.cancel();
    }

    /// Logs why the node closes this connection. Only the first reason is logged.
    pub fn log_closing(&self, why: &str) {
        if self.is_logged.swap(true, Relaxed) {
            return;
        }
        if let Some(omitted) = self.port.group.closings.admit(Instant::now()) {
            tracing::info!(address = %self.address, omitted, "closing a connection: {why}");
        }
    }

    /// Counts a request in progress, until the result is dropped.
    pub fn request(self: &Arc<Self>) -> InProgress {
        self.record_activity();
        self.requests.fetch_add(1, Relaxed);
        self.record_use();
        InProgress(Arc::clone(self))
    }

    /// Returns when the connection must end.
    pub fn ended(&self) -> impl Future<Output = ()> {
        self.ending.cancelled()
    }

    /// Returns when the connection must close at once.
    pub async fn cut(&self) {
        self.cut.cancelled().await;
    }

    /// Whether the connection must close at once.
    pub fn is_cut(&self) -> bool {
        self.cut.is_cancelled()
    }

    /// While this is set, the port does not drop the connection's work, because that would lose a
    /// popped job. The protocol must then heed [`Self::cut`] itself. A port that closes waits
    /// beyond its drain time, until its own future is dropped.
    pub fn defer_cut(&self, defers: bool) {
        self.defers_cut.store(defers, Relaxed);
    }

    /// See [`Self::defer_cut`].
    pub(crate) fn defers_cut(&self) -> bool {
        self.defers_cut.load(Relaxed)
    }

    /// Returns once the port may drop the work of a connection that is cut off. Must be polled
    /// after that work, in its task.
    pub(crate) async fn may_drop(&self) {
        let poll = || if self.defers_cut() { Poll::Pending } else { Poll::Ready(()) };
        std::future::poll_fn(|_| poll()).await;
    }

    /// Whether the whole port closes.
    pub(crate) fn port_closes(&self) -> bool {
        self.port.closing.is_cancelled()
    }

    /// Returns once the whole port closes.
    pub(crate) async fn port_closed(&self) {
        self.port.closing.cancelled().await;
    }

    /// Removes the connection from its port, after its socket was closed.
    pub(crate) fn closed(&self) {
        let mut open = self.port.lock();
        open.connections.remove(&self.id);
        if self.is_ending.swap(true, Relaxed) {
            self.port.ending.fetch_sub(1, Relaxed);
        }
        self.forget_growth();
        self.port.declining_tls.fetch_sub(self.declines_tls.swap(false, Relaxed).into(), Relaxed);
        self.port.group.widened.fetch_sub(self.is_widened.swap(false, Relaxed).into(), Relaxed);
        *self.backlog.lock() = None;
        // Removes it from the candidates to cut off.
        self.cut.cancel();
        if self.client.connections.fetch_sub(1, Relaxed) == 1 {
            open.clients.remove(&self.address.ip());
        }
    }

    /// Records that the client has sent or read something.
    fn record_activity(&self) {
        self.last_activity.store(self.port.group.next(), Relaxed);
    }

    fn last_activity(&self) -> u64 {
        self.last_activity.load(Relaxed)
    }
}

/// A request in progress.
pub struct InProgress(Arc<Connection>);

impl InProgress {
    /// The same data, which counts as unread until it is written to the socket.
    pub(crate) fn unread(&self, data: Bytes) -> Bytes {
        Bytes::from_owner(Unread { data, _wait: self.0.wait() })
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0.record_use();
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

/// Counts a request in flight for the client's IP address, until it is dropped.
pub struct AddressPlace {
    connection: Arc<Connection>,
}

impl Drop for AddressPlace {
    fn drop(&mut self) {
        self.connection.client.places.fetch_sub(1, Relaxed);
    }
}

/// Counts one of a connection's calls that stay open, until it is dropped.
pub struct StreamPlace(Arc<Connection>);

impl Drop for StreamPlace {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

/// Data for the client, which counts as a client wait until it is dropped.
struct Unread {
    data: Bytes,
    _wait: ClientWait,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The socket of a connection.
pub fn socket(stream: &Stream) -> &TcpStream {
    match stream {
        Stream::Left(socket) => socket,
        Stream::Right(tls) => tls.get_ref().0,
    }
}

#[cfg(test)]
mod tests {
    use super::{places::FIRST_REQUEST_GRACE, stalls::*, *};

    fn port(limit: usize) -> Arc<Connections> {
        Connections::new(limit, None, &PortGroup::default())
    }

    fn from(last: u8) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, last], 1000))
    }

    fn ending<const N: usize>(connections: [&Connection; N]) -> [bool; N] {
        connections.map(|connection| connection.ending.is_cancelled())
    }

    fn cut<const N: usize>(connections: [&Connection; N]) -> [bool; N] {
        connections.map(|connection| connection.cut.is_cancelled())
    }

    #[test]
    fn the_least_active_connection_gives_way() {
        let port = port(8);
        let open = || port.open(from(1));
        let all: Vec<_> = (0..8).map(|_| open()).collect();
        let _busy = all[0].request();
        all[1..6].iter().for_each(|connection| drop(connection.request()));
        let third = open();
        assert_eq!(ending([&all[0], &all[1], &all[6]]), [false, true, false]);
        let fourth = open();
        assert_eq!(
            ending([&all[2], &all[6], &all[7]]),
            [false, true, false],
            "too many are silent"
        );
        assert_eq!(cut([&all[1], &all[6]]), [false, true], "too many are still ending");
        assert_eq!(ending([&third, &fourth]), [false, false]);
    }

    #[test]
    fn a_flood_ends_one_connection_for_each_new_one() {
        let port = port(640);
        let all: Vec<_> = (0..1000).map(|_| port.open(from(1))).collect();
        let ending: Vec<_> = all.iter().map(|connection| connection.is_ending()).collect();
        assert_eq!(ending, [vec![true; 360], vec![false; 640]].concat());
        let cut = all.iter().filter(|connection| connection.cut.is_cancelled()).count();
        assert_eq!(cut, 1000 - 640 - 640 / 8);
        all.iter().for_each(|connection| connection.closed());
        assert_eq!(port.ending.load(Relaxed), 0);
    }

    #[test]
    fn ports_share_the_files_beyond_their_reserves() {
        let group = PortGroup::default();
        group.share_files(FileShare { total: 100, reserved: 20 });
        let staying = [(); 2].map(|()| Connections::new(90, None, &group)).each_ref().map(|port| {
            let all: Vec<_> = (0..90).map(|_| port.open(from(1))).collect();
            all.iter().filter(|one| !one.is_ending()).count()
        });
        assert_eq!(staying, [80, 20]);
    }

    #[test]
    fn an_address_with_few_connections_loses_none() {
        let port = port(4);
        let honest = port.open(from(1));
        let greedy: Vec<_> = (0..3).map(|_| port.open(from(2))).collect();
        let _busy: Vec<_> = greedy.iter().map(|connection| connection.request()).collect();
        port.open(from(2));
        assert_eq!(ending([&honest, &greedy[0]]), [false, true], "even a busy one");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_connection_gives_way_before_a_used_one() {
        let port = port(4);
        let [unused, first, second, third] = [1; 4].map(|last| port.open(from(last)));
        [&first, &second, &third].into_iter().for_each(|one| drop(one.request()));
        tokio::time::advance(FIRST_REQUEST_GRACE).await;
        port.open(from(2));
        assert_eq!(ending([&unused, &first]), [true, false]);
    }

    /// Takes some looks, while one connection makes progress.
    async fn look(count: usize, shortage: Shortage, moving: &Connection) {
        for _ in 0..count {
            moving.record_transfer(PROGRESS_BYTES);
            moving.port.group.cut_stalled(shortage);
            tokio::time::advance(LOOK_INTERVAL).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_keeps_its_connection() {
        let port = port(9);
        let [idle, reader, still, trickler] = [1, 2, 3, 4].map(|last| port.open(from(last)));
        let _part = still.request().unread(Bytes::from_static(b"answer")).slice(3..);
        let _waits = [reader.wait(), trickler.wait()];
        look(1, Shortage::Replies, &reader).await;
        tokio::time::advance(1000 * LOOK_INTERVAL).await;
        look(STALL_LOOKS - 1, Shortage::Replies, &reader).await;
        assert_eq!(cut([&still, &trickler]), [false; 2], "the node itself has paused");
        trickler.record_transfer(1);
        look(STALL_LOOKS, Shortage::Replies, &reader).await;
        assert_eq!(cut([&idle, &reader, &still, &trickler]), [false, false, true, true]);
        look(WAIT_LOOKS, Shortage::Replies, &reader).await;
        assert_eq!(cut([&idle, &reader]), [false, true], "it reads only its other streams");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_close_only_stalled_holders_of_their_memory_on_any_port() {
        let group = PortGroup::default();
        let [one, other] = [(); 2].map(|()| Connections::new(9, None, &group));
        let [stalled, paused, running] = [1; 3].map(|last| one.open(from(last)));
        let waiting = other.open(from(2));
        let _waits = [stalled.wait(), paused.wait()];
        let _held = [stalled.hold_request(), running.hold_request()];
        look(2 * REQUEST_LOOKS, Shortage::Requests(Some(from(2).ip())), &waiting).await;
        assert_eq!(cut([&stalled]), [false], "it has another address");
        look(1, Shortage::Requests(None), &waiting).await;
        assert_eq!(cut([&stalled, &paused, &running]), [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn replies_close_the_holder_of_their_memory_first() {
        let port = port(9);
        let [earlier, holder, waiting] = [1, 2, 3].map(|last| port.open(from(last)));
        let (_waits, _held) = ([earlier.wait(), holder.wait()], holder.hold_reply());
        look(STALL_LOOKS + 1, Shortage::Replies, &waiting).await;
        assert_eq!(cut([&earlier, &holder]), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_waiters_rarely_wake_and_still_close_who_stalls() {
        const WAITERS: usize = 4000;
        let port = port(9);
        let [stalled, waiting] = [1, 2].map(|last| port.open(from(last)));
        let (_wait, begun, polls) = (stalled.wait(), Instant::now(), AtomicUsize::new(0));
        let waiters = (0..WAITERS).map(|_| {
            let (mut waiter, polls) = (Box::pin(waiting.make_room(Shortage::Replies)), &polls);
            std::future::poll_fn(move |cx| {
                polls.fetch_add(1, Relaxed);
                waiter.as_mut().poll(cx)
            })
        });
        let mut waiters = futures::stream::FuturesUnordered::from_iter(waiters);
        tokio::select! {
            () = stalled.cut() => {}
            _ = futures::StreamExt::next(&mut waiters) => {}
        }
        assert!(begun.elapsed() < LOOK_INTERVAL * 2 * STALL_LOOKS as u32, "{:?}", begun.elapsed());
        assert!(polls.load(Relaxed) < 6 * WAITERS, "{polls:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn unread_answers_are_limited() {
        let port = port(9);
        let (greedy, honest) = (port.open(from(1)), port.open(from(2)));
        let unread: Vec<_> = (0..MAX_WAITS).map(|_| greedy.wait()).collect();
        for _ in 0..=STALL_LOOKS {
            assert_eq!(cut([&greedy]), [false]);
            drop(honest.wait());
            tokio::time::advance(LOOK_INTERVAL).await;
        }
        assert_eq!(cut([&greedy, &honest]), [true, false]);
        drop(unread);
        assert_eq!(port.waits.load(Relaxed), 0);
    }

    #[test]
    fn wrong_tokens_close_a_connection_that_has_time_to_end() {
        let retired = port(9).open(from(1));
        retired.retire();
        (1..MAX_WRONG_TOKENS).for_each(|_| retired.count_wrong_token());
        assert_eq!((ending([&retired]), cut([&retired])), ([true], [false]));
        retired.count_wrong_token();
        assert_eq!(cut([&retired]), [true]);
    }

    #[test]
    fn an_address_gets_a_limited_number_of_places() {
        let port = port(9);
        let (first, second, other) = (port.open(from(1)), port.open(from(1)), port.open(from(2)));
        let taken = first.take_place(2).unwrap();
        let _taken = second.take_place(2).unwrap();
        assert!(first.take_place(2).is_none() && other.take_place(2).is_some());
        drop(taken);
        assert!(second.take_place(2).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_with_a_backlog_stays_as_long_as_it_reads() {
        let port = port(9);
        let [link, other] = [1, 2].map(|last| port.open(from(last)));
        link.mark_as_link();
        let _backlog = link.wait();
        look(2 * WAIT_LOOKS, Shortage::Replies, &link).await;
        assert_eq!(cut([&link]), [false]);
        look(STALL_LOOKS, Shortage::Replies, &other).await;
        assert_eq!(cut([&link]), [true]);
    }
}
