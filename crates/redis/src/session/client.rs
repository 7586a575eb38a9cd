//! [`Client`]: the state of one Redis client, and the services that its commands use.
//!
//! These are authentication and permission checks, the consistency of reads, the reservation of the
//! memory that the client keeps between commands, and the client's view of the cluster.
//!
//! A *proxy session* is a `Client` too. It runs a command on the shard that owns the keys, for a
//! client that is connected to another shard.

use std::sync::{Arc, atomic::AtomicU64};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{logged::RemoteCaller, queue::Transactions};
use crate::{
    admission::{Connection, Kept, WorkQuota},
    error::{Error, Result},
    node::{
        Node,
        catalog::Catalog,
        clients::{ClientHandle, Profile},
        messages::{caching::Caching, channels::Subscriber, tracking::WrittenKey},
        topology::{ClusterNode, ClusterShard, Port},
    },
    observe::Denial,
    protocol::{
        arguments::Arguments,
        errors,
        reply::{Reply, Version},
    },
    service::{
        Consistency, CredentialLifetime, Ctx, KeyspaceName, Login, Refusal, RoleId,
        queries::ListKeyspaces, record_command,
    },
    state::{Extent, KeyspaceInfo, Right},
};

/// How long a command may take. Some clients wait three seconds and then send it again, so the
/// answer must come before.
pub(crate) const TIMEOUT: std::time::Duration = std::time::Duration::from_millis(2800);

/// The state of a connection or a proxy session.
pub(crate) struct Client {
    pub(crate) node: Arc<Node>,
    pub(crate) connection: Arc<Connection>,
    /// The client as other clients see it, for example in `CLIENT LIST`.
    pub(crate) peer: Arc<ClientHandle>,
    pub(crate) port: Port,
    pub(crate) name: Bytes,
    /// The name and the version of its library. Boxed, to keep an idle connection small.
    pub(crate) library: Option<Box<[Bytes; 2]>>,
    pub(crate) version: Version,
    /// The number of its database.
    pub(crate) database: u32,
    pub(crate) transactions: Transactions,
    /// The function libraries, if an earlier command of the same pipeline has read them. `None`
    /// while the client is idle.
    pub(crate) libraries: Option<Arc<Catalog>>,
    /// The mode of `CLIENT REPLY`.
    pub(crate) replies: Replies,
    /// Set once it has subscribed to anything.
    pub(crate) subscriber: Option<Box<Subscriber>>,
    /// Set while `CLIENT TRACKING` is on.
    pub(crate) caching: Option<Box<Caching>>,
    /// The client's login, and how long its credentials are valid. `None` for a *stranger*, which
    /// has not authenticated yet.
    login: Option<(Login, Arc<CredentialLifetime>)>,
    /// The name of the last command that it was allowed to run.
    pub(crate) command: &'static str,
    pub(crate) keyspace: KeyspaceName,
    /// The consistency of its reads without READONLY.
    pub(crate) default_consistency: Consistency,
    /// The revision of its last change of the stored scripts or libraries.
    pub(crate) scripts_revision: AtomicU64,
    /// Whether the client has sent READONLY, so that its reads may be stale.
    pub(crate) reads_locally: bool,
    /// Whether its present command shares the read index of the command before it.
    pub(crate) read_index: ReadIndex,
    /// The quota of a finished `Run::Node` command, kept because it holds the memory permit for
    /// the reply.
    pub(crate) work_of_reply: Option<Box<WorkQuota>>,
    /// The revision of its last write.
    written: u64,
    /// The revision after the command that gets the next reply, if that command has written. Unlike
    /// `written`, it is of that command's shard.
    pub(crate) last_write: u64,
    /// Whether it has written anything since [`Self::run_steps`] began.
    has_written: bool,
    /// In a proxy session: the keys that were written, if the client's node wants them.
    pub(crate) written_keys: Option<Vec<Bytes>>,
    /// In a proxy session: the commands that scripts have called, if the client's node wants them.
    pub(crate) script_calls: Option<Vec<Bytes>>,
    /// In a proxy session: set if the client's node has numbered the command, to recover a lost
    /// reply.
    pub(crate) remote_caller: Option<Box<RemoteCaller>>,
    /// Whether a pop is among the commands that have no reply yet: see [`Ctx::pops`].
    pub(crate) pops: bool,
    /// How long a command may take.
    timeout: std::time::Duration,
    is_leaving: bool,
    pub(crate) reservation: Reservation,
}

/// How a command that runs on a copy of its keyspace makes sure that the copy is not stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadIndex {
    /// It must ask the leader.
    Own,
    /// It only reads, so no log entry checks its copy. The client's consistency level decides.
    ByLevel,
    /// It only reads, and a read has met the consistency level since it arrived.
    Shared,
    /// It has only read, and has met the consistency level on this node.
    Confirmed,
}

/// The memory that the node has reserved for a client's state between commands: its names, queued
/// commands, watched keys and subscriptions.
#[derive(Default)]
pub(crate) struct Reservation {
    /// The permit for `bytes` and `next_bytes` together.
    pub(crate) kept: Kept,
    bytes: usize,
    /// Further bytes, for the next command of an open transaction.
    next_bytes: usize,
}

/// Which commands get a reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Replies {
    #[default]
    All,
    None,
    /// All but this one and the next one.
    SkipTwo,
    SkipOne,
}

impl Client {
    pub(crate) fn new(
        node: Arc<Node>,
        connection: Arc<Connection>,
        peer: Arc<ClientHandle>,
        port: Port,
    ) -> Self {
        let login = node.access.greet(&connection).ok();
        let client = Self {
            peer,
            login: login.map(|login| (login, Arc::new(node.access.term(login)))),
            command: "",
            default_consistency: node.consistency,
            scripts_revision: AtomicU64::new(0),
            node,
            connection,
            port,
            name: Bytes::new(),
            library: None,
            version: Version::default(),
            database: 0,
            transactions: Transactions::default(),
            libraries: None,
            replies: Replies::default(),
            subscriber: None,
            caching: None,
            keyspace: KeyspaceName::default(),
            reads_locally: false,
            read_index: ReadIndex::Own,
            work_of_reply: None,
            written: 0,
            last_write: 0,
            has_written: false,
            written_keys: None,
            script_calls: None,
            remote_caller: None,
            pops: false,
            timeout: TIMEOUT,
            is_leaving: false,
            reservation: Reservation::default(),
        };
        client.show("");
        client
    }

    /// A proxy session for a client of another shard, for one command.
    pub(crate) fn proxy_session(
        node: Arc<Node>,
        connection: Arc<Connection>,
        login: Login,
        Ctx { timeout, pops, .. }: Ctx,
    ) -> Self {
        let (peer, term) = (node.clients.unlisted(&connection), Arc::new(node.access.term(login)));
        Self {
            login: Some((login, term)),
            pops,
            timeout,
            ..Self::new(node, connection, peer, Port::Usual)
        }
    }

    /// A session with its role and database, for work that may outlast the connection.
    pub(crate) fn detached(&self) -> Self {
        let (node, connection) = (Arc::clone(&self.node), Arc::clone(&self.connection));
        // A new client resets the profile of its handle.
        let unlisted = node.clients.unlisted(&connection);
        Self {
            peer: Arc::clone(&self.peer),
            login: self.login.clone(),
            database: self.database,
            keyspace: self.keyspace.clone(),
            pops: self.pops,
            timeout: Ctx::DEFAULT_TIMEOUT,
            ..Self::new(node, connection, unlisted, Port::Usual)
        }
    }

    /// Publishes the client's current state and last command to its handle, for `CLIENT LIST`.
    pub(crate) fn show(&self, command: &'static str) {
        self.show_at(command, Instant::now());
    }

    /// The same for a client that was last active at a known time.
    pub(crate) fn show_at(&self, command: &'static str, active: Instant) {
        self.peer.set_profile(Profile {
            role: self.role(),
            name: self.name.clone(),
            library: self.library.as_deref().cloned().unwrap_or_default(),
            version: self.version,
            database: self.database,
            command,
            active: Some(active),
            subscriptions: self.subscriber.as_deref().map_or([0, 0], Subscriber::counts),
            queued: self.transactions.queued(),
            reads_locally: self.reads_locally,
            tracking: self.caching.as_deref().map(Caching::profile),
        });
    }

    pub(crate) fn role(&self) -> RoleId {
        self.login.as_ref().map_or(RoleId::STRANGER, |(login, _)| login.role)
    }

    /// Empty if its credentials are no longer valid.
    pub(crate) fn role_name(&self) -> String {
        self.node.access.name(self.role())
    }

    pub(crate) fn ctx(&self) -> Ctx {
        let from = Some(self.connection.address());
        Ctx { role: self.role(), from, pops: self.pops, ..Ctx::within(self.timeout) }
    }

    pub(crate) fn is_stranger(&self) -> bool {
        self.term().is_none_or(|term| term.is_over())
    }

    /// How long the client's credentials are valid. The connection ends when they expire.
    pub(crate) fn term(&self) -> Option<&Arc<CredentialLifetime>> {
        self.login.as_ref().map(|(_, term)| term)
    }

    /// Checks the right to a channel, and counts a refusal.
    pub(crate) fn check_channel(&self, channel: &[u8], right: Right) -> Result<()> {
        let checked = self.node.channels.check(self.role(), channel, right);
        checked.inspect_err(|_| self.refused(self.command, Denial::NoRight))
    }

    /// Records that the client was denied `what`.
    pub(crate) fn refused(&self, what: &'static str, why: Denial) {
        let (role, from) = (self.role(), Some(self.connection.address()));
        self.node.access.refused(&self.node.metrics, Refusal { role, what, from, why });
    }

    /// Gives the client the role of a token. If the client names a user, it must be that role, or
    /// `default`, which many libraries send.
    pub(crate) fn authenticate(&mut self, user: &[u8], token: &[u8]) -> Result<(), Reply> {
        let Node { access, metrics, .. } = &*self.node;
        let login = access.admit(Some(token), &self.connection, metrics);
        let wrong = "WRONGPASS invalid username-password pair or user is disabled.";
        let login = match login {
            Ok(login) => login,
            Err(Error::Unavailable(why)) => {
                return Err(self.fail_setup(Error::Starting(why)).into());
            }
            Err(_) => return Err(Reply::error(wrong)),
        };
        if user != b"default" && user != access.name(login.role).as_bytes() {
            self.refused("login", Denial::WrongToken);
            return Err(Reply::error(wrong));
        }
        self.login = Some((login, Arc::new(access.term(login))));
        // The cached libraries were those of the previous role.
        self.libraries = None;
        if let Some(subscriber) = &self.subscriber {
            subscriber.inbox.set_role(login.role);
        }
        self.show(self.command);
        Ok(())
    }

    pub(crate) fn keyspace(&self) -> &KeyspaceName {
        &self.keyspace
    }

    pub(crate) fn select(&mut self, database: u32, keyspace: KeyspaceName) {
        (self.database, self.keyspace) = (database, keyspace);
    }

    pub(crate) fn consistency(&self) -> Consistency {
        if self.reads_locally { Consistency::LOCAL } else { self.default_consistency }
    }

    /// Whether its reads need no leader.
    pub(crate) fn has_local_reads(&self) -> bool {
        matches!(self.consistency(), Consistency::Local { .. })
    }

    /// Whether to ask the leader for a database, script or function that a read has not found. It
    /// may have been created a moment ago.
    pub(crate) fn confirms_misses(&self) -> bool {
        self.has_local_reads() && self.node.cluster.present_leader().is_ok()
    }

    /// The revision that its local reads must see.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// The consistency of its reads, such that they see its own writes.
    pub(crate) fn own_consistency(&self) -> Consistency {
        match self.consistency() {
            Consistency::Local { min_revision, max_staleness } => {
                Consistency::Local { min_revision: min_revision.max(self.written), max_staleness }
            }
            other => other,
        }
    }

    /// Records the revision of a write. 0 means that nothing was written.
    pub(crate) fn wrote(&mut self, revision: u64) {
        self.written = self.written.max(revision);
        self.has_written |= revision > 0;
        self.last_write = revision;
    }

    /// Runs a command that may write several times. Once a write is applied, no error may say that
    /// the command had no effect.
    pub(crate) async fn run_steps(
        &mut self,
        run: impl for<'a> FnOnce(&'a mut Self, &'a Arguments) -> BoxFuture<'a, Result<Reply, Reply>>,
        arguments: &Arguments,
    ) -> Reply {
        self.has_written = false;
        match run(self, arguments).await {
            Err(error) if self.has_written => errors::after_a_step(&error),
            done => done.unwrap_or_else(|error| error),
        }
    }

    /// The connection ends after the reply to this command.
    pub(crate) fn leave(&mut self) {
        self.is_leaving = true;
    }

    /// Ends the connection after a transient error of a setup command, such as AUTH. Many libraries
    /// ignore the reply and would go on without the command's effect, but repeat the command when
    /// they reconnect.
    pub(crate) fn fail_setup(&mut self, error: Error) -> Error {
        self.connection.log_closing("a command that sets it up has failed for a transient reason");
        self.leave();
        error
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Whether the client wants the next reply. Counts that reply against `CLIENT REPLY SKIP`.
    pub(crate) fn takes_reply(&mut self) -> bool {
        let now = self.replies;
        self.replies = match now {
            Replies::SkipTwo => Replies::SkipOne,
            Replies::SkipOne => Replies::All,
            other => other,
        };
        now == Replies::All
    }

    /// Forgets everything but the connection.
    pub(crate) fn reset(&mut self) {
        let (node, connection) = (Arc::clone(&self.node), Arc::clone(&self.connection));
        let fresh = Self::new(node, connection, Arc::clone(&self.peer), self.port.as_new());
        *self = Self { written: self.written, ..fresh };
    }

    /// Whether it would lose messages or a transaction with its connection.
    pub(crate) fn is_listening(&self) -> bool {
        self.subscriber.is_some() || self.caching.is_some() || self.transactions.has_begun()
    }

    /// Extends the timeout of the next commands by the time that `bytes` need to cross slow links
    /// between the nodes, and that a transaction of `commands` needs to run.
    pub(crate) fn allow_time_for(&mut self, bytes: usize, commands: usize) {
        const COMMANDS_PER_MS: usize = 10;
        let to_run = std::time::Duration::from_millis((commands / COMMANDS_PER_MS) as u64);
        self.timeout = TIMEOUT + crate::admission::transfer_time(bytes) + to_run;
    }

    /// Reserves more memory for what the client keeps between its commands.
    pub(crate) fn grow_reservation(&mut self, bytes: usize) -> Result<()> {
        self.reservation.next_bytes = 0;
        self.resize_reservation(self.reservation.bytes + bytes)
    }

    /// Reserves memory for the next command of an open transaction, if that needs no wait.
    pub(crate) fn try_reserve_next(&mut self, next: usize) -> bool {
        let Reservation { kept, bytes, next_bytes } = &mut self.reservation;
        let fits = self.node.admission.try_keep_transaction(kept, *bytes + next, &self.connection);
        if fits {
            *next_bytes = next;
        }
        fits
    }

    /// As `try_reserve_next`, but waits for the memory.
    pub(crate) async fn reserve_next(&mut self, next: usize) -> Result<()> {
        self.settle_reservation()?;
        let Reservation { kept, bytes, next_bytes } = &mut self.reservation;
        self.node.admission.keep_transaction(kept, *bytes + next, &self.connection).await?;
        *next_bytes = next;
        Ok(())
    }

    /// Resizes the reservation to what the client keeps now.
    ///
    /// # Errors
    /// If the client keeps more than the node can reserve. Then the connection must end.
    pub(crate) fn settle_reservation(&mut self) -> Result<()> {
        if !self.transactions.is_queueing() {
            self.reservation.next_bytes = 0;
            self.reservation.kept.end_overdraft();
        }
        self.resize_reservation(self.kept_bytes())
    }

    fn resize_reservation(&mut self, bytes: usize) -> Result<()> {
        let Reservation { kept, bytes: before, next_bytes } = &mut self.reservation;
        self.node.admission.keep(kept, bytes + *next_bytes, &self.connection)?;
        *before = bytes;
        Ok(())
    }

    /// The memory that the client makes the node keep between its commands. All fields are here, so
    /// that a new one does not compile before its bytes are counted here.
    fn kept_bytes(&self) -> usize {
        let Self {
            node: _,
            connection: _,
            peer: _,
            port: _,
            libraries: _,
            name,
            library,
            version: _,
            database: _,
            transactions,
            replies: _,
            subscriber,
            caching,
            login: _,
            command: _,
            keyspace: _,
            default_consistency: _,
            scripts_revision: _,
            reads_locally: _,
            read_index: _,
            work_of_reply: _,
            written: _,
            last_write: _,
            has_written: _,
            written_keys: _,
            script_calls: _,
            remote_caller: _,
            pops: _,
            timeout: _,
            is_leaving: _,
            reservation: _,
        } = self;
        name.len()
            + library.as_deref().map_or(0, |[name, version]| name.len() + version.len())
            + transactions.kept_bytes()
            + subscriber.as_deref().map_or(0, Subscriber::kept_bytes)
            + caching.as_deref().map_or(0, Caching::kept_bytes)
    }

    /// Invalidates the written keys for this node's clients with `CLIENT TRACKING`.
    pub(crate) fn notify_written(&self, keys: Vec<WrittenKey>, revision: u64) {
        if !keys.is_empty() {
            self.node.tracking.wrote(self.peer.id, self.database, keys, revision);
        }
    }

    /// Checks the right to all keys of a keyspace.
    pub(crate) fn check_right(&self, keyspace: &str, right: Right) -> Result<(), Reply> {
        let all = [Extent::prefix(b"")];
        let is_allowed = self.node.access.allows(self.role(), keyspace, all, right);
        self.check(is_allowed, &format!("{} all keys of {keyspace:?}", right.as_str()))
    }

    /// Unless `is_allowed`, records a refusal and returns the error that the role may not do
    /// `what`.
    pub(crate) fn check(&self, is_allowed: bool, what: &str) -> Result<(), Reply> {
        if is_allowed {
            return Ok(());
        }
        let role = self.node.access.name(self.role());
        self.refused(self.command, Denial::NoRight);
        let why =
            format!("the role {role} may not {what}; ask an administrator for the permission");
        Err(Error::PermissionDenied(why).into())
    }

    /// The members as this client sees them; `None` on the usual port, where the node is alone.
    pub(crate) fn cluster_nodes(&self) -> Option<Vec<ClusterNode>> {
        let topology = self.node.topology.as_ref().filter(|_| self.port != Port::Usual)?;
        Some(topology.cluster_nodes(&*self.node.cluster))
    }

    /// The shards that a client of Redis Cluster sees, that of this node first.
    pub(crate) fn cluster_shards(&self) -> Option<Vec<ClusterShard>> {
        let topology = self.node.topology.as_ref().filter(|_| self.port != Port::Usual)?;
        let map = self.node.frontend.partition_map(self.keyspace());
        Some(topology.cluster_shards(&*self.node.cluster, map.as_deref()))
    }

    /// Whether the client may send one command to each of several primaries.
    pub(crate) fn has_several_primaries(&self) -> bool {
        self.cluster_shards().is_some_and(|shards| shards.len() > 1)
    }

    /// The keyspaces that the client may use.
    pub(crate) async fn keyspaces(&self, consistency: Consistency) -> Result<Vec<KeyspaceInfo>> {
        let answer =
            self.node.frontend.query_with(ListKeyspaces {}, consistency, self.ctx()).await?;
        Ok(answer.found)
    }

    /// As `keyspaces`, but also with those whose creation this shard has missed so far.
    pub(crate) async fn current_keyspaces(&self) -> Result<Vec<KeyspaceInfo>> {
        self.node.frontend.learn_keyspaces(self.ctx()).await?;
        self.keyspaces(Consistency::Linearizable).await
    }

    /// Records an administrative command in the audit log and in the node's events.
    pub(crate) fn audit<T>(&self, command: &str, subject: String, done: &Result<T>) {
        let Node { access, cluster, .. } = &*self.node;
        record_command(command, subject, self.ctx(), done, access, &**cluster);
    }

    /// Deletes all keys of a keyspace.
    pub(crate) async fn flush(&mut self, keyspace: KeyspaceName) -> Result<()> {
        // A large one takes longer than other commands.
        let ctx = Ctx { timeout: Ctx::DEFAULT_TIMEOUT, ..self.ctx() };
        let (subject, deleted) = self.node.frontend.flush(&keyspace, ctx).await;
        self.audit(&self.command.to_ascii_uppercase(), subject, &deleted);
        self.wrote(deleted?.revision);
        Ok(())
    }
}
