//! openraft's log storage on [`store::Log`](crate::store::Log). It only translates.
//!
//! `store` decides in which order data reaches the disk. `append` returns once the entries are
//! readable, and calls back after their sync. `save_vote` and `truncate_after` return after their
//! sync. `purge` and `save_committed` run in openraft's core task, so they only queue their work.
//! The node learns of their errors from [`Log::failed`].

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use openraft::{
    EntryPayload, OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use tokio::sync::oneshot;

use crate::{
    planted::{self, Bug},
    raft::{
        convert,
        milestones::Milestone,
        types::{Entry, LogId, Proposal, TypeConfig, Vote},
        window::Window,
    },
    store::{Log, Record},
    threshold,
};

threshold! {
    /// The most bytes of entries in one append to a peer, and in one slice of the entries to apply.
    /// A larger entry travels alone.
    pub(crate) const MAX_APPEND_BYTES = 2 * 1024 * 1024, at least 256;
}

/// Called with the number of commands that were synced.
pub(crate) type OnSynced = Arc<dyn Fn(u64) + Send + Sync>;

/// The log, for openraft. Clones share one log.
#[derive(Clone)]
pub(crate) struct LogStorage {
    log: Log,
    on_synced: OnSynced,
    /// The proposer's entries in flight. Once its newest entry is synced here, the next one may
    /// follow.
    proposed: Window,
}

impl LogStorage {
    pub(crate) fn new(log: Log, on_synced: OnSynced, proposed: Window) -> Self {
        Self { log, on_synced, proposed }
    }

    fn entries(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        self.log
            .read(from, to, max_bytes)?
            .into_iter()
            .map(|record| {
                convert::entry(record).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
            })
            .collect()
    }
}

/// Reads the commands of committed entries just before they are applied, one slice at a time.
///
/// openraft collects each range of committed entries in memory, and prefetches 1024 more entries of
/// any size. The backlog of a follower may exceed its memory. So openraft gets these entries
/// without their commands.
pub(super) struct PayloadReader<'a> {
    log: &'a Log,
    slice: std::vec::IntoIter<Record>,
}

impl<'a> PayloadReader<'a> {
    pub(super) fn new(log: &'a Log) -> Self {
        Self { log, slice: Default::default() }
    }

    /// Puts the commands into `entry`. Reads ahead at most the `following` committed entries.
    ///
    /// # Errors
    /// If the log lacks the entry, or cannot be read.
    pub(super) fn fill(&mut self, entry: &mut Entry, following: usize) -> io::Result<()> {
        let EntryPayload::Normal(Proposal(commands, _)) = &mut entry.payload else { return Ok(()) };
        let (term, index) = (entry.log_id.leader_id.term, entry.log_id.index);
        let is_wanted = |record: &Record| record.term == term && record.index == index;
        let mut record = self.slice.find(is_wanted);
        if record.is_none() {
            let end = index + 1 + following as u64;
            self.slice = self.log.read(index, end, MAX_APPEND_BYTES.get())?.into_iter();
            record = self.slice.find(is_wanted);
        }
        let missing = || io::Error::other(format!("the log lacks the committed entry {index}"));
        *commands = record.ok_or_else(missing)?.payload;
        Ok(())
    }
}

/// A range of indexes as `from..to`.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

/// Waits for the writer thread. A thread that ended without an answer is an error.
async fn synced(answer: oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
    answer.await.unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = bounds(&range);
        self.entries(from, to, usize::MAX)
    }

    /// Reads the entries to apply, without their commands. See [`PayloadReader`].
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let (from, to) = bounds(&range);
        let storage = &*self;
        let slices = stream::try_unfold(from, move |next| async move {
            if next >= to {
                return io::Result::Ok(None);
            }
            if next > from {
                // A long backlog must not delay heartbeats.
                tokio::task::yield_now().await;
            }
            let mut entries = storage.entries(next, to, MAX_APPEND_BYTES.get())?;
            for entry in &mut entries {
                if let EntryPayload::Normal(Proposal(commands, _)) = &mut entry.payload {
                    *commands = Bytes::new();
                }
            }
            let next = entries.last().map(|last| last.log_id.index + 1);
            Ok(next.map(|next| (entries, next)))
        });
        slices.map_ok(|entries| stream::iter(entries).map(Ok)).try_flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.vote().map(convert::from_vote_record))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let entries = self.entries(start, end, MAX_APPEND_BYTES.get())?;
        MAX_APPEND_BYTES.note_if(|| entries.last().is_some_and(|last| last.log_id.index + 1 < end));
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let purged = self.log.purged().map(convert::from_position);
        let last = self.log.last().map(convert::from_position).or(purged);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        assert!(
            self.log.vote().is_none_or(|saved| saved.term <= convert::vote_record(vote).term),
            "the vote goes back to {vote:?}"
        );
        if vote.committed {
            Milestone::Leader.report();
        } else if planted::has(Bug::UnsavedVote) {
            return Ok(());
        }
        let (tx, rx) = oneshot::channel();
        self.log
            .save_vote(convert::vote_record(vote), Box::new(move |result| drop(tx.send(result))));
        synced(rx).await?;
        assert_eq!(
            self.log.vote(),
            Some(convert::vote_record(vote)),
            "a vote counts before it is on the disk"
        );
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        assert!(
            self.log.committed().map(|at| at.index) <= committed.as_ref().map(|id| id.index),
            "the commit index goes back to {committed:?}"
        );
        self.log.save_committed(committed.as_ref().map(convert::position));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(convert::from_position))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // `steps` are the trace spans of the sync. `proposal` is the number of the proposer's entry
        // that holds back further entries until this sync.
        let (mut steps, mut proposal) = (Vec::new(), None);
        let entries = entries.into_iter().inspect(|entry| {
            if let EntryPayload::Normal(Proposal(_, parents)) = &entry.payload {
                proposal = self.proposed.exclusive();
                steps.extend((!parents.is_empty()).then(|| parents.step("disk")));
            }
        });
        let records: Vec<_> = entries.map(convert::record).collect();
        let commands = records.iter().map(convert::commands_in).sum();
        let (on_synced, proposed) = (self.on_synced.clone(), self.proposed.clone());
        let done = Box::new(move |result: io::Result<()>| {
            drop(steps);
            if result.is_ok() {
                on_synced(commands);
            }
            callback.io_completed(result);
            proposal.into_iter().for_each(|number| proposed.share(number));
        });
        // After `Ok`, openraft may commit the entries before it sees an error of the callback.
        self.log.append(records, done)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let (tx, rx) = oneshot::channel();
        self.log
            .truncate_after(last.map(|id| id.index), Box::new(move |result| drop(tx.send(result))));
        synced(rx).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.log.purge(convert::position(&upto), Box::new(|_| ()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::{Stream, StreamExt};
    use openraft::{
        StorageError,
        storage::{EntryResponder, RaftStateMachine},
        testing::log::{StoreBuilder, Suite},
    };
    use tempfile::TempDir;
    use uuid::Uuid;

    use super::*;
    use crate::{
        raft::{
            peers::{LocalNode, Peers},
            storage::state_machine::{
                RaftSnapshot, SharedState, SnapshotBuilder, SnapshotDir, StateMachine,
            },
            types::{SnapshotMeta, StoredMembership},
        },
        store::{ClusterId, LogOptions, SnapshotFile, Snapshots},
        time::SystemClock,
    };

    /// openraft's suite applies entries with gaps between them, which the machine refuses as a
    /// broken log. This fills the gaps with blank entries.
    struct Filled(StateMachine, SnapshotDir);

    impl RaftStateMachine<TypeConfig> for Filled {
        type SnapshotData = SnapshotFile;
        type SnapshotBuilder = SnapshotBuilder;

        async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
            self.0.applied_state().await
        }

        async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
        where
            Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
        {
            let entries: Vec<_> = entries.collect().await;
            for entry in entries {
                if let Ok((entry, _)) = &entry {
                    let applied = self.0.applied_state().await?.0;
                    for index in applied.map_or(0, |id| id.index + 1)..entry.log_id.index {
                        let log_id = convert::log_id(entry.log_id.leader_id.term, index);
                        let blank = Entry { log_id, payload: EntryPayload::Blank };
                        self.0.apply(futures::stream::iter([Ok((blank, None))])).await?;
                    }
                }
                self.0.apply(futures::stream::iter([entry])).await?;
            }
            Ok(())
        }

        async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
            self.0.get_snapshot_builder().await
        }

        async fn install_snapshot(
            &mut self,
            meta: &SnapshotMeta,
            file: SnapshotFile,
        ) -> io::Result<()> {
            // The suite passes the file of another directory. A snapshot from a peer arrives as
            // blocks, and gets a head of this node.
            let head = file.meta();
            let head = self.1.head(head.last, head.membership_at, head.membership.clone())?;
            let mut writer = self.1.snapshots.begin(head).unwrap();
            for block in file.raw_blocks() {
                writer.write_raw_block(block.unwrap()).unwrap();
            }
            let received = writer.finish_received(file.end()).unwrap();
            self.0.install_snapshot(meta, received).await
        }

        async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
            self.0.get_current_snapshot().await
        }
    }

    fn bound_peers(incarnation: Uuid) -> Arc<Peers> {
        let local_node = LocalNode {
            name: "0".into(),
            incarnation,
            raft_id: crate::store::raft_id(incarnation),
            boot_counter: 1,
            nonce: 1,
            client_address: String::new(),
            memory_limit_bytes: 0,
            seeds: Vec::new(),
        };
        let directory = Arc::new(BTreeMap::<String, String>::new());
        let peers = Peers::new(
            local_node,
            Arc::new(SystemClock::new()),
            directory,
            Arc::new(crate::net::TableResolver::new()),
        );
        peers.bind(ClusterId([7; 16]));
        peers
    }

    struct Builder;

    impl StoreBuilder<TypeConfig, LogStorage, Filled, TempDir> for Builder {
        async fn build(&self) -> Result<(TempDir, LogStorage, Filled), StorageError<TypeConfig>> {
            let dir = tempfile::tempdir().unwrap();
            let incarnation = Uuid::from_u128(7);
            let (log, _) = Log::open(LogOptions::new(dir.path(), incarnation)).unwrap();
            let snapshots = Snapshots::open(dir.path(), incarnation, 0).unwrap();
            let snapshots = SnapshotDir { snapshots, peers: bound_peers(incarnation) };
            let machine = StateMachine::new(
                SharedState::new(),
                log.clone(),
                snapshots.clone(),
                Arc::new(|_| ()),
            );
            Ok((
                dir,
                LogStorage::new(log, Arc::new(|_| ()), Window::default()),
                Filled(machine, snapshots),
            ))
        }
    }

    #[tokio::test]
    async fn entries_to_apply_are_read_in_slices() {
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = Log::open(LogOptions::new(dir.path(), Uuid::from_u128(7))).unwrap();
        let large = |index| Record {
            index,
            term: 1,
            kind: 1,
            payload: vec![0; MAX_APPEND_BYTES.get()].into(),
        };
        log.append((0..3).map(large).collect(), Box::new(|result| result.unwrap())).unwrap();
        let mut storage = LogStorage::new(log.clone(), Arc::new(|_| ()), Window::default());
        let mut entries: Vec<_> = storage.entries_stream(0..3).await.try_collect().await.unwrap();
        let size = |entry: &Entry| convert::record(entry.clone()).payload.len();
        assert_eq!(entries.iter().map(size).collect::<Vec<_>>(), [0; 3]);
        let mut payloads = PayloadReader::new(&log);
        payloads.fill(&mut entries[0], 2).unwrap();
        // Entries that were not read yet are gone.
        log.truncate_after(Some(1), Box::new(|result| result.unwrap()));
        payloads.fill(&mut entries[1], 1).unwrap();
        assert!(entries[..2].iter().all(|entry| size(entry) == MAX_APPEND_BYTES.get()));
        assert!(payloads.fill(&mut entries[2], 0).is_err());
    }

    #[tokio::test]
    async fn an_append_succeeds_only_if_its_entries_are_readable() {
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = Log::open(LogOptions::new(dir.path(), Uuid::from_u128(7))).unwrap();
        let mut storage = LogStorage::new(log.clone(), Arc::new(|_| ()), Window::default());
        let mut append = async |term, index| {
            let blank =
                Entry { log_id: convert::log_id(term, index), payload: EntryPayload::Blank };
            let appended = storage.append([blank], IOFlushed::noop()).await;
            let is_readable = !log.read(index, index + 1, 0).unwrap().is_empty();
            assert_eq!(appended.is_ok(), is_readable, "entry {index} of term {term}: {appended:?}");
            appended
        };
        append(2, 0).await.unwrap();
        append(2, 2).await.expect_err("it would leave a hole");
        append(1, 1).await.expect_err("its term goes back");
        // A closed log refuses operations as one whose disk has failed.
        log.close().unwrap();
        assert!(append(2, 1).await.unwrap_err().to_string().contains("closed"));
    }

    /// openraft's own test suite for a log and a state machine.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn openrafts_suite_passes() {
        Suite::test_all(Builder).await.unwrap();
    }
}
