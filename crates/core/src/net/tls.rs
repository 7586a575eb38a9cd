//! The server side of TLS on a port: the handshake, and the checks of the client's certificate.
//!
//! A `Stream` is `Left` for plain TCP, and `Right` for TLS.

use std::{future::pending, io, sync::Arc};

use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, pki_types::CertificateDer},
};
use webpki::EndEntityCert;

use super::Stream;

/// The record type of a TLS handshake, and so the first byte of a connection with TLS. No HTTP
/// request begins with it.
const HANDSHAKE: u8 = 0x16;

/// The DNS names and URIs in the certificate that the other end has shown.
pub(super) fn names(stream: &Stream) -> Vec<String> {
    let Stream::Right(tls) = stream else { return Vec::new() };
    let shown = tls.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let Some(Ok(certificate)) = shown.map(EndEntityCert::try_from) else { return Vec::new() };
    let names = certificate.valid_dns_names().chain(certificate.valid_uri_names());
    names.map(str::to_owned).collect()
}

/// Takes a client's certificate chain, and returns a future that is ready once the port no longer
/// trusts that chain.
pub type Refusal =
    Arc<dyn Fn(Vec<CertificateDer<'static>>) -> BoxFuture<'static, ()> + Send + Sync>;

/// Whether a certificate chain belongs to a node, and not to a client.
pub type IsNode = Arc<dyn Fn(&[CertificateDer<'_>]) -> bool + Send + Sync>;

/// The TLS settings of a port.
#[derive(Clone)]
pub struct PortTls {
    /// Returns the present certificate and rules. Called for each connection.
    pub config: Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>,
    /// If set, the port also accepts connections without TLS. The function counts such a connection
    /// until the returned guard is dropped.
    pub plaintext: Option<Arc<dyn Fn() -> Box<dyn Send + Sync> + Send + Sync>>,
    /// Ends accepted connections whose certificates would be refused by now.
    pub refusal: Option<Refusal>,
    /// Tells nodes from clients, on a port that has both.
    pub is_node: Option<IsNode>,
}

impl PortTls {
    /// Whether a connection that begins with this byte uses TLS.
    pub(super) fn starts_handshake(first: u8) -> bool {
        first == HANDSHAKE
    }

    /// Ready once the client's certificates are no longer trusted. Never ready without client
    /// certificates or without a `refusal`.
    pub(super) fn refused(&self, stream: &Stream) -> BoxFuture<'static, ()> {
        let shown = match stream {
            Stream::Right(tls) => tls.get_ref().1.peer_certificates(),
            Stream::Left(_) => None,
        };
        match (&self.refusal, shown) {
            (Some(refusal), Some(chain)) => {
                refusal(chain.iter().map(|one| one.clone().into_owned()).collect())
            }
            _ => Box::pin(pending()),
        }
    }

    /// Whether the other end has shown the certificates of a node.
    pub(super) fn is_of_node(&self, stream: &Stream) -> bool {
        let (Some(is_node), Stream::Right(tls)) = (&self.is_node, stream) else { return false };
        tls.get_ref().1.peer_certificates().is_some_and(|chain| is_node(chain))
    }

    /// Speaks TLS on an accepted connection.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let stream = TlsAcceptor::from((self.config)()).accept(stream).await?;
        Ok(Stream::Right(Box::new(stream.into())))
    }
}
