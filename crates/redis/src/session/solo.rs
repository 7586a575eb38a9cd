//! Runs a read-modify-write command as a solo transaction: on its own snapshot, outside any batch.
//!
//! That happens on the client's node, or in a proxy session on the shard that owns the keys. This
//! file also has the reads of WATCH, and the helpers that run other work within a request's quota.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    caller::{Caller, ReadModifyWrite, ScriptCalls},
    client::{Client, ReadIndex},
    messaging::Outgoing,
    monitoring::show_script_calls,
    remote_replies::RemoteReplies,
};
use crate::{
    admission::{Presence, WorkQuota, run_with_restarts},
    error::Result,
    node::{
        costs::{CHEAP, CostClass},
        messages::tracking::WrittenKey,
    },
    protocol::reply::Reply,
    service::{CheckedTxn, Consistency, ForwardedTxn, Reach},
    state::{Compare, Extent, Machine, OptimisticTxn},
};

impl Client {
    /// Runs a transaction, and returns its reply. `reach` limits its keys in a spread keyspace. The
    /// node remembers by `class` whether such transactions are expensive.
    ///
    /// If `work` must wait and restart, nothing was applied. The errors are those that
    /// [abort](crate::error::Error::aborts) the transaction.
    pub(crate) async fn transact(
        &mut self,
        transaction: &ReadModifyWrite,
        reach: &Reach,
        class: CostClass,
        work: &mut WorkQuota,
    ) -> Result<Reply> {
        let (node, begun) = (Arc::clone(&self.node), Instant::now());
        let is_monitored = self.wants_script_calls();
        // The calls of the last attempt, for MONITOR.
        let script_calls = Mutex::new(None);
        let transaction = |txn: &mut CheckedTxn<'_>, now| {
            let (mut caller, started) = (Caller::new(now, self), Instant::now());
            caller.date_ahead_ms = node.frontend.date_ahead_ms();
            caller.script_calls = is_monitored.then(ScriptCalls::default);
            // A command that fails midway changes nothing.
            let reply = txn.attempt(|txn| transaction(txn, &mut caller)?.within_quota());
            *script_calls.lock() = caller.script_calls;
            node.costs.note(class, started.elapsed() > CHEAP);
            let written = self.wants_written_keys().then(|| txn.written().cloned().collect());
            let (reply, messages) = (reply?, self.commit_messages(caller.messages, txn));
            Ok::<_, Reply>((reply, messages, written.unwrap_or_default()))
        };
        work.set_class(class.hash, node.costs.is_expensive(class));
        let (keyspace, ctx) = (&self.keyspace, self.ctx());
        // A command that should only read tries a read-only run first. `read` is `None` if the
        // command writes after all.
        let only_reads = match self.read_index {
            ReadIndex::Shared => Some(Consistency::LOCAL),
            ReadIndex::ByLevel | ReadIndex::Confirmed => Some(self.own_consistency()),
            ReadIndex::Own => None,
        };
        let read = match only_reads {
            Some(consistency) => {
                node.frontend
                    .read_solo(keyspace, reach, consistency, &transaction, work, ctx)
                    .await?
            }
            None => None,
        };
        // A proxy session logs its reply with the writes, in case this node fails before it
        // replies.
        let answer = |done: &Result<(Reply, Outgoing, Vec<Bytes>), Reply>| {
            let calls = script_calls.lock().as_ref().map(|calls: &ScriptCalls| calls.shown.clone());
            let logged = self.remote_caller.as_ref().zip(done.as_ref().ok());
            let logged = logged.and_then(|(caller, (reply, messages, written))| {
                caller.logged(
                    reply,
                    messages.plain(),
                    written,
                    self.version,
                    calls.unwrap_or_default(),
                )
            });
            logged.unwrap_or_else(RemoteReplies::left_out)
        };
        let forwarded = self.caller_number().map(|caller| ForwardedTxn { caller, answer: &answer });
        let (revision, done) = match read {
            Some(done) => (0, done),
            None => {
                node.frontend.run_solo(keyspace, reach, &transaction, forwarded, work, ctx).await?
            }
        };
        let has_read = only_reads.is_some() && revision == 0;
        self.read_index = if has_read { ReadIndex::Confirmed } else { ReadIndex::Own };
        let (traffic, duration) = (&node.metrics.traffic, begun.elapsed());
        // Revision 0 means that the transaction wrote nothing.
        if revision > 0 {
            traffic.wrote(1, duration)
        } else {
            traffic.read(1, duration)
        }
        let script_calls = script_calls.into_inner();
        let (reply, messages, written): (_, _, Vec<Bytes>) =
            done.unwrap_or_else(|error| (error, Outgoing::Plain(Vec::new()), Vec::new()));
        self.committed(revision, &script_calls.unwrap_or_default().shown, &written);
        self.send_messages(messages, revision, work).await?;
        Ok(reply)
    }

    /// Whether client-side caches need the keys that a transaction writes.
    pub(crate) fn wants_written_keys(&self) -> bool {
        self.node.tracking.is_active() || self.written_keys.is_some()
    }

    /// Whether MONITOR needs the commands that scripts call.
    pub(crate) fn wants_script_calls(&self) -> bool {
        self.node.channels.is_monitored() || self.script_calls.is_some()
    }

    /// Records a transaction's revision, and passes its effects to MONITOR and client-side caches.
    /// A proxy session collects them for the client's node.
    pub(crate) fn committed(&mut self, revision: u64, script_calls: &[Bytes], written: &[Bytes]) {
        self.wrote(revision);
        match &mut self.script_calls {
            Some(all) => all.extend_from_slice(script_calls),
            None => show_script_calls(self, script_calls),
        }
        if let Some(all) = &mut self.written_keys {
            all.extend_from_slice(written);
        }
        let written = written.iter().map(|key| WrittenKey { key: key.clone(), version: None });
        self.notify_written(written.collect(), revision);
    }

    /// Runs a transaction on an empty keyspace, and forgets what it writes. So it needs no shard.
    pub(crate) async fn run_without_keys(&self, transaction: &ReadModifyWrite) -> Result<Reply> {
        let reply = self.compute(|| {
            let (mut txn, mut aborted) = (OptimisticTxn::new(Machine::empty_view()), None);
            let mut caller = Caller::new(self.node.frontend.ttl_clock(txn.clock()), self);
            let allow = |_: &Extent<'_>, _| Ok(());
            transaction(&mut CheckedTxn::new(&mut txn, &allow, &mut aborted), &mut caller)
        });
        Ok(reply.await?.unwrap_or_else(|error| error))
    }

    /// Runs code that needs no keys within a request's quota. Restarts it as a long request if
    /// necessary.
    pub(crate) async fn compute<T>(&self, run: impl Fn() -> T) -> Result<T> {
        let mut work = self.work();
        run_with_restarts!(work, work.run(&run), self.wait_for_turn(&mut work, None).await)
    }

    /// A new quota for one command.
    pub(crate) fn work(&self) -> WorkQuota {
        WorkQuota::new(&self.node.admission.work)
    }

    /// Waits until `work` may restart as a long request.
    pub(crate) async fn wait_for_turn(
        &self,
        work: &mut WorkQuota,
        presence: Option<Presence>,
    ) -> Result<()> {
        work.wait(presence, Some(&self.connection), self.ctx()).await
    }

    /// For WATCH: reads the keys, and returns conditions that hold until a key changes.
    pub(crate) async fn watch(&self, keys: &[Bytes]) -> Result<Vec<Compare>> {
        let mut work = self.work();
        let found = run_with_restarts!(
            work,
            self.node.frontend.read_set(&self.keyspace, keys, &mut work, self.ctx()).await,
            self.wait_for_turn(&mut work, None).await
        );
        match found {
            Err(refusal) if refusal.elsewhere().is_some() => {
                self.node.frontend.read_set_anywhere(&self.keyspace, keys, self.ctx()).await
            }
            found => found,
        }
    }
}
