//! Opens the TCP and TLS connections for tonic's channels.
//!
//! A connector resolves the node's name for each connection. DNS may be stale, so it can also try
//! the IP address at which the node was *last seen*: after the name has failed, or in a *race* with
//! the name.

use std::{
    fmt,
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tonic::transport::Uri;
use tower_service::Service;

use super::{
    CoalescingWriter, HostPort, Resolver, SystemResolver,
    tls::{DialTls, Stream, speaks_no_tls},
};

/// The timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// In a race, the last seen address is tried this long after the name.
const HEAD_START: Duration = Duration::from_millis(20);
/// The timeout of the TLS handshake.
const TLS_TIMEOUT: Duration = Duration::from_secs(3);
/// The most addresses of one name that are tried. A node has one or two.
const MAX_ADDRESSES: usize = 8;

/// Why a connection failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DialError {
    /// The address is unknown; the reason.
    Nowhere(String),
    /// The name has no address at the moment; the reason.
    Unresolved(String),
    /// No address accepted the connection: the last address, if it came from a name, and the
    /// reason.
    Refused(Option<IpAddr>, String),
    /// There is no TLS connection; the reason.
    Untrusted(String),
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nowhere(why) | Self::Refused(None, why) => f.write_str(why),
            Self::Unresolved(why) => write!(f, "the name does not resolve: {why}"),
            Self::Refused(Some(ip), why) => write!(f, "{ip}: {why}"),
            Self::Untrusted(why) => write!(f, "TLS failed: {why}"),
        }
    }
}

impl std::error::Error for DialError {}

/// Returns the current address as `host:port`, or why it is unknown.
type AddressSource = dyn Fn() -> Result<String, String> + Send + Sync;

/// Returns the IP address where the node was last seen, if any.
type LastSeenIp = dyn Fn() -> Option<IpAddr> + Send + Sync;

/// Decides whether the last seen address may race with the name. A wrong address must not always
/// win against a name that is merely slow.
struct Race {
    /// Whether the last seen address may lead to another node. It then does not race.
    is_doubted: Box<dyn Fn() -> bool + Send + Sync>,
    /// The address that has won the last race. It is excluded from the next one.
    winner: Mutex<Option<IpAddr>>,
}

impl Race {
    fn winner(&self) -> MutexGuard<'_, Option<IpAddr>> {
        self.winner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Connects to one node. Every call asks for the current address and resolves it again. The
/// endpoint's URI only names the node in requests.
#[derive(Clone)]
pub struct Connector {
    whereto: Arc<AddressSource>,
    resolver: Arc<dyn Resolver>,
    seen: Option<Arc<LastSeenIp>>,
    race: Option<Arc<Race>>,
    tls: Option<DialTls>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("resolver", &self.resolver).finish_non_exhaustive()
    }
}

impl Connector {
    /// Creates a connector that asks `whereto` for the address, as `host:port`. An error says why
    /// the address is unknown.
    pub fn new(
        resolver: Arc<dyn Resolver>,
        whereto: impl Fn() -> Result<String, String> + Send + Sync + 'static,
    ) -> Self {
        Self { whereto: Arc::new(whereto), resolver, seen: None, race: None, tls: None }
    }

    /// Also tries the IP address from `seen`, with the same port, if connecting by name fails. DNS
    /// may return a stale answer for half a minute after a pod has started or moved.
    #[must_use]
    pub fn or_where_seen(self, seen: impl Fn() -> Option<IpAddr> + Send + Sync + 'static) -> Self {
        Self { seen: Some(Arc::new(seen)), ..self }
    }

    /// Lets the last seen address race with the name, unless the address `is_doubted`. Nothing
    /// answers at the old address of a pod, so the name fails only after its timeout.
    #[must_use]
    pub fn racing_unless(self, is_doubted: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        let race = Race { is_doubted: Box::new(is_doubted), winner: Mutex::default() };
        Self { race: Some(Arc::new(race)), ..self }
    }

    /// Speaks TLS on each connection, unless `tls` is `None`.
    #[must_use]
    pub fn with_tls(self, tls: Option<DialTls>) -> Self {
        Self { tls, ..self }
    }

    /// Creates a connector to `address`, given as `host:port`.
    pub fn to(resolver: Arc<dyn Resolver>, address: &str) -> Self {
        let address = address.to_owned();
        Self::new(resolver, move || Ok(address.clone()))
    }

    /// Creates a connector to `address`, given as `host:port`, that uses the system's resolver.
    pub fn system(address: &str) -> Self {
        Self::to(Arc::new(SystemResolver::default()), address)
    }

    /// Opens a new connection, with TLS if that is set.
    ///
    /// # Errors
    /// The address is unknown, the name does not resolve, or no address answers within a second
    /// each. Or the two ends do not trust each other.
    pub async fn open(&self) -> Result<Stream, DialError> {
        let stream = self.dial().await?;
        let Some(tls) = &self.tls else { return Ok(Stream::Left(stream)) };
        let current = tls.current().map_err(DialError::Untrusted)?;
        match timeout(TLS_TIMEOUT, current.connect(stream)).await {
            Ok(Err(error)) if tls.or_plaintext && speaks_no_tls(&error) => {
                self.dial().await.map(Stream::Left)
            }
            Ok(connected) => connected.map_err(|error| DialError::Untrusted(error.to_string())),
            Err(_) => Err(DialError::Untrusted(format!("no response within {TLS_TIMEOUT:?}"))),
        }
    }

    /// Opens a new TCP connection.
    ///
    /// # Errors
    /// As [`Connector::open`].
    pub async fn dial(&self) -> Result<TcpStream, DialError> {
        let address = (self.whereto)().map_err(DialError::Nowhere)?;
        let HostPort { host, port } = address
            .parse()
            .map_err(|why| DialError::Nowhere(format!("{address:?} is not host:port: {why}")))?;
        let failure = tokio::select! {
            biased;
            by_name = self.dial_by_name(&host, port) => match by_name {
                Ok(stream) => return Ok(stream),
                Err(failure) => failure,
            },
            Some(stream) = self.race_last_seen(port) => return Ok(stream),
        };
        match self.seen_at(port) {
            // Report the failure of the name, because that is what the operator must fix.
            Some(address) => connect(address).await.map_err(|_| failure),
            None => Err(failure),
        }
    }

    fn seen_at(&self, port: u16) -> Option<SocketAddr> {
        self.seen.as_ref()?().map(|ip| SocketAddr::new(ip, port))
    }

    /// Connects to the last seen address after `HEAD_START`. `None` if it may not race, or fails.
    async fn race_last_seen(&self, port: u16) -> Option<TcpStream> {
        let race = self.race.as_ref().filter(|race| !(race.is_doubted)())?;
        sleep(HEAD_START).await;
        let winner = race.winner().take();
        let address = self.seen_at(port).filter(|address| Some(address.ip()) != winner)?;
        let stream = connect(address).await.ok()?;
        *race.winner() = Some(address.ip());
        Some(stream)
    }

    async fn dial_by_name(&self, host: &str, port: u16) -> Result<TcpStream, DialError> {
        let resolved = self.resolver.resolve(host, port).await.map_err(DialError::Unresolved)?;
        let named = host.parse::<IpAddr>().is_err();
        let mut failure = DialError::Unresolved("it has no address".into());
        for address in resolved.into_iter().take(MAX_ADDRESSES) {
            match connect(address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => {
                    failure = DialError::Refused(named.then(|| address.ip()), error.to_string());
                }
            }
        }
        Err(failure)
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let late = |_| {
        io::Error::new(io::ErrorKind::TimedOut, format!("no response within {CONNECT_TIMEOUT:?}"))
    };
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(late)??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Service<Uri> for Connector {
    type Response = TokioIo<CoalescingWriter<Stream>>;
    type Error = DialError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, DialError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialled = self.clone();
        Box::pin(async move {
            dialled.open().await.map(|stream| TokioIo::new(CoalescingWriter::new(stream)))
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::TableResolver;

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    /// An address where no process listens.
    async fn closed() -> SocketAddr {
        listen().await.1
    }

    #[tokio::test]
    async fn addresses_are_tried_in_turn_with_nodelay_set() {
        let (_listener, open) = listen().await;
        let table = Arc::new(TableResolver::new());
        table.set("node", [closed().await, open]);
        let stream = Connector::to(table, "node:7401").dial().await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        assert!(stream.nodelay().unwrap());
    }

    /// A name server that does not answer.
    #[derive(Debug)]
    struct Silent;

    #[async_trait::async_trait]
    impl Resolver for Silent {
        async fn resolve(&self, _: &str, _: u16) -> Result<Vec<SocketAddr>, String> {
            std::future::pending().await
        }
    }

    #[tokio::test]
    async fn the_address_where_a_node_was_seen_overtakes_its_name_unless_it_is_doubted() {
        let (_listener, open) = listen().await;
        let racing = |is_doubted: bool| {
            let connector = Connector::to(Arc::new(Silent), &format!("node:{}", open.port()));
            connector.or_where_seen(move || Some(open.ip())).racing_unless(move || is_doubted)
        };
        let connector = racing(false);
        let stream = timeout(Duration::from_secs(60), connector.dial()).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        assert!(
            connector.race_last_seen(open.port()).await.is_none(),
            "it never gives the name a chance"
        );
        assert!(connector.race_last_seen(open.port()).await.is_some());
        assert!(racing(true).race_last_seen(open.port()).await.is_none());
    }

    #[tokio::test]
    async fn each_dial_resolves_the_name_again() {
        let ((_a, first), (_b, second)) = (listen().await, listen().await);
        let table = Arc::new(TableResolver::new());
        let connector = Connector::to(table.clone(), "node:7401");
        assert_eq!(
            connector.dial().await.unwrap_err().to_string(),
            "the name does not resolve: there is no such name"
        );
        for address in [first, second] {
            table.set("node", [address]);
            assert_eq!(connector.dial().await.unwrap().peer_addr().unwrap(), address);
        }
        table.set("node", []);
        assert_eq!(
            connector.dial().await.unwrap_err(),
            DialError::Unresolved("it has no address".into())
        );
    }

    #[tokio::test]
    async fn a_refusal_names_the_address_if_it_came_from_a_name() {
        let table = Arc::new(TableResolver::new());
        let address = closed().await;
        table.set("node", [address]);
        let by_name =
            Connector::to(table.clone(), "node:7401").dial().await.unwrap_err().to_string();
        assert!(by_name.starts_with("127.0.0.1: Connection refused"), "{by_name}");
        let by_address =
            Connector::to(table, &address.to_string()).dial().await.unwrap_err().to_string();
        assert!(by_address.starts_with("Connection refused"), "{by_address}");
    }

    #[tokio::test]
    async fn an_unknown_or_invalid_address_is_reported() {
        let table = Arc::new(TableResolver::new());
        let nowhere = Connector::new(table.clone(), || Err("node 7 is not among the peers".into()));
        assert_eq!(nowhere.dial().await.unwrap_err().to_string(), "node 7 is not among the peers");
        let error = Connector::to(table, "node").dial().await.unwrap_err().to_string();
        assert_eq!(error, "\"node\" is not host:port: the port is missing");
    }
}
