//! Connections with or without TLS.

use std::{fmt, io, sync::Arc};

use tokio::net::TcpStream;
use tokio_rustls::{
    TlsConnector, TlsStream,
    rustls::{self, ClientConfig, pki_types::ServerName},
};
use tokio_util::either::Either;

/// An open connection.
pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// TLS of a connection that this process opens.
#[derive(Clone)]
pub struct ClientTls {
    /// Whom to trust, and who this process is.
    pub config: Arc<ClientConfig>,
    /// The name that the certificate of the other end must have, whatever its address.
    pub name: ServerName<'static>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Speaks TLS on a new connection.
    ///
    /// # Errors
    /// If the certificate of the other end is refused, or the other end refuses this process.
    pub(super) async fn connect(self, stream: TcpStream) -> io::Result<Stream> {
        let stream = TlsConnector::from(self.config).connect(self.name, stream).await?;
        Ok(Either::Right(Box::new(stream.into())))
    }
}

/// Returns TLS for each new connection, so that keys can change. An error says why there is none.
#[derive(Clone)]
pub struct DialTls {
    current: Arc<dyn Fn() -> Result<ClientTls, String> + Send + Sync>,
    /// Whether to connect without TLS if the other end does not speak it.
    pub(super) or_plaintext: bool,
}

impl DialTls {
    /// Calls `tls` for each connection.
    pub fn new(tls: impl Fn() -> Result<ClientTls, String> + Send + Sync + 'static) -> Self {
        Self { current: Arc::new(tls), or_plaintext: false }
    }

    /// Connects without TLS to who does not speak it, if `allowed`. Never after a refused
    /// certificate.
    #[must_use]
    pub fn or_plaintext(self, allowed: bool) -> Self {
        Self { or_plaintext: allowed, ..self }
    }

    pub(super) fn current(&self) -> Result<ClientTls, String> {
        (self.current)()
    }
}

impl fmt::Debug for DialTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DialTls")
    }
}

/// Whether the other end answered, but not in TLS.
pub(super) fn speaks_no_tls(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    matches!(error, Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)))
}
