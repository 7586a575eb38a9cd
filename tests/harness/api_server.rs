//! A Kubernetes API server on loopback with its own certificate, and a pod's service account that
//! trusts it.

use std::{fs, io, net::SocketAddr, path::Path, sync::Arc};

use axum::{Router, serve::Listener};
use larder_client::credentials::tls::provider;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, pki_types::PrivateKeyDer},
    server::TlsStream,
};

/// The server. Stops with the runtime.
pub struct ApiServer {
    /// The address that it listens on.
    pub address: SocketAddr,
    dir: tempfile::TempDir,
}

impl ApiServer {
    /// Serves `app` over TLS.
    pub async fn start(app: Router) -> Self {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = Tls { listener, acceptor: Arc::new(config).into() };
        tokio::spawn(async move { axum::serve(listener, app).await });
        let server = Self { address, dir: tempfile::tempdir().unwrap() };
        server.trust(&made.cert.pem());
        server.set_token("a token\n");
        server
    }

    /// The directory of the service account.
    pub fn account(&self) -> &Path {
        self.dir.path()
    }

    /// Replaces the token, as the kubelet does.
    pub fn set_token(&self, token: &str) {
        fs::write(self.account().join("token"), token).unwrap();
    }

    /// Makes the account trust only this authority.
    pub fn trust(&self, authority: &str) {
        fs::write(self.account().join("ca.crt"), authority).unwrap();
    }
}

struct Tls {
    listener: TcpListener,
    acceptor: TlsAcceptor,
}

impl Listener for Tls {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let (stream, from) = self.listener.accept().await.unwrap();
            // A client that does not trust the certificate closes the connection.
            if let Ok(stream) = self.acceptor.accept(stream).await {
                return (stream, from);
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}
