//! Authorization: checks each command and query against the rights of the caller's role.
//!
//! # Purpose
//! Protocols reach the cache only through [`Guard`]. It checks the very command that goes on, not a
//! description of it, and [`Operation::touches`](crate::state::Operation::touches) tells what the
//! command reads and writes. So a new operation cannot be forgotten: it does not compile before it
//! says what it touches.
//!
//! # Invariants
//! - A role learns nothing of what is outside its rights, not even that a keyspace exists.
//! - A range wider than the rights is refused, never cut.
//! - Each refusal is counted and logged here, whichever protocol it came from.
//! - No caller can use up the sessions or the leases, which all clients share (`tables`).
//!
//! # Not here
//! Commands that other nodes forward were checked where they came in. The leader checks the keys of
//! a transaction that it runs. Nothing is checked when a command is applied, so a change of roles
//! needs no agreement.

use std::{future::ready, net::IpAddr, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

use super::{access::Access, audit::Refusal, tables::Tables};
use crate::{
    error::{Error, Result},
    observe::{Denial, Metrics},
    service::{
        Cache, Consistency, Ctx, Permissions, ReplicaInfo, Router, TxnResult, request::NO_KEYSPACE,
    },
    state::{
        Answer, Applied, Command, DEFAULT_KEYSPACE_NAME, Extent, Found, Query, Right, Touched,
        WriteNumber,
    },
};

/// A cache that does only what the caller's role may do.
pub struct Guard {
    cache: Arc<dyn Cache>,
    access: Arc<Access>,
    metrics: Arc<Metrics>,
    /// By id, the names of the keyspaces that callers have resolved. An id never gets another name.
    names: RwLock<FxHashMap<u32, Arc<str>>>,
    tables: Tables,
}

impl Guard {
    /// Guards a cache. Refusals are counted in `metrics`.
    pub fn new(cache: Arc<dyn Cache>, access: Arc<Access>, metrics: Arc<Metrics>) -> Arc<Self> {
        let names = FxHashMap::from_iter([(0, DEFAULT_KEYSPACE_NAME.into())]);
        let (names, tables) = (RwLock::new(names), Tables::default());
        Arc::new(Self { cache, access, metrics, names, tables })
    }

    fn check<'a>(
        &self,
        ctx: Ctx,
        keyspace: u32,
        extents: impl IntoIterator<Item = Extent<'a>>,
        right: Right,
    ) -> Result<()> {
        let names = self.names.read();
        // An id that no caller has resolved gets the empty name, which no keyspace has.
        let name = names.get(&keyspace).map_or("", |name| &**name);
        if self.access.allows(ctx.role, name, extents, right) {
            return Ok(());
        }
        let what = right.as_str();
        Err(self.denied(ctx, what, &format!("{what} this in the keyspace {name:?}")))
    }

    /// Checks all that a command touches.
    fn check_command(&self, command: &Command, ctx: Ctx) -> Result<()> {
        let mut checked = Ok(());
        // A session's write without a keyspace changes nothing. It only fetches the outcome that
        // the session has kept, so any role that may write can send it.
        let only_asks = command.keyspace == NO_KEYSPACE && command.session.is_some();
        command.operation.touches(&mut |touched| {
            if checked.is_ok() {
                checked = match touched {
                    Touched::Data(..) if only_asks && self.access.writes(ctx.role) => Ok(()),
                    Touched::Data(extent, right) => {
                        self.check(ctx, command.keyspace, [extent], right)
                    }
                    Touched::Across { from: (from, right), to: (keyspace, to) } => self
                        .check(ctx, command.keyspace, [Extent::key(from)], right)
                        .and_then(|()| self.check(ctx, keyspace, [Extent::key(to)], Right::Write)),
                    Touched::Nothing => self.access.check(ctx.role),
                    Touched::SharedRoom if self.access.writes(ctx.role) => Ok(()),
                    Touched::SharedRoom => {
                        Err(self.denied(ctx, "open a session", "write, so it needs no session"))
                    }
                    Touched::Everything if self.access.is_admin(ctx.role) => Ok(()),
                    Touched::Everything => Err(self.denied(ctx, "administer", "change this")),
                };
            }
        });
        checked
    }

    /// Checks all that a query reads.
    fn check_query(&self, query: &Query, ctx: Ctx) -> Result<()> {
        match query {
            Query::Get { keyspace, keys } => {
                self.check(ctx, *keyspace, keys.iter().map(|key| Extent::key(key)), Right::Read)
            }
            Query::Claim { keyspace, name, .. } => {
                self.check(ctx, *keyspace, [Extent::key(name)], Right::Read)
            }
            // A watch repeats this query for each page, so it ends if the role loses its rights.
            Query::Changes { ranges, .. } => ranges.iter().try_for_each(|range| {
                self.check(ctx, range.keyspace, [range.extent()], Right::Read)
            }),
            // The caller checks what it reads of the view: see `check_right`.
            Query::Scan { keyspace } | Query::Partitions { keyspace, .. } => {
                let names = self.names.read();
                self.check_name(names.get(keyspace).map_or("", |name| &**name), ctx)
            }
            // The answer has only the keyspaces that the role may use.
            Query::Keyspaces => self.access.check(ctx.role),
            // Sizes of the whole cluster, which every role may know.
            Query::Limits => self.access.check(ctx.role),
            Query::Sessions | Query::Claims | Query::Everything
                if self.access.is_admin(ctx.role) =>
            {
                Ok(())
            }
            Query::Everything => Err(self.denied(ctx, "administer", "make a backup")),
            Query::Sessions | Query::Claims => {
                Err(self.denied(ctx, "administer", "see the sessions of other clients"))
            }
        }
    }

    /// The role and address that have opened a session through this node.
    pub fn opener(&self, session: u64) -> Option<(String, IpAddr)> {
        let (role, address) = self.tables.opener(session)?;
        Some((self.access.name(role), address))
    }

    /// The role and address that have got a lock or a fill lease through this node.
    pub fn claimant(&self, token: u64) -> Option<(String, IpAddr)> {
        let (role, address) = self.tables.claimant(token)?;
        Some((self.access.name(role), address))
    }

    /// Checks that the role has any right in a keyspace.
    fn check_name(&self, name: &str, ctx: Ctx) -> Result<()> {
        if self.access.sees(ctx.role, name) {
            return Ok(());
        }
        Err(self.denied(ctx, "use a keyspace", &format!("use the keyspace {name:?}")))
    }

    /// Counts and logs a refusal, and returns its error. `what` is the same for all refusals of a
    /// kind.
    fn denied(&self, Ctx { role, from, .. }: Ctx, what: &'static str, detail: &str) -> Error {
        self.access.refused(&self.metrics, Refusal { role, what, from, why: Denial::NoRight });
        if let Err(gone) = self.access.check(role) {
            return gone;
        }
        let role = self.access.name(role);
        Error::PermissionDenied(format!(
            "the role {role} may not {detail}; ask an administrator for the permission"
        ))
    }
}

#[async_trait]
impl Cache for Guard {
    async fn write(&self, command: Command, ctx: Ctx) -> Result<Applied> {
        self.check_command(&command, ctx)?;
        let Self { tables, cache, metrics, .. } = self;
        let effect = tables.enter(&command, ctx, &**cache, metrics).await?;
        let written = cache.write(command, ctx).await;
        effect.settle(&written);
        written
    }

    async fn run_on_leader(
        &self,
        commands: Bytes,
        caller: Option<WriteNumber>,
        ctx: Ctx,
    ) -> Result<TxnResult> {
        self.cache.run_on_leader(commands, caller, ctx).await
    }

    async fn commit_batch(&self, round: Command, term: u64, ctx: Ctx) -> Result<Applied> {
        self.check_command(&round, ctx)?;
        self.cache.commit_batch(round, term, ctx).await
    }

    // Not `async`, which would box the cache's boxed future once more for each read.
    fn read<'a: 'future, 'future>(
        &'a self,
        query: Query,
        consistency: Consistency,
        ctx: Ctx,
    ) -> BoxFuture<'future, Result<Answer>> {
        if let Err(refusal) = self.check_query(&query, ctx) {
            return ready(Err(refusal)).boxed();
        }
        if !matches!(query, Query::Keyspaces) {
            return self.cache.read(query, consistency, ctx);
        }
        Box::pin(async move {
            let mut answer = self.cache.read(query, consistency, ctx).await?;
            if let Found::Keyspaces(keyspaces) = &mut answer.found {
                keyspaces.retain(|keyspace| self.access.sees(ctx.role, &keyspace.name));
            }
            Ok(answer)
        })
    }

    async fn read_at_call(&self, query: Query, ctx: Ctx) -> Result<Answer> {
        self.check_query(&query, ctx)?;
        debug_assert!(
            !matches!(query, Query::Keyspaces),
            "a role gets the keyspaces outside its rights, which only `read` leaves out"
        );
        self.cache.read_at_call(query, ctx).await
    }

    async fn keyspace(&self, name: &str, ctx: Ctx) -> Result<u32> {
        self.check_name(name, ctx)?;
        let id = self.cache.keyspace(name, ctx).await?;
        let known = self.names.read().contains_key(&id);
        if !known {
            let mut names = self.names.write();
            names.insert(id, name.into());
        }
        Ok(id)
    }

    fn router(&self) -> Option<&Arc<Router>> {
        self.cache.router()
    }

    fn replica(&self) -> &dyn ReplicaInfo {
        self.cache.replica()
    }

    fn permissions(&self) -> &dyn Permissions {
        self
    }
}

impl Permissions for Guard {
    fn check_right(&self, id: u32, part: &Extent<'_>, right: Right, ctx: Ctx) -> Result<()> {
        self.check(ctx, id, [part.clone()], right)
    }

    fn allows_all(&self, ctx: Ctx) -> bool {
        self.access.allows_all(ctx.role)
    }

    fn sees(&self, keyspace: &str, ctx: Ctx) -> bool {
        self.access.sees(ctx.role, keyspace)
    }
}
