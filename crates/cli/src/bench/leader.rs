//! Finds the leader of each shard of a keyspace, and keeps connections on it.
//!
//! All nodes are asked at once, because a dead node may not answer for a long time. A term has at
//! most one leader, so only the leader of a later term is a change.
//!
//! Connections that are spread over the nodes follow no leader, but leave a node that is not ready.

use std::{sync::Arc, time::Duration};

use futures::future::{join_all, select_all};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::GrpcConnection;
use crate::{
    client::{Client, ClientError, ClientKeys, Endpoint, Options, Role},
    error::{Error, Result},
    state::{DEFAULT_KEYSPACE_NAME, PartitionSet, database_id},
};

/// Time limit for a node's status.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for the first leader: a few elections.
const FIRST_LEADER: Duration = Duration::from_secs(10);

/// How often to ask each node while all calls succeed. After a leader transfer the old leader
/// forwards requests, so no call fails.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often to ask each node while calls fail.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Finds the leader of one shard by polling the status of its nodes.
#[derive(Debug)]
pub(super) struct LeaderFinder {
    client: Client,
    /// The endpoints that the user has named.
    given: Vec<Endpoint>,
    shard: u32,
    /// The shard's partitions, if the keyspace is spread.
    pub(super) partitions: PartitionSet,
    /// The addresses that the shard's members advertise. A client may not reach them.
    members: Vec<Endpoint>,
    /// The term of the last known leader.
    term: Option<u64>,
    /// Notified when a call fails.
    failures: Arc<Notify>,
}

impl LeaderFinder {
    /// One for each shard that has a part of the keyspace. There is at least one.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a wrong endpoint or keyspace; [`Error::Unavailable`] if none answers.
    pub(super) async fn of_keyspace(
        given: Vec<Endpoint>,
        keys: Option<ClientKeys>,
        keyspace: &str,
    ) -> Result<Vec<Self>> {
        // The first calls wait longer, because a NetworkPolicy admits the pod of a Job only after a
        // moment.
        let first = Options { keys, timeout: FIRST_LEADER, ..Options::default() };
        let options = Options { timeout: ANSWER_TIMEOUT, wait_for_ready: false, ..first.clone() };
        let first = Client::new(given.clone(), first).map_err(error)?;
        let client = Client::new(given.clone(), options).map_err(error)?;
        let mut shard = 0;
        if !keyspace.is_empty() {
            let all = first.keyspaces().await.map_err(error)?.keyspaces;
            let missing = || {
                Error::Invalid(format!(
                    "there is no keyspace {keyspace:?} that this client may use; see `larder \
                     keyspace list`"
                ))
            };
            let listed = all.iter().find(|one| one.name == keyspace).map(|one| one.shard);
            // An unused database is not listed.
            shard = listed.or(database_id(keyspace).map(|_| 0)).ok_or_else(missing)?;
        }
        let name = if keyspace.is_empty() { DEFAULT_KEYSPACE_NAME } else { keyspace };
        // The shards that have the keyspace, each with its partitions.
        let mut owners = Vec::new();
        if first.has_several_shards().await.map_err(error)? {
            for shard in first.shards().await.map_err(error)?.shards {
                let placed = shard.keyspaces.into_iter().find(|placed| placed.name == name);
                owners.extend(placed.map(|it| (shard.number, it.partitions.into_iter().collect())));
            }
        }
        if owners.is_empty() {
            owners.push((shard, PartitionSet::EMPTY));
        }
        let mut finders = Vec::new();
        for (shard, partitions) in owners {
            let given = given.clone();
            let (members, failures) = (Vec::new(), Arc::default());
            let mut finder = Self {
                client: first.with_timeout(ANSWER_TIMEOUT),
                given,
                shard,
                partitions,
                members,
                term: None,
                failures,
            };
            finder.refresh_members().await.map_err(error)?;
            finders.push(Self { client: client.clone(), ..finder });
        }
        Ok(finders)
    }

    /// The members of the shard.
    pub(super) fn members(&self) -> &[Endpoint] {
        &self.members
    }

    /// Waits for the first leader.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if there is no leader within ten seconds.
    pub(super) async fn first_leader(&mut self) -> Result<Endpoint> {
        let Ok((leader, term)) = timeout(FIRST_LEADER, self.next_leader()).await else {
            return Err(Error::Unavailable(format!(
                "no leader was reached within {FIRST_LEADER:?}; see `larder status`, or use \
                 --spread to \
                 measure without one"
            )));
        };
        self.term = Some(term);
        Ok(leader)
    }

    /// Waits for a leader with a later term than the last known one.
    async fn next_leader(&self) -> (Endpoint, u64) {
        let members = self.members.iter().filter(|member| !self.given.contains(member));
        let watches = self.given.iter().chain(members).map(|node| {
            Box::pin(async move {
                loop {
                    if let Ok(status) = self.client.status(node).await
                        && status.shard == self.shard
                        && status.raft.role == Role::Leader
                        && Some(status.raft.term) > self.term
                    {
                        return (node.clone(), status.raft.term);
                    }
                    sleep(RETRY_INTERVAL).await;
                    if self.term.is_some() {
                        // An error means that no call has failed.
                        let _ = timeout(POLL_INTERVAL, self.failures.notified()).await;
                    }
                }
            })
        });
        select_all(watches).await.0
    }

    /// Reads the addresses of the shard's members.
    async fn refresh_members(&mut self) -> std::result::Result<(), ClientError> {
        let members = match self.client.shards().await {
            Ok(all) => {
                let own = all.shards.into_iter().filter(|shard| shard.number == self.shard);
                own.flat_map(|shard| shard.members).collect()
            }
            // The shard may have no leader.
            Err(_) => self.client.members().await?.members,
        };
        // A member that has not reported yet has no address.
        self.members = members.iter().filter_map(|it| it.client_address.parse().ok()).collect();
        Ok(())
    }

    /// Starts a task that moves the connections to each new leader, until the result is dropped.
    pub(super) fn tracker(mut self, mut connections: Vec<GrpcConnection>) -> Tracker {
        let failures = self.failures.clone();
        let mut following = JoinSet::new();
        following.spawn(async move {
            loop {
                let (leader, term) = self.next_leader().await;
                let address = leader.to_string();
                let moved = join_all(connections.iter_mut().map(|it| it.redirect(&address))).await;
                if moved.iter().all(Result::is_ok) {
                    self.term = Some(term);
                    // Without an answer, keep the old addresses: one of them found this leader.
                    let _ = self.refresh_members().await;
                } else {
                    sleep(RETRY_INTERVAL).await;
                }
            }
        });
        Tracker { failures, _following: following }
    }
}

/// The handle of the tasks that move connections to another node. Dropping it ends them.
#[derive(Debug)]
pub(super) struct Tracker {
    failures: Arc<Notify>,
    _following: JoinSet<()>,
}

impl Tracker {
    /// Moves the connections of an endpoint to the others while it is not ready, as the libraries
    /// do. Connection *c* belongs to endpoint *c* modulo their number.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the keys cannot be used.
    pub(super) fn of_spread(
        endpoints: &[Endpoint],
        keys: Option<ClientKeys>,
        connections: &[GrpcConnection],
    ) -> Result<Self> {
        let (failures, mut following) = (Arc::<Notify>::default(), JoinSet::new());
        for (home, endpoint) in endpoints.iter().enumerate().take(connections.len()) {
            // A client for each endpoint, because the nodes need not belong to one cluster.
            let options = Options { keys: keys.clone(), discover: false, ..Options::default() };
            let client = Client::new(vec![endpoint.clone()], options).map_err(error)?;
            let own = connections.iter().skip(home).step_by(endpoints.len()).cloned().collect();
            let (client, failures) = (client.with_timeout(POLL_INTERVAL), failures.clone());
            following.spawn(stay_on_ready(client, endpoints.to_vec(), home, own, failures));
        }
        Ok(Self { failures, _following: following })
    }

    /// Starts a search for a better node after a failed call.
    pub(super) fn call_failed(&self) {
        self.failures.notify_waiters();
    }
}

/// Keeps connections on the endpoint `home` while it is ready, and else on the others that are.
async fn stay_on_ready(
    client: Client,
    endpoints: Vec<Endpoint>,
    home: usize,
    mut connections: Vec<GrpcConnection>,
    failures: Arc<Notify>,
) {
    let (client, endpoints) = (&client, &endpoints);
    let is_ready =
        |node: usize| async move { client.status(&endpoints[node]).await.is_ok_and(|it| it.ready) };
    let mut places = vec![home; connections.len()];
    loop {
        sleep(RETRY_INTERVAL).await;
        // An error means that no call has failed.
        let _ = timeout(POLL_INTERVAL, failures.notified()).await;
        let mut ready = vec![home];
        if !is_ready(home).await {
            ready = (0..endpoints.len()).filter(|node| *node != home).collect();
            let mut answers = join_all(ready.iter().copied().map(is_ready)).await.into_iter();
            ready.retain(|_| answers.next() == Some(true));
        }
        for ((connection, place), to) in
            connections.iter_mut().zip(&mut places).zip(ready.iter().cycle())
        {
            if !ready.contains(place)
                && connection.redirect(&endpoints[*to].to_string()).await.is_ok()
            {
                *place = *to;
            }
        }
    }
}

/// Converts a client's error.
pub(super) fn error(error: ClientError) -> Error {
    match error {
        ClientError::Invalid(text) => Error::Invalid(text),
        error => Error::Unavailable(error.to_string()),
    }
}
