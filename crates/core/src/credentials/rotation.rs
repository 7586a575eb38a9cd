//! Replaces credentials while a cluster runs.
//!
//! # Purpose
//! New files reach the nodes minutes apart. Two nodes must never refuse each other meanwhile. So:
//!
//! - A new CA (authority) is trusted at once.
//! - A removed CA is trusted for ten more minutes.
//! - A certificate from a new CA is presented only after five minutes, when all nodes trust the CA.
//!
//! # Not here
//! Reading the files (`files`), and the clock.

use std::time::Duration;

use tokio::time::Instant;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::{files::Identity, tls};

/// How long a removed authority is still trusted.
const TRUST_AFTER_REMOVAL: Duration = Duration::from_secs(10 * 60);
/// How long it may take until all nodes have read the same files.
const PROPAGATION_TIME: Duration = Duration::from_secs(5 * 60);

/// The CAs that this node trusts, and the certificate and private key that it presents.
pub(super) struct Rotation {
    authorities: Vec<Authority>,
    shown: Identity,
}

struct Authority {
    certificate: CertificateDer<'static>,
    /// When the CA first appeared in the files; `None` if it was there at startup.
    since: Option<Instant>,
    /// When the CA disappeared from the files.
    removed: Option<Instant>,
}

impl Rotation {
    /// Starts with these credentials.
    ///
    /// # Errors
    /// If they do not fit together.
    pub(super) fn new(
        authorities: Vec<CertificateDer<'static>>,
        identity: Identity,
    ) -> Result<Self, String> {
        tls::check(&identity, &authorities)?;
        let known = |certificate| Authority { certificate, since: None, removed: None };
        Ok(Self { authorities: authorities.into_iter().map(known).collect(), shown: identity })
    }

    /// Takes the present content of the files. Returns whether the credentials in use have changed.
    ///
    /// # Errors
    /// If the files do not fit together. Nothing changes then.
    pub(super) fn update(
        &mut self,
        authorities: Vec<CertificateDer<'static>>,
        identity: Identity,
        now: Instant,
    ) -> Result<bool, String> {
        tls::check(&identity, &authorities)?;
        let before = self.authorities.len();
        for known in &mut self.authorities {
            let is_present = authorities.contains(&known.certificate);
            known.removed = (!is_present).then(|| known.removed.unwrap_or(now));
        }
        self.authorities.retain(|known| {
            known.removed.is_none_or(|removed| now.duration_since(removed) < TRUST_AFTER_REMOVAL)
        });
        let mut changed = self.authorities.len() != before;
        for certificate in authorities {
            if !self.authorities.iter().any(|known| known.certificate == certificate) {
                self.authorities.push(Authority { certificate, since: Some(now), removed: None });
                changed = true;
            }
        }
        if identity != self.shown && self.is_known_to_all(&identity, now) {
            self.shown = identity;
            changed = true;
        }
        Ok(changed)
    }

    /// Whether a CA of this certificate has been known for so long that all nodes trust it.
    fn is_known_to_all(&self, identity: &Identity, now: Instant) -> bool {
        self.authorities.iter().any(|known| {
            known.since.is_none_or(|since| now.duration_since(since) >= PROPAGATION_TIME)
                && tls::check(identity, std::slice::from_ref(&known.certificate)).is_ok()
        })
    }

    /// The authorities to trust.
    pub(super) fn trusted(&self) -> Vec<CertificateDer<'static>> {
        self.authorities.iter().map(|known| known.certificate.clone()).collect()
    }

    /// The certificate to present, with its private key.
    pub(super) fn shown(&self) -> &Identity {
        &self.shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::{files::Dir, key_files::KeyFiles};

    fn keys() -> (Vec<CertificateDer<'static>>, Identity) {
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys");
        KeyFiles::make("larder").unwrap().write_new(&keys).unwrap();
        (Dir(&keys).authorities().unwrap(), Dir(&keys).identity().unwrap())
    }

    #[test]
    fn two_nodes_never_refuse_each_other_while_files_spread() {
        let ((old, old_identity), (new, new_identity)) = (keys(), keys());
        let mut node = Rotation::new(old.clone(), old_identity.clone()).unwrap();
        let begin = Instant::now();
        let minutes = |minutes: u64| begin + Duration::from_secs(60 * minutes);
        let mut state = |at| {
            node.update(new.clone(), new_identity.clone(), minutes(at)).unwrap();
            let trusts = |authority| node.trusted().contains(authority);
            (trusts(&old[0]), trusts(&new[0]), *node.shown() == new_identity)
        };
        assert_eq!(state(0), (true, true, false));
        assert_eq!(state(4), (true, true, false), "another node may not have the files yet");
        assert_eq!(state(5), (true, true, true));
        assert_eq!(state(9), (true, true, true));
        assert_eq!(state(10), (false, true, true));
    }

    #[test]
    fn files_that_do_not_fit_change_nothing() {
        let ((old, old_identity), (new, new_identity)) = (keys(), keys());
        assert!(Rotation::new(old.clone(), new_identity.clone()).is_err());
        let mut node = Rotation::new(old.clone(), old_identity.clone()).unwrap();
        let key_of_another =
            Identity { chain: new_identity.chain.clone(), key: old_identity.key.clone_key() };
        let now = Instant::now();
        assert!(node.update(new.clone(), old_identity.clone(), now).is_err());
        assert!(node.update(new, key_of_another, now).is_err());
        assert_eq!(node.trusted(), old);
        assert!(*node.shown() == old_identity);
        assert_eq!(node.update(old, old_identity, now), Ok(false));
    }
}
