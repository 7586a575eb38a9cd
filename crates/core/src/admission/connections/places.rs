//! Decides which connections stay on a port that is at its limit of connections, or whose memory
//! allows no more. A connection *has a place* if it counts towards that limit and is fully served.
//!
//! A new connection replaces an idle one, or one of an IP address that has more connections.
//! Otherwise it is *surplus*: its requests on data are refused, but admins and probes get through.
//!
//! A gRPC connection is idle without a call. A Redis connection is idle after a minute without a
//! command, unless it has a subscription, tracking, WATCH or MULTI.
//!
//! # Invariants
//! - An address that holds fewer connections than another one loses none to a newcomer.
//! - A client that is in use loses its connection to no newcomer of its own address.
//! - A connection is refused or has a first request, never both. One atomic step decides that.
//! - Surplus and closing connections exceed the limit by an eighth at most.

use std::{
    cmp::Reverse,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

use super::{Connection, Connections, LOOK_INTERVAL, Open, isolation::INTERVAL};
use crate::memory::Level;

/// How long a new connection may be silent before it counts as an idle one.
pub(super) const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(5);
/// The most surplus connections of a port.
const MAX_SURPLUS: usize = 64;
const AT_LIMIT: &str = "the port is at its limit of connections, and this one is the least active";
const SILENT: &str = "the port is at its limit of connections, and this one has sent no request";

/// What decides whether a connection keeps its place.
#[derive(Default)]
pub(super) struct Standing {
    /// Unset while the client is silent.
    beginning: OnceLock<Beginning>,
    /// The interval of the coarse clock in which its last request began or ended.
    last_used: AtomicU64,
    /// Whether the client waits for messages, or has begun a transaction.
    is_listening: AtomicBool,
    is_surplus: AtomicBool,
}

/// Which comes first: a connection's first request, or its loss of its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Beginning {
    Request,
    Refusal,
}

/// What a client loses with its connection, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Nothing,
    /// It may be about to send its next request.
    NextRequest,
    /// It waits for a reply or for messages.
    Replies,
}

/// A cache of the connections that give way next. Ranking all connections takes long, so each
/// ranking chooses several.
#[derive(Default)]
pub(super) struct Candidates {
    /// The candidates, the next one last. Each has its activity number at the time of the choice,
    /// and is skipped if it has been active since.
    connections: Vec<(u64, Arc<Connection>)>,
    /// When they were chosen.
    at: Option<Instant>,
}

impl Candidates {
    /// The next connection that gives way. Those of the address with the most connections come
    /// first, then those with the least `Loss`, then the least active. If no cached candidate
    /// passes `may_go` any more, ranks `all` and caches the first `count`.
    fn next<'a>(
        &mut self,
        count: usize,
        may_go: impl Fn(&Connection) -> bool,
        all: impl FnOnce() -> Vec<&'a Arc<Connection>>,
    ) -> Option<Arc<Connection>> {
        if self.at.is_some_and(|at| at.elapsed() >= LOOK_INTERVAL) {
            self.connections.clear();
        }
        while let Some((activity, connection)) = self.connections.last() {
            if connection.last_activity() == *activity && may_go(connection) {
                return Some(Arc::clone(connection));
            }
            self.connections.pop();
        }
        // The sort keys change concurrently, so each is read only once.
        let with_key = |one: &'a Arc<Connection>| {
            ((Reverse(one.address_connections()), one.loss(), one.last_activity()), one)
        };
        let mut all: Vec<_> = all().into_iter().map(with_key).collect();
        if all.len() > count {
            all.select_nth_unstable_by_key(count, |(key, _)| *key);
            all.truncate(count);
        }
        all.sort_unstable_by_key(|(key, _)| Reverse(*key));
        let chosen = all.into_iter().map(|((.., activity), one)| (activity, Arc::clone(one)));
        self.connections.extend(chosen);
        self.at = Some(Instant::now());
        self.connections.last().map(|(_, connection)| Arc::clone(connection))
    }
}

impl Open {
    /// Asks the first candidate to end if it passes `may_go`, and returns whether it did.
    fn end_one(&mut self, limit: usize, may_go: impl Fn(&Connection) -> bool) -> bool {
        let all = || {
            let open = self.connections.values().filter(|one| one.has_place());
            let (new, others): (Vec<_>, Vec<_>) = open.partition(|one| one.is_new());
            // New, silent connections go first only if they exceed a quarter of the limit, or if
            // there are no others. Otherwise a new client would lose its place before its first
            // request.
            let may_stay = new.len() <= limit / 4 && !others.is_empty();
            if may_stay { others } else { new }
        };
        let next = self.next_to_end.next(1 + limit / 64, Connection::has_place, all);
        next.is_some_and(|one| one.lose_place_if(&may_go))
    }

    /// The connections that may end at this level of memory pressure, in the order in which they
    /// do. Connections that are in use come last.
    fn expendable(&self, level: Level) -> Vec<Arc<Connection>> {
        let may_go = |one: &&Arc<Connection>| one.has_place() && one.is_expendable(level);
        let mut all: Vec<_> = self.connections.values().filter(may_go).cloned().collect();
        all.sort_by_cached_key(|one| {
            (
                one.loss() != Loss::Nothing,
                Reverse(one.address_connections()),
                one.loss(),
                one.last_activity(),
            )
        });
        all
    }

    /// Adds a surplus connection. Beyond `most`, another one is asked to end.
    fn add_surplus(&mut self, connection: &Arc<Connection>, most: usize) {
        if self.surplus.len() >= most {
            let rank = |one: &&Arc<Connection>| {
                (
                    Reverse(one.address_connections()),
                    one.loss() == Loss::Replies,
                    one.last_activity(),
                )
            };
            if let Some(one) = self.surplus.iter().min_by_key(rank) {
                one.lose_place_if(|_| true);
            }
        }
        connection.place.is_surplus.store(true, Relaxed);
        self.surplus.push(Arc::clone(connection));
    }
}

impl Connections {
    /// The present limit on connections, and whether memory allows no further connection. The port
    /// must not be locked.
    pub(super) fn room(&self) -> (usize, bool) {
        (self.present_limit(), self.is_crowded(1))
    }

    /// Gives a new connection a place, or makes it surplus. If the open connections exceed the
    /// limit by an eighth, cuts off one that was asked to end and is still open.
    pub(super) fn place(
        &self,
        open: &mut Open,
        new: &Arc<Connection>,
        limit: usize,
        is_crowded: bool,
    ) {
        let count = open.connections.len();
        let lacks_files = count >= limit + limit / 8;
        let placed = self.placed(open);
        // Without memory for more, the present number of connections is the limit.
        let limit = if is_crowded { placed.min(limit) } else { limit };
        if placed >= limit && !self.replace(open, limit, new.address.ip()) {
            open.add_surplus(new, (limit / 16).clamp(1, MAX_SURPLUS));
        }
        if count >= limit + limit / 8 {
            // A connection that ends for lack of a quorum is spared, unless files run out.
            let may_go = |one: &Connection| {
                one.is_ending() && !one.cut.is_cancelled() && (lacks_files || !one.is_sent_away())
            };
            let all = || open.connections.values().filter(|one| may_go(one)).collect();
            if let Some(one) = open.next_to_cut.next(1 + self.limit / 64, may_go, all) {
                one.cut_off("the port is at its limit of connections, and this one does not end");
            }
        }
    }

    /// Tries to free a place for a connection from `address`, whose count already includes that
    /// connection. On a port that is not for clients, any connection may be replaced.
    fn replace(&self, open: &mut Open, limit: usize, address: IpAddr) -> bool {
        let own = open.clients.get(&address).map_or(0, |client| client.connections.load(Relaxed));
        open.end_one(limit, |one| {
            self.footprint.is_none()
                || one.loss() == Loss::Nothing
                || one.address_connections() > own
        })
    }

    /// The number of connections that have a place.
    pub(super) fn placed(&self, open: &mut Open) -> usize {
        open.surplus.retain(|one| one.is_surplus() && !one.is_ending());
        open.connections.len().saturating_sub(self.ending.load(Relaxed) + open.surplus.len())
    }

    /// Ends connections while memory is short: grown ones, and up to 1/16 of the limit while the
    /// port has more connections than memory allows.
    pub(super) fn shed(&self, level: Level) {
        self.shed_grown(level);
        if self.is_crowded(0) {
            let all = self.lock().expendable(level);
            let needed = all.iter().take(self.limit / 16).take_while(|_| self.is_crowded(0));
            needed.for_each(|one| _ = one.lose_place_if(|one| one.is_expendable(level)));
        }
    }
}

impl Connection {
    /// Whether its requests on data are served. A surplus connection gets a place if there is one
    /// by now.
    pub fn is_admitted(&self) -> bool {
        if !self.is_surplus() {
            return true;
        }
        let (port, (limit, is_crowded)) = (&self.port, self.port.room());
        let mut open = port.lock();
        let placed = port.placed(&mut open);
        let has_place = !self.is_ending()
            && (placed < limit && !is_crowded
                || port.replace(&mut open, placed.min(limit), self.address.ip()));
        self.place.is_surplus.store(!has_place, Relaxed);
        has_place
    }

    /// Ends a connection that was not admitted, after its requests in progress.
    pub fn refuse(&self) {
        self.end("it is new, and the port is at its limit of connections that are in use");
    }

    /// Asks the connection to end if it passes `may_go`, and returns whether it was asked. A
    /// connection that has sent no request is also marked as refused.
    fn lose_place_if(&self, may_go: impl Fn(&Self) -> bool) -> bool {
        if may_go(self) && self.place.beginning.set(Beginning::Refusal).is_ok() {
            self.end(SILENT);
        } else if may_go(self) {
            // It is judged again, because its first request may have come just now.
            self.end(AT_LIMIT);
        } else {
            return false;
        }
        true
    }

    /// Whether it has lost its place before its first request. Then none of its requests may run.
    pub fn is_refused(&self) -> bool {
        self.place.beginning.get() == Some(&Beginning::Refusal)
    }

    fn has_spoken(&self) -> bool {
        self.place.beginning.get() == Some(&Beginning::Request)
    }

    fn is_expendable(&self, level: Level) -> bool {
        level >= Level::Exhausted || self.loss() == Loss::Nothing
    }

    /// Notes whether the client waits for messages, or has begun a transaction.
    pub fn set_listening(&self, is_listening: bool) {
        self.place.is_listening.store(is_listening, Relaxed);
    }

    /// Notes that a request begins or ends.
    pub(super) fn record_use(&self) {
        self.place.last_used.store(self.port.group.intervals.load(Relaxed), Relaxed);
        self.place.beginning.get_or_init(|| Beginning::Request);
    }

    /// A link carries the calls of many clients, so it may exceed the limit.
    pub(super) fn admit_link(&self) {
        self.place.is_surplus.store(false, Relaxed);
    }

    fn is_surplus(&self) -> bool {
        self.place.is_surplus.load(Relaxed)
    }

    fn has_place(&self) -> bool {
        !self.is_ending() && !self.is_surplus()
    }

    /// Whether it may still be about to send its first request.
    fn is_new(&self) -> bool {
        !self.has_spoken() && self.opened.elapsed() < FIRST_REQUEST_GRACE
    }

    /// The number of this port's connections from the client's IP address.
    fn address_connections(&self) -> usize {
        self.client.connections.load(Relaxed)
    }

    fn loss(&self) -> Loss {
        let Standing { last_used, is_listening, .. } = &self.place;
        let intervals =
            self.port.group.intervals.load(Relaxed).saturating_sub(last_used.load(Relaxed));
        let idle = INTERVAL * u32::try_from(intervals).unwrap_or(u32::MAX);
        if self.requests.load(Relaxed) > 0 || is_listening.load(Relaxed) {
            Loss::Replies
        } else if self.has_spoken()
            && self.port.footprint.is_some_and(|footprint| idle < footprint.replaceable_after)
        {
            Loss::NextRequest
        } else {
            Loss::Nothing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Footprint, PortGroup},
        *,
    };

    /// A full port of 32 clients of one address, who have all sent a request.
    fn full_port(replaceable_after: Duration) -> (Arc<Connections>, Vec<Arc<Connection>>) {
        let footprint = Footprint { idle_bytes: 1, has_flow_control: false, replaceable_after };
        let port = Connections::new(32, Some(footprint), &PortGroup::default());
        let all: Vec<_> = (0..32).map(|_| open(&port, 1)).collect();
        all.iter().for_each(|one| drop(one.request()));
        (port, all)
    }

    fn open(port: &Arc<Connections>, last: u8) -> Arc<Connection> {
        port.open(([127, 0, 0, last], 1).into())
    }

    fn ending(all: &[Arc<Connection>]) -> Vec<usize> {
        (0..all.len()).filter(|at| all[*at].is_ending()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn clients_in_use_stay_and_newcomers_of_their_address_are_refused() {
        let (port, all) = full_port(10 * INTERVAL);
        let refused = [(); 3].map(|()| open(&port, 1));
        assert!(!refused.iter().any(|one| one.is_admitted()));
        assert_eq!((ending(&all), ending(&refused)), (vec![], vec![0]));
        all[9].closed();
        assert!(refused[1].is_admitted() && !refused[2].is_admitted(), "one place is free");
        drop(refused[1].request());

        assert!(open(&port, 2).is_admitted(), "another address has fewer");
        assert_eq!(ending(&all), [0, 9]);

        all[1].set_listening(true);
        port.group.intervals.fetch_add(10, Relaxed);
        tokio::time::advance(LOOK_INTERVAL).await;
        assert!(refused[2].is_admitted(), "it replaces an idle one");
        assert_eq!(ending(&all), [0, 2, 9]);
    }

    #[test]
    fn a_client_keeps_its_place_if_its_first_request_comes_while_it_is_judged() {
        let (port, all) = full_port(10 * INTERVAL);
        all[0].closed();
        let new = open(&port, 1);
        let may_go = |one: &Connection| {
            let loss = one.loss();
            drop(new.request());
            loss == Loss::Nothing
        };
        assert!(!new.lose_place_if(may_go) && !new.is_refused() && !new.is_ending());
    }

    #[test]
    fn clients_in_use_stay_until_memory_is_exhausted() {
        let (port, all) = full_port(10 * INTERVAL);
        all[0].closed();
        let of_another_address = open(&port, 2);
        let first = |level| {
            let expendable = port.lock().expendable(level);
            Vec::from_iter(expendable.iter().take(2).map(|one| one.id))
        };
        assert_eq!(first(Level::Short), [of_another_address.id]);
        assert_eq!(first(Level::Exhausted), [of_another_address.id, all[1].id]);
    }

    #[test]
    fn only_requests_in_progress_count_if_a_connection_can_end_without_an_error() {
        let (port, all) = full_port(Duration::ZERO);
        let _streams: Vec<_> = all[1..].iter().map(Connection::request).collect();
        let first = open(&port, 1);
        let _stream = first.request();
        assert!(first.is_admitted() && !open(&port, 1).is_admitted());
        assert_eq!(ending(&all), [0]);
    }
}
