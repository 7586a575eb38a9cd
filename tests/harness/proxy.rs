//! A TCP proxy that does to a connection what a bad network does.
//!
//! Each direction has a [`Wire`], which proxies can share. A wire treats the end of a connection
//! like data: while the wire is cut, the other side does not learn that the connection was closed.

use std::{
    future::pending,
    io,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

/// The most bytes that a wire carries at once. A slow wire needs about 100 ms for them, which is 1
/// Mbit/s.
const PIECE: usize = 12_500;
/// The delay of each piece on a slow wire, in milliseconds.
const DELAY_MS: Range<u64> = 50..150;
/// How long the queue of a congested wire delays pieces.
const QUEUE: Duration = Duration::from_secs(2);
/// How long a flapping wire is open, and then cut.
const FLAP: Duration = Duration::from_millis(700);
/// Longer than any test.
const FOREVER: Duration = Duration::from_secs(86_400);

/// What happens to the bytes on a wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// They arrive.
    Open,
    /// They wait until the wire is no longer cut, as if TCP sent them again.
    Cut,
    /// The wire is cut and opened again, over and over.
    Flapping,
    /// They arrive late, and only a few at a time.
    Slow,
    /// As `Slow`. While one connection fills the wire, the others also wait in its queue.
    Congested,
    /// All connections together get 100 Mbit/s.
    Narrow,
    /// Of a thousand pieces, so many are lost. Each loss closes the connection.
    Lossy(u32),
}

/// One direction between two parties.
#[derive(Debug)]
pub struct Wire {
    way: watch::Sender<Way>,
    start: Instant,
    rng: Mutex<StdRng>,
    hits: AtomicU64,
    /// The bytes that may still pass before the wire is cut.
    allowance: Mutex<Option<usize>>,
    latency: Mutex<Option<Duration>>,
    /// When the wire last carried a whole piece.
    filled_at: Mutex<Option<Instant>>,
    /// When a narrow wire has carried all pieces so far.
    free_at: Mutex<Instant>,
}

impl Wire {
    /// A wire with a seed for its random choices.
    pub fn new(way: Way, seed: u64) -> Arc<Self> {
        let (way, rng) = (watch::Sender::new(way), Mutex::new(StdRng::seed_from_u64(seed)));
        let (hits, allowance) = (AtomicU64::new(0), Mutex::new(None));
        Arc::new(Self {
            way,
            start: Instant::now(),
            rng,
            hits,
            allowance,
            latency: Mutex::default(),
            filled_at: Mutex::default(),
            free_at: Mutex::new(Instant::now()),
        })
    }

    /// Changes what happens from now on.
    pub fn set(&self, way: Way) {
        self.way.send_replace(way);
    }

    /// Delays all bytes from now on, without limiting their rate.
    pub fn set_latency(&self, latency: Duration) {
        *self.latency.lock().unwrap() = Some(latency);
    }

    /// Cuts the wire once it has carried this many more bytes.
    pub fn cut_after(&self, bytes: usize) {
        *self.allowance.lock().unwrap() = Some(bytes);
    }

    /// Whether the wire is cut.
    pub fn is_cut(&self) -> bool {
        *self.way.borrow() == Way::Cut
    }

    /// Counts bytes against the allowance.
    fn spend(&self, bytes: usize) {
        let mut allowance = self.allowance.lock().unwrap();
        if let Some(left) = *allowance {
            *allowance = left.checked_sub(bytes);
            if allowance.is_none() {
                self.set(Way::Cut);
            }
        }
    }

    /// The number of pieces that were held back, delayed or lost.
    pub fn hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed)
    }

    fn random(&self, range: Range<u64>) -> u64 {
        self.rng.lock().unwrap().random_range(range)
    }

    /// Whether a piece of this size waits behind the data of another connection.
    fn waits_in_queue(&self, bytes: usize) -> bool {
        let mut filled_at = self.filled_at.lock().unwrap();
        if bytes == PIECE {
            *filled_at = Some(Instant::now());
        }
        bytes < PIECE && filled_at.is_some_and(|at| at.elapsed() < QUEUE)
    }

    /// How long a piece waits on a narrow wire. Timers are too coarse for a single one.
    fn narrow_delay(&self, bytes: usize) -> Duration {
        const BURST: Duration = Duration::from_millis(5);
        let (mut free_at, now) = (self.free_at.lock().unwrap(), Instant::now());
        *free_at = now.max(*free_at) + Duration::from_nanos(80 * bytes as u64);
        (*free_at - now).saturating_sub(BURST)
    }

    /// Lets a piece pass, or returns an error if it is lost.
    async fn pass(&self, bytes: usize) -> io::Result<()> {
        let mut changes = self.way.subscribe();
        let way = *changes.borrow_and_update();
        let phase = self.start.elapsed().as_millis() / FLAP.as_millis();
        let delay = match way {
            Way::Open => return Ok(()),
            Way::Lossy(per_mille) if self.random(0..1000) >= per_mille.into() => return Ok(()),
            Way::Flapping if phase.is_multiple_of(2) => return Ok(()),
            Way::Lossy(_) => Duration::ZERO,
            Way::Cut => FOREVER,
            Way::Narrow => match self.narrow_delay(bytes) {
                Duration::ZERO => return Ok(()),
                delay => delay,
            },
            Way::Flapping => FLAP * (phase as u32 + 1) - self.start.elapsed(),
            Way::Congested if self.waits_in_queue(bytes) => QUEUE,
            Way::Slow | Way::Congested => Duration::from_millis(self.random(DELAY_MS)),
        };
        self.hits.fetch_add(1, Ordering::Relaxed);
        // A change ends the delay.
        let _ = timeout(delay, changes.changed()).await;
        match way {
            Way::Lossy(_) => Err(io::ErrorKind::ConnectionReset.into()),
            // A wire that loses everything also loses what has waited on it.
            Way::Cut if *changes.borrow() == Way::Lossy(1000) => {
                Err(io::ErrorKind::ConnectionReset.into())
            }
            _ => Ok(()),
        }
    }

    /// Carries bytes until their sender closes the connection. Fails if some are lost.
    async fn carry(
        &self,
        mut from: impl AsyncReadExt + Unpin,
        mut to: impl AsyncWriteExt + Unpin,
    ) -> io::Result<()> {
        let latency = || *self.latency.lock().unwrap();
        let has_latency = || latency().is_some();
        let Some(first) = self.relay(&mut from, &mut to, has_latency).await? else { return Ok(()) };
        let (near, far) = tokio::io::duplex(PIECE);
        let rest = self.relay(first.as_slice().chain(from), near, || false);
        tokio::try_join!(rest, delay(far, to, || latency().unwrap_or_default())).map(drop)
    }

    /// Passes on pieces until the connection ends, or returns the first one that is read when
    /// `stops` holds.
    async fn relay(
        &self,
        mut from: impl AsyncReadExt + Unpin,
        mut to: impl AsyncWriteExt + Unpin,
        stops: impl Fn() -> bool,
    ) -> io::Result<Option<Vec<u8>>> {
        let mut piece = vec![0; PIECE];
        loop {
            // A connection that breaks ends like one that was closed.
            let count = from.read(&mut piece).await.unwrap_or(0);
            if stops() {
                return Ok(Some(piece[..count].to_vec()));
            }
            self.spend(count);
            self.pass(count).await?;
            if count == 0 || to.write_all(&piece[..count]).await.is_err() {
                let _ = to.shutdown().await;
                return Ok(None);
            }
        }
    }
}

/// Passes on each piece after `latency`, and then the end of the connection.
async fn delay(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    latency: impl Fn() -> Duration,
) -> io::Result<()> {
    let (pieces, mut under_way) = mpsc::channel(1024);
    let read = async move {
        let mut piece = vec![0; PIECE];
        loop {
            let count = from.read(&mut piece).await.unwrap_or(0);
            let sent = pieces.send((Instant::now() + latency(), piece[..count].to_vec())).await;
            if count == 0 || sent.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, piece)) = under_way.recv().await {
            let _ = timeout_at(due, pending::<()>()).await;
            if to.write_all(&piece).await.is_err() {
                break;
            }
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(read, write);
    Ok(())
}

/// A proxy in front of one upstream. Dropping it closes all its connections.
#[derive(Debug)]
pub struct Proxy {
    /// The `host:port` to connect to.
    pub address: String,
    /// The `host:port` to which new connections lead.
    pub(crate) upstream: watch::Sender<String>,
    _connections: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy on a free port of `host`. What callers send passes `there`, and what the
    /// upstream sends passes `back`.
    pub fn start(host: &str, upstream: String, there: Arc<Wire>, back: Arc<Wire>) -> Self {
        let listener = std::net::TcpListener::bind((host, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let listener = TcpListener::from_std(listener).unwrap();
        let (upstream, target) = watch::channel(upstream);
        let mut connections = JoinSet::new();
        connections.spawn(async move {
            let mut open = JoinSet::new();
            loop {
                let (caller, _) = listener.accept().await.unwrap();
                while open.try_join_next().is_some() {}
                open.spawn(connect(caller, target.borrow().clone(), there.clone(), back.clone()));
            }
        });
        Self { address, upstream, _connections: connections }
    }
}

/// Serves one connection until both sides have closed it, or one of its wires loses something.
async fn connect(caller: TcpStream, upstream: String, there: Arc<Wire>, back: Arc<Wire>) {
    let joined = async {
        // TCP needs both directions to connect.
        there.pass(0).await?;
        back.pass(0).await?;
        let Ok(node) = TcpStream::connect(&upstream).await else { return back.pass(0).await };
        caller.set_nodelay(true)?;
        node.set_nodelay(true)?;
        let ((from_caller, to_caller), (from_node, to_node)) =
            (caller.into_split(), node.into_split());
        tokio::try_join!(there.carry(from_caller, to_node), back.carry(from_node, to_caller))?;
        Ok::<_, io::Error>(())
    };
    // An error closes the connection, which is all that a caller sees of it.
    let _ = joined.await;
}
