//! KEYS, SCAN, DBSIZE and RANDOMKEY in a spread keyspace. Such a command is a *survey*, and a
//! *piece* is a set of partitions that one shard owns.
//!
//! Each shard runs the command on its partitions, and the client's node joins the replies. So each
//! partition counts once, at its own moment. Clients of Redis Cluster ask every primary themselves,
//! so their port shows only the partitions of this shard.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;

use super::{
    message::{Origin, RemoteCommand, RemoteStep, unknown},
    run::resolved_step,
    send::SoloTxn,
};
use crate::{
    admission::WorkQuota,
    commands::keys::{MAX_KEYS_BYTES, TOO_MANY_KEYS, partitions_of},
    error::Result,
    node::{costs::CostClass, topology::Port},
    planning::plan::Plan,
    proto::link::redis_command::Work as Wanted,
    protocol::{arguments::number, reply::Reply},
    service::{Owner, PartitionVisitor, Reach, Routable, run_anywhere, wrong_answer},
    session::{caller::ReadModifyWrite, client::Client, forward::words_in},
    state::{PartitionSet, ScanCursor},
};

/// The reply of some partitions as a flat list, or their error.
type Words = Result<Vec<Bytes>, Reply>;

fn flatten(reply: Reply, words: &mut Vec<Bytes>) -> Result<(), Reply> {
    match reply {
        Reply::Array(parts) => return parts.into_iter().try_for_each(|one| flatten(one, words)),
        Reply::Bulk(word) => words.push(word),
        Reply::Integer(count) => words.push(count.to_string().into()),
        Reply::Null => {}
        error => return Err(error),
    }
    Ok(())
}

fn cursor_in(word: &[u8]) -> Option<u64> {
    str::from_utf8(word).ok()?.parse().ok()
}

fn bulks(words: Vec<Bytes>) -> Reply {
    Reply::Array(words.into_iter().map(Reply::Bulk).collect())
}

impl Client {
    /// Runs a command that looks at all keys, whether the keyspace is spread or not.
    pub(super) async fn survey(
        &mut self,
        words: &[Bytes],
        change: &ReadModifyWrite,
        origin: &Origin<'_>,
        work: &mut WorkQuota,
    ) -> Result<Reply> {
        let mut all = PartitionSet::ALL;
        match self.node.frontend.partition_map(&self.keyspace) {
            // Clients of Redis Cluster ask every primary, also those without slots.
            Some(map) if self.port != Port::Usual => all = map.own(),
            Some(map) if map.has_slot_rule() => {}
            // One shard has all keys.
            _ => {
                let (reach, class) = (&Reach::Partitions(all), CostClass::of(self.role(), words));
                let txn =
                    SoloTxn { client: self, change, origin, writes: false, reach, class, work };
                match run_anywhere(txn).await {
                    // The owner of a keyspace may know before this node that it is spread.
                    Err(error) if error.apart().is_some() => {}
                    done => return done,
                }
            }
        }
        // The arguments may restrict the command to some partitions.
        let all = all & partitions_of(words);
        let reply = match &words[0].to_ascii_lowercase()[..] {
            b"scan" => self.scan_pieces(words, all, work).await?,
            b"randomkey" => self.random_key(words, all, work).await?,
            b"dbsize" => self.ask_all(words, all, work).await?.map(|counts| {
                Reply::Integer(counts.iter().filter_map(|count| number(count)).sum())
            }),
            _ => self.ask_all(words, all, work).await?.map(bulks),
        };
        Ok(reply.unwrap_or_else(|error| error))
    }

    /// The replies of all these partitions, one after the other.
    async fn ask_all(
        &mut self,
        words: &[Bytes],
        partitions: PartitionSet,
        work: &mut WorkQuota,
    ) -> Result<Words> {
        let (frontend, keyspace) = (Arc::clone(&self.node.frontend), self.keyspace.clone());
        let mut joined = JoinedReplies { client: self, words, work, found: Vec::new(), bytes: 0 };
        Ok(match frontend.visit_partitions(&keyspace, partitions, &mut joined).await? {
            ControlFlow::Continue(()) => Ok(joined.found),
            ControlFlow::Break(error) => Err(error),
        })
    }

    /// Asks the owner of a random partition first, so shards are weighted by their partitions.
    async fn random_key(
        &mut self,
        words: &[Bytes],
        mut left: PartitionSet,
        work: &mut WorkQuota,
    ) -> Result<Result<Reply, Reply>> {
        while let Some(any) = left.iter().nth(rand::random_range(0..left.len().max(1))) {
            let piece = self.node.frontend.piece_with(&self.keyspace, left, any);
            match self.ask_all(words, piece, work).await?.map(|keys| keys.into_iter().next()) {
                Ok(None) => left -= piece,
                found => return Ok(found.map(|key| key.map_or(Reply::Null, Reply::Bulk))),
            }
        }
        Ok(Ok(Reply::Null))
    }

    /// SCAN. The cursor visits the partitions in their order, and each call covers a `run` of
    /// consecutive partitions on one shard. Goes on until it finds keys, or a shard returns a
    /// cursor.
    async fn scan_pieces(
        &mut self,
        words: &[Bytes],
        all: PartitionSet,
        work: &mut WorkQuota,
    ) -> Result<Result<Reply, Reply>> {
        let mut cursor = ScanCursor(cursor_in(&words[1]).unwrap_or(0));
        let (mut left, mut words) =
            (all & (cursor.partition()..=u8::MAX).collect(), words.to_vec());
        let (mut keys, mut goes_alone) = (Vec::new(), false);
        while let Some(first) = left.first().filter(|_| keys.is_empty()) {
            let piece = self.node.frontend.piece_with(&self.keyspace, left, first);
            let run = left.iter().take_while(|one| piece.has(*one));
            let run: PartitionSet = run.take(if goes_alone { 1 } else { usize::MAX }).collect();
            // Send cursor 0 to begin a run: only then does a scan find a prefix with few keys at
            // once.
            let begins = cursor.is_at_beginning() || cursor.partition() != first;
            words[1] = if begins { 0 } else { cursor.0 }.to_string().into();
            keys = match self.ask(&words, run, work).await {
                // The run has several owners by now. Retry with its first partition alone.
                Err(error) if error.apart().is_some() && !goes_alone => {
                    goes_alone = true;
                    continue;
                }
                Ok(Err(reply)) => return Ok(Err(reply)),
                found => found?.unwrap_or_default(),
            };
            // The first word of the flattened reply is the next cursor.
            let next = keys.first().and_then(|next| cursor_in(next)).ok_or_else(wrong_answer)?;
            keys.remove(0);
            if next != 0 {
                return Ok(Ok(page(next, keys)));
            }
            (left, cursor, goes_alone) = (left - run, ScanCursor::default(), false);
        }
        Ok(Ok(page(left.first().map_or(0, |next| ScanCursor::at(next).0), keys)))
    }

    /// Runs the command on one piece, on whichever shard owns it.
    async fn ask(
        &mut self,
        words: &[Bytes],
        piece: PartitionSet,
        work: &mut WorkQuota,
    ) -> Result<Words> {
        run_anywhere(PieceSurvey { client: self, words, piece, work }).await
    }

    /// Runs the command on a piece that this shard owns.
    pub(super) async fn scan_local_partitions(
        &mut self,
        words: &[Bytes],
        piece: PartitionSet,
        work: &mut WorkQuota,
    ) -> Result<Words> {
        let step = resolved_step(&RemoteStep::Words(words.to_vec())).ok_or_else(unknown)?;
        let Plan::Optimistic(change) = step.plan() else { return Err(unknown()) };
        let (reach, class) = (Reach::Partitions(piece), CostClass::of(self.role(), words));
        let (reply, mut found) = (self.transact(&change, &reach, class, work).await?, Vec::new());
        Ok(flatten(reply, &mut found).map(|()| found))
    }
}

/// A survey of partitions that have one owner.
struct PieceSurvey<'a> {
    client: &'a mut Client,
    words: &'a [Bytes],
    piece: PartitionSet,
    work: &'a mut WorkQuota,
}

impl Routable for PieceSurvey<'_> {
    type Output = Words;

    async fn run_here(&mut self) -> Result<Words> {
        self.client.scan_local_partitions(self.words, self.piece, self.work).await
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Words>> {
        let command = RemoteCommand::One(RemoteStep::Words(self.words.to_vec()));
        let wanted = Wanted::Commands(self.client.message(vec![command]).encode());
        let answer = self.client.forward_piece(owner, Some(self.piece), wanted, false, self.work);
        Ok(answer.await?.map(words_in))
    }
}

/// Joins the replies of pieces, until one is an error or they are too large.
struct JoinedReplies<'a> {
    client: &'a mut Client,
    words: &'a [Bytes],
    work: &'a mut WorkQuota,
    found: Vec<Bytes>,
    /// The memory of a reply with all that was found.
    bytes: usize,
}

impl PartitionVisitor for JoinedReplies<'_> {
    type Break = Reply;

    async fn visit(&mut self, piece: PartitionSet) -> Result<ControlFlow<Reply>> {
        let more = match self.client.ask(self.words, piece, self.work).await? {
            Ok(more) => more,
            Err(error) => return Ok(ControlFlow::Break(error)),
        };
        self.bytes += more.iter().map(|word| word.len() + size_of::<Reply>()).sum::<usize>();
        self.found.extend(more);
        Ok(match self.bytes > MAX_KEYS_BYTES {
            true => ControlFlow::Break(Reply::error(TOO_MANY_KEYS)),
            false => ControlFlow::Continue(()),
        })
    }
}

fn page(cursor: u64, keys: Vec<Bytes>) -> Reply {
    Reply::Array(vec![Reply::bulk(cursor.to_string()), bulks(keys)])
}
