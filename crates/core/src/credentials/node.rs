//! The credentials of a node, kept up to date with their directory.

use std::{path::Path, sync::Arc, time::Duration};

use larder_client::ClientError;
use tokio::{
    sync::watch,
    time::{Instant, interval},
};
use tokio_rustls::rustls::{
    ServerConfig,
    pki_types::{CertificateDer, UnixTime},
};

use super::{
    files::{ADMIN_TOKEN, Dir, Identity, TOKEN},
    rotation::Rotation,
    tls::{self, PeerVerifier},
};
use crate::{
    error::{Error, Result},
    net::ClientTls,
};

/// How often the directory is read.
const READ_INTERVAL: Duration = Duration::from_secs(10);

/// How often the certificates of open connections are checked, because they may expire.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A daily warning is logged if the certificates expire within this many days.
const EXPIRES_SOON_DAYS: usize = 30;

/// The credentials of a node. Clones share them.
#[derive(Clone)]
pub struct NodeKeys(watch::Receiver<Current>);

/// The TLS settings and tokens that are in use. Each change of the credentials replaces them.
struct Current {
    /// The certificate chain that this node presents.
    shown: Vec<CertificateDer<'static>>,
    verifier: Arc<PeerVerifier>,
    peer_port: Arc<ServerConfig>,
    client_port: Arc<ServerConfig>,
    to_peers: ClientTls,
    tokens: Tokens,
}

/// The accepted tokens.
#[derive(Clone, Default, PartialEq, Eq)]
struct Tokens {
    /// From the file `token`: they give access to all data.
    data: Vec<String>,
    /// From the file `admin-token`: they give access to everything.
    admin: Vec<String>,
    /// Likely mistakes in the files. They are logged whenever the credentials change.
    warnings: Vec<String>,
}

impl NodeKeys {
    /// Reads a directory of credentials, and follows its changes until the last clone is dropped.
    ///
    /// # Errors
    /// `Invalid` if a file is missing or unreadable, or the files do not fit together.
    pub fn open(dir: &Path) -> Result<Self> {
        let invalid = |why| Error::Invalid(format!("the credentials in {}: {why}", dir.display()));
        let (authorities, identity, tokens) = read(dir).map_err(Error::Invalid)?;
        let rotation = Rotation::new(authorities, identity).map_err(invalid)?;
        let current = Current::new(&rotation, tokens).map_err(invalid)?;
        let (publish, keys) = watch::channel(current);
        tokio::spawn(follow(dir.to_owned(), rotation, publish));
        Ok(Self(keys))
    }

    /// TLS for the peer port.
    pub fn peer_port(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.borrow().peer_port)
    }

    /// TLS for the client port.
    pub fn client_port(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.borrow().client_port)
    }

    /// Whether the certificate of this node is for a host.
    pub fn are_for(&self, host: &str) -> bool {
        self.0.borrow().shown.first().is_some_and(|certificate| tls::is_for(certificate, host))
    }

    /// TLS for connections to other nodes.
    pub fn to_peers(&self) -> ClientTls {
        self.0.borrow().to_peers.clone()
    }

    /// Whether a certificate chain belongs to a node of this cluster.
    pub fn admit(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.0.borrow().verifier.admits(chain)
    }

    /// Waits until a node with this certificate chain would be refused, because the chain has
    /// expired or its CA is no longer trusted.
    pub async fn refuse(self, chain: Vec<CertificateDer<'static>>) {
        self.until_not(|verifier| verifier.admits(&chain)).await;
    }

    /// Waits until a client with this certificate chain would be refused.
    pub async fn refuse_client(self, chain: Vec<CertificateDer<'static>>) {
        self.until_not(|verifier| verifier.admits_client(&chain)).await;
    }

    async fn until_not(mut self, admits: impl Fn(&PeerVerifier) -> bool) {
        let mut checks = interval(CHECK_INTERVAL);
        while admits(&self.0.borrow_and_update().verifier) {
            tokio::select! {
                _ = checks.tick() => {}
                // If the files are no longer followed, the last ones stay valid.
                Ok(()) = self.0.changed() => {}
            }
        }
    }

    /// Reports for how many days the certificates of this node are still valid, now and at each
    /// check: 365 at most.
    pub async fn follow_expiry(mut self, report: impl Fn(usize)) {
        let (mut checks, mut last) = (interval(CHECK_INTERVAL), None);
        loop {
            let days = {
                let current = self.0.borrow_and_update();
                current.verifier.days_left(&current.shown, UnixTime::now())
            };
            report(days);
            if days < EXPIRES_SOON_DAYS && last != Some(days) {
                tracing::warn!(days, "the certificates of the nodes expire soon; replace them");
            }
            last = Some(days);
            tokio::select! {
                _ = checks.tick() => {}
                Ok(()) = self.0.changed() => {}
            }
        }
    }

    /// Calls `take` with the accepted data tokens and admin tokens, now and at each change.
    pub fn follow_tokens(&self, take: impl Fn(&[String], &[String]) + Send + 'static) {
        let mut keys = self.0.clone();
        let mut last = keys.borrow_and_update().tokens.clone();
        take(&last.data, &last.admin);
        tokio::spawn(async move {
            while keys.changed().await.is_ok() {
                let tokens = keys.borrow_and_update().tokens.clone();
                if tokens != last {
                    take(&tokens.data, &tokens.admin);
                    last = tokens;
                }
            }
        });
    }
}

impl Current {
    fn new(rotation: &Rotation, tokens: Tokens) -> Result<Self, String> {
        for warning in &tokens.warnings {
            tracing::warn!("{warning}");
        }
        let (identity, trusted) = (rotation.shown(), rotation.trusted());
        let make = || {
            let verifier = Arc::new(PeerVerifier::new(identity, &trusted)?);
            Ok(Self {
                shown: identity.chain.clone(),
                peer_port: tls::peer_port(identity, Arc::clone(&verifier))?,
                verifier,
                client_port: tls::client_port(identity, &trusted)?,
                to_peers: tls::to_peers(identity, &trusted)?,
                tokens,
            })
        };
        make().map_err(|error: tokio_rustls::rustls::Error| error.to_string())
    }
}

/// Reads the CA certificates, this node's certificate and key, and the tokens. Blocks.
fn read(dir: &Path) -> Result<(Vec<CertificateDer<'static>>, Identity, Tokens), String> {
    let files = Dir(dir);
    let read = || {
        let tokens = Tokens {
            data: files.tokens(TOKEN)?,
            admin: files.tokens(ADMIN_TOKEN)?,
            warnings: files.token_warnings(),
        };
        Ok((files.authorities()?, files.identity()?, tokens))
    };
    read().map_err(|error: ClientError| error.to_string())
}

/// Reads the directory periodically, and publishes each change. Invalid files change nothing.
async fn follow(dir: std::path::PathBuf, mut rotation: Rotation, publish: watch::Sender<Current>) {
    let mut reads = interval(READ_INTERVAL);
    reads.tick().await;
    let mut last_error = None;
    loop {
        tokio::select! {
            _ = reads.tick() => {}
            () = publish.closed() => return,
        }
        let files = dir.clone();
        let Ok(files) = tokio::task::spawn_blocking(move || read(&files)).await else { return };
        let taken = files.and_then(|(authorities, identity, tokens)| {
            let changed = rotation.update(authorities, identity, Instant::now())?;
            if changed || publish.borrow().tokens != tokens {
                publish.send_replace(Current::new(&rotation, tokens)?);
                tracing::info!(dir = %dir.display(), "the credentials have changed and are in use");
            }
            Ok(())
        });
        let error = taken.err();
        if error != last_error
            && let Some(error) = &error
        {
            tracing::error!(%error, "the credentials cannot be used; the last good ones stay in \
                                     use");
        }
        last_error = error;
    }
}
