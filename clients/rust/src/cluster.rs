//! Administration of nodes: status, state digests, recovery, leader transfer and membership.
//!
//! A request about one node goes only to that node (`ask_one`). The other requests fail over like
//! any call (`retry`).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::{
    Client, ClientError, Endpoint, Header, Member, NodeRef, RaftStatus, Role, Shard,
    error::{Failure, classify},
    pool::Prefer,
    remote::{ConnectFailure, Remote},
    retry::{Kind, read_answer, unary},
};
use crate::{
    net::UnaryCall,
    proto::{Unary, v1 as pb},
};

/// The least timeout for listing the shards. A node waits one second for an unreachable shard, and
/// one attempt gets only half of the timeout.
const LEAST_LIST_TIMEOUT: Duration = Duration::from_secs(4);

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node that answered, and its revision.
    pub header: Header,
    /// Its Raft status.
    pub raft: RaftStatus,
    /// Number of keys.
    pub keys: u64,
    /// Counted bytes of keys and values.
    pub bytes: u64,
    /// Rolling hash of the state after the last applied entry.
    pub state_hash: u64,
    /// Whether the node takes client traffic.
    pub ready: bool,
    /// Why the node is not ready: one line for each failed check.
    pub not_ready_because: Vec<String>,
    /// The node's release.
    pub release: String,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The highest feature level that this release supports.
    pub feature_level_offered: u32,
    /// The node's memory limit in bytes; 0 means none.
    pub memory_limit_bytes: u64,
    /// The incarnation, a UUID.
    pub incarnation: String,
    /// How often the node has started on its data directory.
    pub boot_counter: u64,
    /// Bytes of log and snapshots on disk.
    pub disk_bytes: u64,
    /// For how many milliseconds the node's disk has not answered; 0 while it works.
    pub disk_hung_ms: u64,
    /// The number of the node's shard.
    pub shard: u32,
    /// How many shards there are; at least 1.
    pub shards: u32,
    /// The id of the shard's own cluster. With one shard, the header has the same.
    pub shard_cluster_id: String,
    /// What the node has used, if it reports that.
    pub usage: Option<Usage>,
    /// The node has every write that was acknowledged longer ago than this, plus the network delay.
    /// `None` if the node cannot tell.
    pub staleness: Option<Duration>,
}

/// What a node has used since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Its CPU time.
    pub cpu_time: Duration,
    /// How many CPUs it may use.
    pub cpus: u32,
    /// The syncs of its log.
    pub syncs: u64,
    /// Their total time.
    pub sync_time: Duration,
    /// The entries that it has proposed as the leader.
    pub entries: u64,
    /// The commands in them.
    pub commands: u64,
}

/// The members of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// The node that answered.
    pub header: Header,
    /// Sorted by name.
    pub members: Vec<Member>,
}

/// The new cluster that a recovery created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The new cluster's id.
    pub cluster_id: String,
    /// Its revision, which continues the old cluster's.
    pub revision: u64,
    /// The number of keys that the node held.
    pub keys: u64,
    /// The log index at which the new cluster starts.
    pub last_log_index: u64,
}

/// What a recovery would keep.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The number of keys that the new cluster would serve.
    pub keys: u64,
    /// The keyspaces that would begin empty: they have come to the node's shard, but their data
    /// have not reached the node.
    pub empty_keyspaces: Vec<String>,
    /// The shards that do not answer. Keyspaces that came from them may begin empty, too.
    pub silent_shards: Vec<u32>,
    /// For each spread keyspace in `empty_keyspaces`, the partitions that would begin empty.
    pub empty_partitions: Vec<(String, Vec<u8>)>,
}

/// A digest of a node's whole replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    /// The index of the last log entry that the state has applied.
    pub index: u64,
    /// Equal on all members of a shard at this index.
    pub value: u64,
}

/// The status of one endpoint, or why it is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointStatus {
    /// `host:port`; empty for a member whose client address is unknown.
    pub endpoint: String,
    /// Whether the client was created with this endpoint. The others come from the member list.
    pub configured: bool,
    /// The node at this endpoint, as reported by itself or by the members.
    pub node: Option<NodeRef>,
    /// The shard of that node, if it is known.
    pub shard: Option<u32>,
    /// The node's answer, or the error.
    pub result: Result<NodeStatus, ClientError>,
}

impl Client {
    /// Gets the status of one node. Works without a leader.
    ///
    /// # Errors
    /// If the node cannot be reached or does not answer in time.
    pub async fn status(&self, endpoint: &Endpoint) -> Result<NodeStatus, ClientError> {
        Ok(self.ask_one(endpoint, Kind::Read, pb::StatusRequest {}).await?.into())
    }

    /// Gets a digest of one node's state, after the first log entry that reaches a time of the
    /// replicated clock. Without such an entry for 2 s, the node takes its current state.
    ///
    /// To compare members, give them all one time, about a second after [`Header::clock_ms`]. The
    /// node reads all its data, so use a long timeout.
    ///
    /// # Errors
    /// If the node cannot be reached, has passed that time, or is busy with another digest.
    pub async fn digest(&self, endpoint: &Endpoint, clock_ms: i64) -> Result<Digest, ClientError> {
        let answer = self.ask_one(endpoint, Kind::Read, pb::DigestRequest { clock_ms }).await?;
        Ok(Digest { index: answer.index, value: answer.digest })
    }

    /// Asks the node at one endpoint what [`Client::recover`] would keep. Nothing changes.
    ///
    /// # Errors
    /// If the node refuses or cannot be reached.
    pub async fn plan_recovery(&self, endpoint: &Endpoint) -> Result<RecoveryPlan, ClientError> {
        let pb::PlanRecoveryResponse {
            keys, empty_keyspaces, silent_shards, empty_partitions, ..
        } = self.ask_one(endpoint, Kind::Read, pb::PlanRecoveryRequest {}).await?;
        let empty_partitions =
            empty_partitions.into_iter().map(|one| (one.keyspace, one.partitions.into())).collect();
        Ok(RecoveryPlan { keys, empty_keyspaces, silent_shards, empty_partitions })
    }

    /// Turns the node at one endpoint into a new cluster with a single member, keeping all its
    /// data.
    ///
    /// `cluster_id` must be the node's [`NodeStatus::shard_cluster_id`], as a confirmation. The
    /// node restarts right afterwards.
    ///
    /// # Errors
    /// If the node refuses or cannot be reached. If the outcome is unknown, call [`Client::status`]
    /// and compare that id.
    pub async fn recover(
        &self,
        endpoint: &Endpoint,
        cluster_id: &str,
    ) -> Result<Recovered, ClientError> {
        let request = pb::RecoverRequest { cluster_id: cluster_id.to_owned() };
        let answer = self.ask_one(endpoint, Kind::Write, request).await?;
        Ok(Recovered {
            cluster_id: answer.cluster_id,
            revision: answer.revision,
            keys: answer.keys,
            last_log_index: answer.last_log_index,
        })
    }

    /// Sends one request to one endpoint. A read is retried once on a new connection, because the
    /// existing one may have gone stale.
    pub(super) async fn ask_one<Q: Unary>(
        &self,
        endpoint: &Endpoint,
        kind: Kind,
        request: Q,
    ) -> Result<Q::Answer, ClientError> {
        let answer = self.exchange_with_endpoint(endpoint, kind, unary(&request)).await?;
        read_answer(kind, answer)
    }

    /// Sends an encoded request to one endpoint. Retries at most once, on a new connection: after a
    /// token rotation, if the request was not sent, or if the connection broke during a read.
    async fn exchange_with_endpoint(
        &self,
        endpoint: &Endpoint,
        kind: Kind,
        call: UnaryCall,
    ) -> Result<Bytes, ClientError> {
        let known = self
            .pool
            .order(Prefer::First, "")
            .into_iter()
            .find(|remote| remote.endpoint == *endpoint);
        let remote = known.unwrap_or_else(|| Arc::new(Remote::new(endpoint.clone(), false, 1)));
        let deadline = Instant::now() + self.timeout;
        let sentence = || format!("{endpoint} did not respond within {:?}", self.timeout);
        let unreached = || ClientError::DeadlineExceeded(sentence());
        let late = || match kind {
            Kind::Read => unreached(),
            Kind::Write | Kind::Once => ClientError::OutcomeUnknown(sentence()),
        };
        let mut may_retry = true;
        loop {
            let connected = timeout_at(deadline, self.pool.connection(&remote, self.lane))
                .await
                .map_err(|_| unreached())?;
            let connection = connected.map_err(|failure| match failure {
                ConnectFailure::Unreachable(why) => ClientError::Unreachable(why),
                ConnectFailure::Refused(refusal) => ClientError::Refused(refusal),
                ConnectFailure::Wrong(error) => error,
            })?;
            let left = deadline.saturating_duration_since(Instant::now());
            let sent = call.clone().send(connection.channel.clone(), Some(left));
            let failure = match timeout_at(deadline, sent).await.map_err(|_| late())? {
                Ok(answer) => return Ok(answer),
                Err(status) => classify(&status),
            };
            let (error, is_safe_to_retry) = match failure {
                Failure::Answered(refusal)
                    if may_retry && connection.shows_old_token(&refusal, &self.pool.options) =>
                {
                    connection.replace();
                    may_retry = false;
                    continue;
                }
                Failure::Answered(refusal) => return Err(ClientError::Refused(Box::new(refusal))),
                Failure::TimedOut => return Err(late()),
                Failure::NotSent(why) => {
                    (ClientError::Unreachable(format!("{endpoint}: {why}")), true)
                }
                Failure::Broken(why) if kind == Kind::Write => (
                    ClientError::OutcomeUnknown(format!(
                        "the connection to {endpoint} broke after the request was sent ({why})"
                    )),
                    false,
                ),
                Failure::Broken(why) => (ClientError::Broken(format!("{endpoint}: {why}")), true),
            };
            connection.discard();
            if !may_retry || !is_safe_to_retry {
                return Err(error);
            }
            may_retry = false;
        }
    }

    /// Gets the status of every endpoint and of every other known member, of all shards. The result
    /// includes those that do not answer, with the reason.
    pub async fn status_all(&self) -> Vec<EndpointStatus> {
        let configured = self.pool.configured();
        let mut all =
            join_all(configured.into_iter().map(|endpoint| self.endpoint_status(endpoint, true)))
                .await;
        if all.iter().all(|one| one.result.is_err()) {
            return all;
        }
        let mut answered = all.iter().filter_map(|one| one.result.as_ref().ok());
        let members = self.all_members(answered.any(|status| status.shards > 1)).await;
        // Collect the members that no configured endpoint leads to, and query them too.
        let mut further = Vec::new();
        for (shard, member) in members.unwrap_or_default() {
            if all.iter().any(|one| one.node.as_ref().is_some_and(|node| node.id == member.node.id))
            {
                continue;
            }
            if let Some(asked) = all.iter_mut().find(|one| one.endpoint == member.client_address) {
                asked.node = Some(member.node);
                asked.shard = asked.shard.or(Some(shard));
                continue;
            }
            further.push((shard, member));
        }
        let further = further.into_iter().map(|(shard, member)| async move {
            match member.client_address.parse::<Endpoint>() {
                Ok(endpoint) => {
                    let asked = self.endpoint_status(endpoint, false).await;
                    let shard = asked.shard.or(Some(shard));
                    EndpointStatus { node: asked.node.or(Some(member.node)), shard, ..asked }
                }
                Err(_) => EndpointStatus {
                    endpoint: member.client_address,
                    configured: false,
                    node: Some(member.node),
                    shard: Some(shard),
                    result: Err(ClientError::Unreachable(
                        "its client address is unknown: the member has not reported it yet".into(),
                    )),
                },
            }
        });
        all.extend(join_all(further).await);
        all
    }

    /// The members of all shards, each with the number of its shard. `several` says whether there
    /// is more than one shard.
    async fn all_members(&self, several: bool) -> Result<Vec<(u32, Member)>, ClientError> {
        if !several {
            let members = self.members().await?.members;
            return Ok(members.into_iter().map(|member| (0, member)).collect());
        }
        let of_shard =
            |Shard { number, members, .. }| members.into_iter().map(move |member| (number, member));
        let patient = self.with_timeout(self.timeout.max(LEAST_LIST_TIMEOUT));
        Ok(patient.shards().await?.shards.into_iter().flat_map(of_shard).collect())
    }

    async fn endpoint_status(&self, endpoint: Endpoint, configured: bool) -> EndpointStatus {
        let result = self.status(&endpoint).await;
        let node = result.as_ref().ok().map(|status| status.header.node.clone());
        let shard = result.as_ref().ok().map(|status| status.shard);
        EndpointStatus { endpoint: endpoint.to_string(), configured, node, shard, result }
    }

    /// Lists the members as the leader knows them, or as any other node does if there is no leader.
    /// With several shards, use [`Client::on_shard`]: otherwise any shard may answer.
    ///
    /// # Errors
    /// If no node answers in time.
    pub async fn members(&self) -> Result<Members, ClientError> {
        let answer = self.call(Kind::Read, Prefer::Leader, pb::MembersRequest {}).await?;
        Ok(Members {
            header: answer.header.into(),
            members: answer.members.into_iter().map(Member::from).collect(),
        })
    }

    /// Transfers leadership to the named node, or to the most caught-up voter if `name` is empty.
    /// Returns the new leader once it leads. With several shards, use [`Client::on_shard`].
    ///
    /// # Errors
    /// If that node cannot lead, or no node accepts the request. If the outcome is unknown, check
    /// [`Client::members`].
    pub async fn transfer_leader(&self, name: &str) -> Result<NodeRef, ClientError> {
        let request = pb::TransferLeaderRequest { name: name.to_owned() };
        let answer = self.call(Kind::Write, Prefer::Leader, request).await?;
        match answer.leader {
            Some(leader) => Ok(leader.into()),
            None => Err(ClientError::BadAnswer(
                "the node did not name the new leader; check the members".into(),
            )),
        }
    }
}

/// Membership changes. They are never retried after they may have started. If the outcome is
/// unknown, check [`Client::members`]. With several shards, use [`Client::on_shard`]: members of
/// different shards have the same names.
impl Client {
    /// Removes a member that is gone for good. Returns once the change is committed.
    ///
    /// # Errors
    /// If there is no such member, it still responds, the remaining members would have no quorum,
    /// or no node accepts the request.
    pub async fn retire_member(&self, name: &str) -> Result<Header, ClientError> {
        let request = pb::RetireMemberRequest { name: name.to_owned() };
        Ok(self.call(Kind::Write, Prefer::Leader, request).await?.header.into())
    }

    /// Makes a learner a voter, in place of a voter that does not respond. Returns once the change
    /// is committed.
    ///
    /// # Errors
    /// If there is no such learner, no voter to replace, or no node accepts the request.
    pub async fn promote_member(&self, name: &str) -> Result<Header, ClientError> {
        let request = pb::PromoteMemberRequest { name: name.to_owned() };
        Ok(self.call(Kind::Write, Prefer::Leader, request).await?.header.into())
    }

    /// Finishes an upgrade: the cluster then uses all features of its release, and cannot go back
    /// to an earlier one. Has no effect if nothing is left to finish.
    ///
    /// # Errors
    /// If a member runs an earlier release or does not respond, or no node accepts the request.
    pub async fn finish_upgrade(&self) -> Result<Header, ClientError> {
        Ok(self.call(Kind::Write, Prefer::Leader, pb::FinishUpgradeRequest {}).await?.header.into())
    }

    /// Removes the node at this client's only endpoint from its cluster. Returns once the change is
    /// committed.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if the request could reach another node: the client has several
    /// endpoints or discovers more ([`Options::discover`](super::Options)). Also if there is no
    /// leader, the remaining members would have no quorum, or the node does not answer.
    pub async fn leave(&self) -> Result<Header, ClientError> {
        if self.pool.options.discover || self.pool.configured().len() != 1 {
            return Err(ClientError::Invalid(
                "a node must be asked itself to leave; use a client with one endpoint and \
                 `discover` off"
                    .into(),
            ));
        }
        Ok(self.call(Kind::Write, Prefer::First, pb::LeaveRequest {}).await?.header.into())
    }
}

impl From<pb::StatusResponse> for NodeStatus {
    fn from(answer: pb::StatusResponse) -> Self {
        let shards = answer.shards.max(answer.shard.saturating_add(1));
        let shard_cluster_id = match &answer.header {
            // A release without shards has the id only in the header.
            Some(header) if shards == 1 && answer.shard_cluster_id.is_empty() => &header.cluster_id,
            _ => &answer.shard_cluster_id,
        };
        Self {
            shard: answer.shard,
            shards,
            shard_cluster_id: shard_cluster_id.clone(),
            raft: RaftStatus {
                role: role(answer.role()),
                term: answer.term,
                leader: answer.leader.map(NodeRef::from),
                last_log_index: answer.last_log_index,
                committed_index: answer.committed_index,
                applied_index: answer.applied_index,
                first_log_index: answer.first_log_index,
                snapshot_index: answer.snapshot_index,
            },
            header: answer.header.into(),
            keys: answer.keys,
            bytes: answer.bytes,
            state_hash: answer.state_hash,
            ready: answer.ready,
            not_ready_because: answer.not_ready_because,
            release: answer.release,
            feature_level: answer.feature_level,
            feature_level_offered: answer.feature_level_offered,
            memory_limit_bytes: answer.memory_limit_bytes,
            incarnation: answer.incarnation,
            boot_counter: answer.boot_counter,
            disk_bytes: answer.disk_bytes,
            disk_hung_ms: answer.disk_hung_ms,
            staleness: answer.staleness_ms.map(Duration::from_millis),
            usage: answer.usage.map(|usage| Usage {
                cpu_time: Duration::from_micros(usage.cpu_us),
                cpus: usage.cpus,
                syncs: usage.syncs,
                sync_time: Duration::from_micros(usage.sync_us),
                entries: usage.entries,
                commands: usage.commands,
            }),
        }
    }
}

impl From<pb::Member> for Member {
    fn from(member: pb::Member) -> Self {
        Self {
            node: member.node.unwrap_or_default().into(),
            voter: member.voter,
            read_replica: member.read_replica,
            leader: member.leader,
            peer_address: member.peer_address,
            client_address: member.client_address,
            last_ip: member.last_ip.parse().ok(),
            matched_index: member.matched_index,
        }
    }
}

fn role(role: pb::Role) -> Role {
    match role {
        pb::Role::Leader => Role::Leader,
        pb::Role::Follower => Role::Follower,
        pb::Role::Candidate => Role::Candidate,
        pb::Role::Learner => Role::Learner,
        pb::Role::None | pb::Role::Unspecified => Role::None,
    }
}
