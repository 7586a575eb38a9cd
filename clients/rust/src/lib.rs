//! The Rust client: [`Client`].
//!
//! # Guarantees
//! * A write is retried only if it certainly was not applied. If that is unknown, the call returns
//!   [`ClientError::OutcomeUnknown`] and the caller decides.
//! * A write through [`Client::exactly_once`] is retried until its outcome is known or its deadline
//!   passes. It is applied once.
//! * A read moves on to another endpoint when one fails, within the deadline. So does a write in a
//!   session. Both also leave a node that reports that it is not ready (`readiness`).
//! * Every call ends at its deadline ([`Options::timeout`]). The node learns the deadline too
//!   (`grpc-timeout`). A loader, and the wait for another client's load or lock, do not count.
//! * Any future may be dropped. Its lock or lease is released in the background (`claim`), and
//!   later calls still find a ready node (`health`).
//! * One reachable endpoint is enough to find the rest of the cluster.
//!
//! # How a call flows
//! `ops`, `txn`, `scan`, `watch`, `lock`, `fill` and `keyspaces` build the request. `session`
//! numbers it, `retry` sends it attempt by attempt, `pool` picks the endpoint and keeps the
//! connections, and `error` works out what a failure proves. `near` keeps values in this process.
//! The calls of `fill` run in `loading`, share a `flight`, and skip a failed shard by `breaker`.
//!
//! Writes and linearizable reads go to the leader, because any other node would have to forward
//! them. The client learns the leader from the member list on connecting, from error details, and
//! from a refresh every few seconds while calls are made. With several shards, it also learns where
//! each keyspace lives, and prefers the leader of that shard (`placement`).
//!
//! With [`Options::keys`], every connection uses TLS and shows a token.
//!
//! # Example
//! ```no_run
//! use larder_client::{Client, ClientError, Endpoint, Options};
//!
//! # async fn example() -> Result<(), ClientError> {
//! let endpoints = Endpoint::list("127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420")?;
//! let client = Client::new(endpoints, Options::default())?;
//! let set = client.set("greeting", "hello").await?;
//! let got = client.get("greeting").await?;
//! assert_eq!(got.found.map(|found| found.version), Some(set.version));
//! match client.increment("visits", 1).await {
//!     Ok(sum) => println!("{} visits", sum.value),
//!     Err(error) if error.is_outcome_unknown() => println!("counted or not: {error}"),
//!     Err(error) => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```

mod any;
mod backup;
mod breaker;
mod claim;
mod cluster;
mod elements;
mod endpoint;
mod error;
mod events;
mod fill;
mod flight;
mod health;
mod key_samples;
mod keyed;
mod keyspaces;
mod link;
mod loading;
mod lock;
mod lock_holder;
mod near;
mod near_entries;
mod ops;
mod pipeline;
mod placement;
mod pool;
mod random;
mod readiness;
mod remote;
mod retry;
mod scan;
#[cfg(feature = "server")]
mod server_error;
mod session;
mod sessions;
mod shards;
mod storing;
mod txn;
mod types;
mod watch;
mod window;

pub mod proto;

// Shared with the server. They may change at any time.
#[doc(hidden)]
pub mod credentials;
#[doc(hidden)]
pub mod details;
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod text;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

pub use any::{AnyEntry, AnyValue};
pub use backup::{Backup, BackupScope};
pub use cluster::{Digest, EndpointStatus, Members, NodeStatus, Recovered, RecoveryPlan, Usage};
pub use elements::{Edit, Element, ElementsResult, ElementsType, Look, Part, TakeOptions};
pub use endpoint::Endpoint;
pub use error::{Applied, ClientError, LeaderHint, Refusal, never_taken};
pub use events::{Events, EventsItem, EventsOptions};
pub use fill::{FillOptions, Filling, LoadStats};
pub use key_samples::{BusyKey, KeySample, LargeKey};
pub use keyspaces::{Keyspace, KeyspaceChange, KeyspaceOptions, Keyspaces, Limits};
pub use lock::{Lock, LockOptions};
pub use lock_holder::LockHolder;
pub use near::{NearCache, NearOptions, NearStats};
pub use pipeline::{Pipeline, PipelineBroken, PipelineOptions, Sent};
pub use scan::{Page, PageToken, Scan};
pub use sessions::{OpenSession, Sessions};
pub use shards::{
    KeyspaceMove, MissingKeyspace, PlacedKeyspace, Shard, Shards, SpreadOptions, SpreadProgress,
};
pub use txn::{Compare, Txn, TxnResult};
pub use types::{
    BatchOutcome, BatchResult, DeleteOptions, DeleteResult, DeletedMany, Entry, GetResult, Hash,
    Header, IncrementOptions, IncrementResult, Operation, ScanOptions, SetOptions, SetResult,
    TouchResult, Ttl, TtlChange, Versioned,
};
pub use watch::{Change, Origin, Reason, Watch, WatchOptions};

pub use credentials::ClientKeys;
pub use larder_terms::{Condition, Consistency, Event, NodeRef, Policy, Position, Relation};
pub use node::{Member, RaftStatus, Role};

#[doc(hidden)]
pub use larder_terms::{self as terms, slots};
#[doc(hidden)]
pub use remote::credentials;

use pool::Pool;
use remote::Lane;
use session::ShardSessions;

/// Client settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The keys: whom to trust, and the token to show. `None` connects without TLS.
    pub keys: Option<ClientKeys>,
    /// Time limit for a call, including retries. For a scan: the longest wait for the next answer.
    /// It counts neither a loader nor the wait for another client's load or lock.
    pub timeout: Duration,
    /// Time limit for connecting, and again for the node's first answer on the new connection.
    /// New calls avoid a node that is silent for half of this time.
    pub connect_timeout: Duration,
    /// Connections per endpoint, 1 to 64. Calls use them in turn.
    pub connections: usize,
    /// Keep trying until the deadline if no endpoint can be reached. Otherwise a call fails once it
    /// has tried every endpoint.
    pub wait_for_ready: bool,
    /// Also use the client addresses that the members report, not only the given endpoints.
    pub discover: bool,
    /// Spread linearizable reads over all nodes instead of sending them to the leader.
    pub spread_reads: bool,
    /// How often to look up the leader while calls are made: leadership can move without any call
    /// failing. The client asks more often while it knows no leader.
    pub refresh: Duration,
    /// The longest wait before the second round of attempts. It doubles with every round, and each
    /// wait is a random part of it.
    pub backoff: Duration,
    /// The upper limit of that wait.
    pub max_backoff: Duration,
    /// Idle time after which the cluster forgets a session of [`Client::exactly_once`]: 1 s to 24
    /// h.
    pub session_idle: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            keys: None,
            timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(2),
            connections: 1,
            wait_for_ready: true,
            discover: true,
            spread_reads: false,
            refresh: Duration::from_secs(5),
            backoff: Duration::from_millis(20),
            max_backoff: Duration::from_secs(1),
            session_idle: Duration::from_secs(600),
        }
    }
}

/// A client of one cluster. Clones are cheap and share the connections.
///
/// It connects on first use and needs a tokio runtime.
#[derive(Debug, Clone)]
pub struct Client {
    pool: Arc<Pool>,
    timeout: Duration,
    /// Empty means `default`.
    keyspace: Arc<str>,
    /// Numbers the writes that are applied exactly once.
    session: Option<Arc<ShardSessions>>,
    lane: Lane,
    local: Arc<Local>,
}

/// What a client and its clones keep in this process, besides the connections.
#[derive(Debug, Default)]
struct Local {
    flights: flight::Flights,
    breaker: breaker::Breaker,
    counts: fill::Counts,
    near: near::NearCaches,
    /// See [`Client::set_restored_metadata`].
    restored_metadata: AtomicU32,
}

impl Client {
    /// Creates a client for the cluster that these endpoints belong to. It does not connect yet.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if there is no endpoint or an option is out of range.
    pub fn new(endpoints: Vec<Endpoint>, options: Options) -> Result<Self, ClientError> {
        if endpoints.is_empty() {
            return Err(ClientError::Invalid(
                "no endpoint given; pass at least one, for example 127.0.0.1:7400".into(),
            ));
        }
        if !(1..=64).contains(&options.connections) {
            return Err(ClientError::Invalid(format!(
                "cannot open {} connections per endpoint; choose 1 to 64",
                options.connections
            )));
        }
        if options.timeout.is_zero() || options.connect_timeout.is_zero() {
            return Err(ClientError::Invalid("the timeout is 0; choose a longer one".into()));
        }
        let timeout = options.timeout;
        if !(Duration::from_secs(1)..=Duration::from_secs(24 * 3600))
            .contains(&options.session_idle)
        {
            return Err(ClientError::Invalid(format!(
                "the session idle time is {:?}; choose 1 s to 24 h",
                options.session_idle
            )));
        }
        Ok(Self {
            pool: Arc::new(Pool::new(endpoints, options)),
            timeout,
            keyspace: Arc::default(),
            session: None,
            lane: Lane::Calls,
            local: Arc::default(),
        })
    }

    /// Returns this client with another timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns this client with another keyspace for its data operations.
    ///
    /// If the keyspace does not exist, those operations fail ([`ClientError::is_no_keyspace`]).
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Self {
        Self { keyspace: name.into(), ..self.clone() }
    }

    /// Makes this client and its clones send [`terms::RESTORED_METADATA_HEADER`], unless `bytes`
    /// is 0.
    #[doc(hidden)]
    pub fn set_restored_metadata(&self, bytes: u32) {
        self.local.restored_metadata.store(bytes, Ordering::Relaxed);
    }

    fn keyspace_or_default(&self) -> Arc<str> {
        if self.keyspace.is_empty() { "default".into() } else { Arc::clone(&self.keyspace) }
    }

    /// This client with other connections, for calls that wait for other clients.
    fn waiting(&self) -> Self {
        Self { lane: Lane::Waiting, ..self.clone() }
    }

    /// The endpoints that the client was created with.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.pool.configured()
    }
}
