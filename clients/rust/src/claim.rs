//! What locks and fills share: a token that is always released, and a wait for other clients.
//!
//! A *fill* loads a missing key under a lease (stampede protection). The cluster identifies the
//! holder of a lock or of a fill lease by a *token*.
//!
//! A lost token blocks all other clients until its TTL ends. So a request that may return a token
//! runs in a task of its own, which outlives a cancelled caller and a short timeout. The task puts
//! the token into a [`Claim`] at once, and whoever drops the claim releases the token.

use std::{panic, time::Duration};

use bytes::Bytes;
use tokio::{
    runtime::Handle,
    task::JoinHandle,
    time::{Instant, sleep},
};
use tonic::Code;

use super::{Client, ClientError, ElementsType, Look, Part, keyed::Keyed, retry::Kind};
use crate::proto::v1::{self as pb, keep_fill_request::Action};

/// The least timeout for getting, renewing and releasing a token. It outlasts an election.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// The least pause between two probes of `while_available`.
const LEAST_PROBE_PAUSE: Duration = Duration::from_millis(250);
/// A lock or a lease is renewed this many times within its TTL.
pub(super) const RENEWALS: u32 = 3;

/// What a token stands for.
#[derive(Debug, Clone, Copy)]
pub(super) enum ClaimKind {
    /// A lock, or a position in its queue.
    Lock,
    /// The lease for filling a key.
    Fill,
}

/// A token. Dropping the claim releases the token in the background.
pub(super) struct Claim {
    client: Client,
    kind: ClaimKind,
    /// The name of the lock, or the key to fill.
    pub(super) name: Bytes,
    /// 0 if there is nothing to release.
    pub(super) token: u64,
    /// A thread outside of the runtime may drop the claim.
    runtime: Handle,
}

impl Claim {
    pub(super) fn new(client: &Client, kind: ClaimKind, name: Bytes, token: u64) -> Self {
        Self { client: client.clone(), kind, name, token, runtime: Handle::current() }
    }

    /// Takes the token, which is then not released.
    pub(super) fn take(&mut self) -> u64 {
        std::mem::take(&mut self.token)
    }

    /// Releases the token now. If that fails or is cancelled, it continues in the background.
    pub(super) async fn release(mut self) -> Result<(), ClientError> {
        let released = self.client.release(self.kind, self.name.clone(), self.token).await;
        if released.as_ref().map_or_else(ClientError::is_not_held, |()| true) {
            self.take();
        }
        released
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.token != 0 {
            // The session may be closed by now.
            let client = Client { session: None, ..self.client.in_background() };
            let (kind, name, token) = (self.kind, self.name.clone(), self.token);
            // If this fails, the token ends with its TTL.
            self.runtime.spawn(async move {
                let deadline = Instant::now() + client.timeout;
                while client
                    .release(kind, name.clone(), token)
                    .await
                    .is_err_and(|error| error.is_outcome_unknown() && Instant::now() < deadline)
                {
                    sleep(client.pool.options.backoff).await;
                }
            });
        }
    }
}

/// The task that renews a lock or a lease. Dropping this handle aborts the task.
pub(super) struct Renewal(pub(super) JoinHandle<()>);

impl Drop for Renewal {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a request to its end, even if the caller is cancelled. Its result is then dropped.
pub(super) async fn uncancelled<T: Send + 'static>(
    request: impl Future<Output = Result<T, ClientError>> + Send + 'static,
) -> Result<T, ClientError> {
    match tokio::spawn(request).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => panic::resume_unwind(error.into_panic()),
        Err(_) => Err(ClientError::OutcomeUnknown("the runtime has stopped".into())),
    }
}

/// Whether an error says that the cluster cannot serve calls at present.
pub(super) fn is_outage(error: &ClientError) -> bool {
    error.is_unavailable() || matches!(error.code(), Code::Unknown | Code::Internal)
}

impl Client {
    /// This client with a timeout of at least `BACKGROUND_TIMEOUT`.
    pub(super) fn in_background(&self) -> Self {
        self.with_timeout(self.timeout.max(BACKGROUND_TIMEOUT))
    }

    /// Waits for `call`, which may wait for other clients and so has no timeout. Meanwhile probes
    /// the cluster with reads of `key`, and fails once a probe shows an outage.
    pub(super) async fn while_available<T>(
        &self,
        key: &Bytes,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let outage = async {
            // The first probe times out one client timeout after the call began.
            sleep(self.timeout / 4).await;
            let mut client = self.with_timeout(self.timeout / 4 * 3);
            loop {
                // Unlike a Get, a count transfers no value. WRONG_TYPE is as good as any response.
                let count = Look::Count(Part::Places(0, 0));
                // Boxed, because few calls get here.
                match Box::pin(client.look(key.clone(), ElementsType::List, count)).await {
                    Err(error) if is_outage(&error) => return error,
                    _ => sleep(LEAST_PROBE_PAUSE.max(self.timeout / 2)).await,
                }
                client.timeout = self.timeout;
            }
        };
        tokio::select! {
            biased;
            result = call => result,
            error = outage => Err(error),
        }
    }

    /// Renews or ends the lease of a fill.
    pub(super) async fn keep_fill(
        &self,
        key: Bytes,
        fill_token: u64,
        action: Action,
    ) -> Result<(), ClientError> {
        let keyspace = self.keyspace.to_string();
        let request = pb::KeepFillRequest { key, keyspace, fill_token, action: Some(action) };
        // Another attempt does no harm.
        self.call(Kind::Read, request.leader(), request).await.map(drop)
    }

    async fn release(&self, kind: ClaimKind, name: Bytes, token: u64) -> Result<(), ClientError> {
        match kind {
            ClaimKind::Lock => {
                let keyspace = self.keyspace.to_string();
                let request = pb::UnlockRequest { name, keyspace, token, session: None };
                self.write(request).await.map(drop)
            }
            ClaimKind::Fill => self.keep_fill(name, token, Action::End(true)).await,
        }
    }
}
