//! Builds rustls settings from credentials.
//!
//! No session is resumed, because a resumed one skips the check of the certificate.

use std::sync::Arc;

use tokio_rustls::rustls::{
    ClientConfig, Error, RootCertStore,
    client::Resumption,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName},
};

use super::files::Identity;
use crate::net::ClientTls;

/// The only place that names the cryptography in use.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, which Larder does not promise"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The authorities to trust.
///
/// # Errors
/// If one of them is unreadable.
pub fn roots(authorities: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, Error> {
    let mut store = RootCertStore::empty();
    for authority in authorities {
        store.add(authority.clone())?;
    }
    Ok(Arc::new(store))
}

/// A client's TLS settings. Every node's certificate must have `name`. With an `identity`, the
/// client authenticates by its own certificate (mTLS).
pub(super) fn to_nodes(
    authorities: &[CertificateDer<'static>],
    identity: Option<Identity>,
    name: ServerName<'static>,
) -> Result<ClientTls, Error> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots(authorities)?);
    let mut config = match identity {
        Some(Identity { chain, key }) => config.with_client_auth_cert(chain, key)?,
        None => config.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(ClientTls { config: Arc::new(config), name })
}
