//! Copies the cluster's credentials (TLS certificates and tokens) from a Kubernetes Secret into
//! `--keys-dir`, and keeps the copy up to date.
//!
//! The first node creates the Secret, so an installation needs no preparation. If an operator
//! deletes the Secret, the next node to notice creates new credentials, which also accept the
//! previous ones (`credentials::rotation`). If an operator sets its key `rotate`, the next node
//! takes that step of a rotation ([`KeyFiles::rotated`]).

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use tokio::time::{interval, sleep};

use crate::{
    credentials::KeyFiles,
    error::{Error, Result},
    kubernetes::KeysSecret,
};

/// How often the Secret is read.
const READ_INTERVAL: Duration = Duration::from_secs(60);
/// The pause before a node without credentials reads the Secret again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The Secret and its copy.
pub(super) struct CredentialsCopy {
    pub(super) secret: Arc<dyn KeysSecret>,
    /// The credentials directory (`--keys-dir`).
    pub(super) dir: PathBuf,
    /// The name in certificates that this node makes.
    pub(super) tls_name: String,
    /// The hosts of the nodes in these certificates.
    pub(super) hosts: Vec<String>,
}

impl CredentialsCopy {
    /// Waits until the directory has credentials. The copy from an earlier start is enough.
    pub(super) async fn wait(&self) {
        let mut last = None;
        while let Err(error) = self.copy().await {
            if self.copied().await.is_some() {
                tracing::warn!(%error, "cannot read the Secret with the credentials; using the \
                                        last copy");
                return;
            }
            if last.as_ref() != Some(&error) {
                tracing::error!(%error, "waiting for the Secret with the credentials");
            }
            last = Some(error);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Copies the Secret every `READ_INTERVAL`, until the task is aborted.
    pub(super) async fn follow(self) {
        let mut reads = interval(READ_INTERVAL);
        loop {
            reads.tick().await;
            if let Err(error) = self.copy().await {
                tracing::warn!(%error, "cannot read the Secret with the credentials; using the \
                                        last copy");
            }
        }
    }

    /// Copies the Secret once. Makes it if it does not exist.
    async fn copy(&self) -> Result<()> {
        let unavailable = |error: &dyn std::fmt::Display| Error::Unavailable(error.to_string());
        let copied = self.copied().await;
        let mut keys = self.secret.read().await.map_err(|error| unavailable(&error))?;
        if keys.is_none() {
            let mut made = KeyFiles::make_for(&self.tls_name, &self.hosts)?;
            if let Some(last) = &copied {
                made = made.also_accept(last);
            }
            self.secret.create(&made).await.map_err(|error| unavailable(&error))?;
            tracing::info!(
                "created the Secret with the credentials, unless another node was faster"
            );
            keys = self.secret.read().await.map_err(|error| unavailable(&error))?;
        }
        if let Some(present) = &keys
            && self.rotate(present).await
        {
            keys = self.secret.read().await.map_err(|error| unavailable(&error))?;
        }
        let keys = keys
            .ok_or_else(|| unavailable(&"the Secret with the credentials was deleted"))?
            .in_use();
        if Some(&keys) == copied.as_ref() {
            return Ok(());
        }
        let dir = self.dir.clone();
        let written = tokio::task::spawn_blocking(move || keys.write(&dir)).await;
        written.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| {
            unavailable(&format!("cannot write the credentials to {}: {error}", self.dir.display()))
        })
    }

    /// Takes the step of a rotation that the Secret asks for. Returns whether it may have changed.
    async fn rotate(&self, present: &KeyFiles) -> bool {
        let next = present.rotated(|| KeyFiles::make_for(&self.tls_name, &self.hosts));
        let next = next.inspect_err(|error| tracing::error!(%error, "the credentials stay"));
        let Ok(Some(next)) = next else { return false };
        match self.secret.replace(present, &next).await {
            Ok(()) => tracing::info!("rotated the credentials, unless another node was faster"),
            Err(error) => tracing::warn!(%error, "this node has not rotated the credentials"),
        }
        true
    }

    /// The credentials in the directory.
    async fn copied(&self) -> Option<KeyFiles> {
        let dir = self.dir.clone();
        tokio::task::spawn_blocking(move || KeyFiles::read(&dir)).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use parking_lot::Mutex;

    use super::*;
    use crate::{credentials::NodeKeys, kubernetes::ApiError};

    /// A Secret, and whether the API server answers.
    #[derive(Debug)]
    struct Fake(Mutex<(Option<KeyFiles>, bool)>);

    #[async_trait]
    impl KeysSecret for Fake {
        async fn read(&self) -> Result<Option<KeyFiles>, ApiError> {
            let (keys, answers) = self.0.lock().clone();
            if answers { Ok(keys) } else { Err(ApiError::Unreachable("down".into())) }
        }

        async fn replace(&self, before: &KeyFiles, after: &KeyFiles) -> Result<(), ApiError> {
            if let Some(keys) = self.0.lock().0.as_mut().filter(|keys| *keys == before) {
                *keys = after.clone();
            }
            Ok(())
        }

        async fn create(&self, keys: &KeyFiles) -> Result<(), ApiError> {
            self.0.lock().0.get_or_insert_with(|| keys.clone());
            Ok(())
        }
    }

    fn fake() -> Arc<Fake> {
        Arc::new(Fake(Mutex::new((None, true))))
    }

    fn node(secret: &Arc<Fake>, dir: &tempfile::TempDir) -> CredentialsCopy {
        let tls_name = "larder.cache.svc".into();
        let (dir, hosts) = (dir.path().to_owned(), vec!["*.larder-headless.cache.svc".into()]);
        CredentialsCopy { secret: secret.clone(), dir, tls_name, hosts }
    }

    #[tokio::test(start_paused = true)]
    async fn all_nodes_get_the_keys_of_the_first() {
        let secret = fake();
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let nodes = dirs.each_ref().map(|dir| node(&secret, dir));
        tokio::join!(nodes[0].wait(), nodes[1].wait());
        let first = KeyFiles::read(dirs[0].path()).unwrap();
        let opened = NodeKeys::open(dirs[0].path()).unwrap();
        for (host, fits) in [
            ("larder.cache.svc", true),
            ("larder-1.larder-headless.cache.svc", true),
            ("larder-1.other.cache.svc", false),
        ] {
            assert_eq!(opened.are_for(host), fits, "{host}");
        }
        assert_eq!(KeyFiles::read(dirs[1].path()).unwrap(), first);

        // Without the API server, a restarted node uses its copy.
        secret.0.lock().1 = false;
        nodes[0].wait().await;

        // An operator deletes the Secret to replace the keys.
        *secret.0.lock() = (None, true);
        for node in &nodes {
            node.copy().await.unwrap();
        }
        let second = KeyFiles::read(dirs[0].path()).unwrap();
        assert!(second != first);
        assert!(second.texts()["token"].ends_with(&first.texts()["token"]));
        assert_eq!(KeyFiles::read(dirs[1].path()).unwrap(), second);

        // An operator asks for new tokens, and both nodes notice it.
        let step = ("rotate".into(), "add-tokens".into());
        let asked = second.texts().clone().into_iter().chain([step]);
        secret.0.lock().0 = Some(asked.collect());
        let (one, other) = tokio::join!(nodes[0].copy(), nodes[1].copy());
        one.and(other).unwrap();
        let third = KeyFiles::read(dirs[0].path()).unwrap();
        assert_eq!(third.texts()["ca.crt"], second.texts()["ca.crt"]);
        let added = third.texts()["token"].strip_prefix(&second.texts()["token"]);
        assert_eq!(added.map(|text| text.lines().count()), Some(1));
        assert_eq!(KeyFiles::read(dirs[1].path()).unwrap(), third);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_without_keys_waits_for_the_api_server() {
        let secret = fake();
        secret.0.lock().1 = false;
        let dir = tempfile::tempdir().unwrap();
        let node = node(&secret, &dir);
        let waiting = tokio::spawn(async move { node.wait().await });
        tokio::time::advance(RETRY_INTERVAL * 10).await;
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished() && KeyFiles::read(dir.path()).is_none());
        secret.0.lock().1 = true;
        waiting.await.unwrap();
        assert!(KeyFiles::read(dir.path()).is_some());
    }
}
