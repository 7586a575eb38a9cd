//! TLS to a server that is no node of Larder, such as the Redis server that keys are copied from.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use larder_client::credentials::tls::{provider, roots};
use tokio_rustls::rustls::{self, ClientConfig, pki_types::ServerName};

use super::authorities;
use crate::{
    error::{Error, Result},
    net::ClientTls,
};

/// Where Linux distributions keep the public CA certificates.
const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// TLS settings for a server whose certificate is for `host`. Trusts the CAs in the file `trusted`,
/// or else those of this host.
///
/// # Errors
/// `Invalid` if there is no readable CA certificate, or `host` is no DNS name or IP address.
pub fn to_foreign(trusted: Option<&Path>, host: &str) -> Result<ClientTls> {
    let installed = || BUNDLES.iter().map(PathBuf::from).find(|path| path.exists());
    let path = trusted.map(Path::to_owned).or_else(installed).ok_or_else(|| {
        Error::Invalid(
            "this host has no CA certificates; give a file with the server's CA certificate".into(),
        )
    })?;
    let wrong = |why: String| Error::Invalid(format!("{}: {why}", path.display()));
    let pem = fs::read(&path).map_err(|error| wrong(error.to_string()))?;
    let trusted = authorities(&path, &pem).map_err(wrong)?;
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| Error::Invalid(format!("{host:?} is neither a DNS name nor an address")))?;
    let config = || -> Result<ClientConfig, rustls::Error> {
        Ok(ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots(&trusted)?)
            .with_no_client_auth())
    };
    let config = config().map_err(|error| wrong(error.to_string()))?;
    Ok(ClientTls { config: Arc::new(config), name })
}
