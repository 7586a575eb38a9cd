//! How the clients of a crowd connect to their node: with or without TLS, and over which link.

use anyhow::{Error, Result};
use bytes::Bytes;
use h2::client::SendRequest;
use larder::{
    client::ClientKeys,
    net::{Connector, DialTls, Stream},
};
use tokio::{io::BufReader, sync::Semaphore};
use tonic::{
    Request,
    transport::{Channel, Endpoint},
};

use crate::harness::{
    Node,
    proxy::{Proxy, Way, Wire},
    with_token,
};

/// Keeps the handshakes of a crowd within their timeout.
const MOST_CONNECTS: usize = 16;
/// How often a client connects while the node's listen backlog is full.
const ATTEMPTS: usize = 5;

/// Connects, and tries again after a timeout. The kernel completes connections before the node
/// accepts them, so a crowd fills the listen backlog if the node loses its core for a moment. The
/// kernel then drops the SYN, and would resend it only after the connector's timeout.
async fn retried<T, E: Into<Error>, F>(connect: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T, E>>,
{
    for _ in 1..ATTEMPTS {
        match connect().await.map_err(E::into) {
            Err(error) if format!("{error:#}").contains("no response within") => {}
            connected => return connected,
        }
    }
    connect().await.map_err(E::into)
}

pub struct Ports {
    grpc: Connector,
    redis: Connector,
    admin_token: Option<String>,
    connects: Semaphore,
    _proxies: Vec<Proxy>,
}

impl Ports {
    /// With credentials, connections use TLS.
    pub fn of(node: &Node, keys: Option<&ClientKeys>, is_slow: bool) -> Self {
        let tls = keys.and_then(|keys| keys.tls().unwrap());
        let tls = tls.map(|tls| DialTls::new(move || Ok(tls.clone())));
        let mut proxies = Vec::new();
        let [grpc, redis] = [0, 3].map(|kind| {
            let mut address = node.socket(kind);
            if is_slow {
                let [there, back] = [1, 2].map(|seed| Wire::new(Way::Slow, seed));
                let proxy = Proxy::start(&node.address, address, there, back);
                address = proxy.address.clone();
                proxies.push(proxy);
            }
            Connector::system(&address).with_tls(tls.clone())
        });
        let admin_token = keys.and_then(|keys| keys.token().unwrap());
        Self {
            grpc,
            redis,
            admin_token,
            connects: Semaphore::new(MOST_CONNECTS),
            _proxies: proxies,
        }
    }

    /// Whether further clients must wait before they connect.
    pub fn are_busy(&self) -> bool {
        self.connects.available_permits() == 0
    }

    pub async fn grpc(&self) -> Result<Channel> {
        let _turn = self.connects.acquire().await;
        let endpoint = Endpoint::from_static("http://larder");
        retried(|| endpoint.connect_with_connector(self.grpc.clone())).await
    }

    /// The gRPC port, with the default windows of HTTP/2.
    pub async fn http2(&self) -> Result<SendRequest<Bytes>> {
        let _turn = self.connects.acquire().await;
        let mut settings = h2::client::Builder::new();
        settings.data_frame_budget(usize::MAX);
        let (client, connection) = settings.handshake(retried(|| self.grpc.open()).await?).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    pub async fn redis(&self) -> Result<BufReader<Stream>> {
        let _turn = self.connects.acquire().await;
        Ok(BufReader::new(retried(|| self.redis.open()).await?))
    }

    pub fn as_admin<T>(&self, message: T) -> Request<T> {
        match &self.admin_token {
            Some(token) => with_token(token, Request::new(message)),
            None => Request::new(message),
        }
    }
}
