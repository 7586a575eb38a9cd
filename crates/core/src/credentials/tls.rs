//! TLS settings made from credentials.
//!
//! Nodes speak TLS 1.3 among themselves, and clients may also speak 1.2. No session is resumed,
//! because a resumed one skips the check of the certificate.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError,
    ServerConfig, SignatureScheme,
    client::{
        Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use webpki::EndEntityCert;

use larder_client::credentials::tls::{provider, roots};

use super::files::Identity;
use crate::net::ClientTls;

type Error = tokio_rustls::rustls::Error;

const DAY_SECONDS: u64 = 24 * 60 * 60;

/// The upper bound of `days_left`.
const MOST_DAYS: u64 = 365;

/// Checks that a certificate belongs to its key, and that one of the authorities has signed it.
pub(super) fn check(
    identity: &Identity,
    authorities: &[CertificateDer<'static>],
) -> Result<(), String> {
    let check = || {
        CertifiedKey::from_der(identity.chain.clone(), identity.key.clone_key(), &provider())?;
        PeerVerifier::new(identity, authorities)?.check(
            &identity.chain[0],
            &identity.chain[1..],
            UnixTime::now(),
        )
    };
    check().map_err(|error| explained(&error))
}

/// Says what is wrong with the files, and what to do about it. The text omits the present time,
/// because the caller logs an error again whenever its text changes.
fn explained(error: &Error) -> String {
    let day = |time: &UnixTime| {
        let time = UNIX_EPOCH + Duration::from_secs(time.as_secs());
        humantime::format_rfc3339_seconds(time).to_string()
    };
    match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => format!(
            "a certificate expired at {}: replace it, or correct this host's clock",
            day(not_after)
        ),
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => {
            format!(
                "a certificate is valid only from {}: correct this host's clock, or replace it",
                day(not_before)
            )
        }
        Error::InvalidCertificate(CertificateError::Other(OtherError(other))) => {
            match other.downcast_ref() {
                Some(webpki::Error::CaUsedAsEndEntity) => {
                    "tls.crt is a CA certificate (CA:TRUE): let the CA sign one for the nodes \
                     (CA:FALSE)"
                        .into()
                }
                Some(webpki::Error::UnsupportedCertVersion) => {
                    "tls.crt has version 1 of X.509: make one of version 3, which names the nodes \
                     in its subjectAltName"
                        .into()
                }
                _ => misfit(error),
            }
        }
        _ => misfit(error),
    }
}

fn misfit(error: &Error) -> String {
    format!(
        "the certificate does not match its private key and ca.crt: {error}; replace all three \
         files"
    )
}

/// Whether a certificate is for this host.
pub(super) fn is_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (certificate, host) = (EndEntityCert::try_from(certificate), ServerName::try_from(host));
    let (Ok(certificate), Ok(host)) = (certificate, host) else { return false };
    certificate.verify_is_valid_for_subject_name(&host).is_ok()
}

/// The name that all nodes have in their certificate: the first DNS name that is not a wildcard. A
/// wildcard would also let in nodes of another cluster.
fn cluster_name(identity: &Identity) -> Result<ServerName<'static>, Error> {
    let certificate = EndEntityCert::try_from(&identity.chain[0])
        .map_err(|error| CertificateError::Other(OtherError(Arc::new(error))))?;
    let name = |name: &str| ServerName::try_from(name.to_owned()).ok();
    certificate.valid_dns_names().find_map(name).ok_or_else(|| {
        Error::General(
            "the certificate has no DNS name that all nodes share, and a wildcard is not enough: \
             add one, such as larder"
                .into(),
        )
    })
}

/// For the peer port: only nodes of this cluster get in.
pub(super) fn peer_port(
    identity: &Identity,
    verifier: Arc<PeerVerifier>,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain.clone(), identity.key.clone_key())?;
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// For the client port. A client certificate is optional, because a client may have only a token.
pub(super) fn client_port(
    identity: &Identity,
    authorities: &[CertificateDer<'static>],
) -> Result<Arc<ServerConfig>, Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(authorities)?, provider())
        .allow_unauthenticated()
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain.clone(), identity.key.clone_key())?;
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// For connections to other nodes.
pub(super) fn to_peers(
    identity: &Identity,
    authorities: &[CertificateDer<'static>],
) -> Result<ClientTls, Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots(authorities)?)
        .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())?;
    config.resumption = Resumption::disabled();
    Ok(ClientTls { config: Arc::new(config), name: cluster_name(identity)? })
}

/// Accepts a certificate only if it has the cluster's name, and is valid both for a TLS client and
/// for a TLS server.
///
/// The CA may also have signed the certificates of clients, or of another cluster. The name tells
/// them apart.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    as_client: Arc<dyn ClientCertVerifier>,
    as_server: Arc<WebPkiServerVerifier>,
    name: ServerName<'static>,
}

impl PeerVerifier {
    pub(super) fn new(
        identity: &Identity,
        authorities: &[CertificateDer<'static>],
    ) -> Result<Self, Error> {
        let roots = roots(authorities)?;
        let invalid = |error: &dyn std::fmt::Display| Error::General(error.to_string());
        Ok(Self {
            as_client: WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
                .build()
                .map_err(|error| invalid(&error))?,
            as_server: WebPkiServerVerifier::builder_with_provider(roots, provider())
                .build()
                .map_err(|error| invalid(&error))?,
            name: cluster_name(identity)?,
        })
    }

    /// Whether this certificate chain is valid for a node.
    pub(super) fn admits(&self, chain: &[CertificateDer<'_>]) -> bool {
        let [certificate, intermediates @ ..] = chain else { return false };
        self.check(certificate, intermediates, UnixTime::now()).is_ok()
    }

    /// Whether this certificate chain is valid for a client, which may have any name.
    pub(super) fn admits_client(&self, chain: &[CertificateDer<'_>]) -> bool {
        let [certificate, intermediates @ ..] = chain else { return false };
        self.as_client.verify_client_cert(certificate, intermediates, UnixTime::now()).is_ok()
    }

    /// For how many days after `now` this chain is valid for a node: [`MOST_DAYS`] at most.
    pub(super) fn days_left(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> usize {
        let [certificate, intermediates @ ..] = chain else { return 0 };
        Vec::from_iter(1..=MOST_DAYS).partition_point(|days| {
            let then = now.as_secs() + days * DAY_SECONDS;
            let then = UnixTime::since_unix_epoch(Duration::from_secs(then));
            self.check(certificate, intermediates, then).is_ok()
        })
    }

    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.as_client.verify_client_cert(certificate, intermediates, now)?;
        // No OCSP response.
        let none = &[];
        self.as_server.verify_server_cert(certificate, intermediates, &self.name, none, now)?;
        Ok(())
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.as_client.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.as_client.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;

    use super::*;
    use crate::credentials::{files::Dir, key_files::KeyFiles};

    /// A certificate for these names that has signed itself.
    fn named(names: &[&str]) -> Identity {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        Identity { chain: vec![certificate.der().clone()], key }
    }

    #[test]
    fn the_cluster_is_called_by_the_first_name_that_is_no_wildcard() {
        for (names, expected) in [
            (
                &["*.larder-headless.cache.svc", "larder.cache.svc", "larder"][..],
                "larder.cache.svc",
            ),
            (&["larder", "*.cache.svc"], "larder"),
        ] {
            assert_eq!(cluster_name(&named(names)).unwrap().to_str(), expected);
        }
        for names in [&["*.larder-headless.cache.svc"][..], &["10.0.0.1"], &[]] {
            let why = cluster_name(&named(names)).unwrap_err().to_string();
            assert!(why.contains("add one, such as larder"), "{names:?}: {why}");
        }
    }

    #[test]
    fn an_error_says_what_to_do_and_stays_the_same() {
        let mut authority = CertificateParams::new(vec!["larder".into()]).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = authority.self_signed(&key).unwrap().der().clone();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let identity = Identity { chain: vec![certificate.clone()], key };
        let why = check(&identity, &[certificate]).unwrap_err();
        assert!(why.contains("CA:FALSE"), "{why}");

        let old =
            CertificateError::Other(OtherError(Arc::new(webpki::Error::UnsupportedCertVersion)));
        assert!(explained(&old.into()).contains("version 3"));
        let expired = |now| {
            let [time, not_after] =
                [now, 1_700_000_000].map(|s| UnixTime::since_unix_epoch(Duration::from_secs(s)));
            explained(&CertificateError::ExpiredContext { time, not_after }.into())
        };
        assert_eq!(expired(1_800_000_000), expired(1_800_000_010));
        assert!(expired(1_800_000_000).contains("2023-11-14T22:13:20Z: replace it"));
    }

    #[test]
    fn the_days_until_certificates_expire_are_known() {
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys");
        KeyFiles::make("larder").unwrap().write_new(&keys).unwrap();
        let identity = Dir(&keys).identity().unwrap();
        let verifier = PeerVerifier::new(&identity, &Dir(&keys).authorities().unwrap()).unwrap();
        // They expire at the beginning of the year 4096, which is this day.
        let end = 776_506;
        let left = |day: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(day * DAY_SECONDS));
            verifier.days_left(&identity.chain, now)
        };
        assert_eq!([end - 1000, end - 10, end, end + 1].map(left), [365, 10, 0, 0]);
    }
}
