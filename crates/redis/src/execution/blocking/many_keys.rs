//! The fallback for a pop that does not fit one log entry: it skips more keys than the entry can
//! guard, or takes more than apply may return.
//!
//! The pop runs as a solo transaction on the shard that has the keys. Its result is a list of byte
//! strings (*words*), so that it can also travel between shards.

use std::sync::Arc;

use bytes::Bytes;

use super::taken::{Taken, Writer};
use crate::{
    admission::{WorkQuota, run_with_restarts},
    error::{Error, Result},
    node::{costs::CostClass, wait_queues::Ticket},
    planning::wait::Wait,
    proto::link::{StreamWait, redis_command::Work as Wanted},
    protocol::{arguments::number, reply::Reply},
    service::{CheckedTxn, Owner, Reach, Routable, outcomes::typed, run_anywhere, wrong_outcome},
    session::{caller::ReadModifyWrite, client::Client},
    state::{
        Applied, Operation, Outcome, Take, ValueType, Versioned,
        codec::{decode_applied, encode_applied},
    },
    time::UnixMillis,
};

/// Whether a pop stops at this key: the key has more elements than the `older` ones that earlier
/// clients wait for, or it has the wrong type in the client's first poll (`is_new`).
pub(super) fn pop_stops_at(
    found: &Versioned,
    wanted: ValueType,
    older: usize,
    is_new: bool,
) -> bool {
    // A key that gets another type while the client is blocked is skipped.
    if found.value_type == wanted { count_of(found) > older } else { is_new }
}

pub(super) fn count_of(found: &Versioned) -> usize {
    found.summary().map_or(0, |summary| summary.count as usize)
}

/// One attempt to pop.
pub(super) struct SoloPop {
    keys: Vec<Bytes>,
    value_type: ValueType,
    take: Take,
    /// For each key, the number of elements that older clients wait for.
    older: Vec<usize>,
    /// Whether this is the client's first look.
    is_new: bool,
}

impl SoloPop {
    pub(super) fn new(wait: &Wait, take: &Take, ticket: Option<&Ticket>) -> Self {
        let older = |key: &Bytes| ticket.map_or(0, |ticket| ticket.position(key));
        Self {
            keys: wait.keys.clone(),
            value_type: wait.value_type,
            take: take.clone(),
            older: wait.keys.iter().map(older).collect(),
            is_new: ticket.is_none_or(Ticket::is_new),
        }
    }

    /// The attempt of a client of another shard; the inverse of `request`.
    pub(super) fn of_request(wait: &Wait, take: &Take, asked: &StreamWait) -> Self {
        let mut pop = Self { is_new: !asked.has_looked, ..Self::new(wait, take, None) };
        for (older, word) in pop.older.iter_mut().zip(&asked.after) {
            *older = number(word).map_or(0, |count| usize::try_from(count).unwrap_or(0));
        }
        pop
    }

    /// Encodes the attempt for another shard. The field `after` carries the counts of `older`.
    fn request(&self, command: &[Bytes]) -> StreamWait {
        let word = |older: &usize| match i64::try_from(*older).unwrap_or(i64::MAX) {
            0 => Bytes::new(),
            older => older.to_string().into(),
        };
        let after = self.older.iter().map(word).collect();
        StreamWait {
            command: command.to_vec(),
            has_looked: !self.is_new,
            after,
            ..Default::default()
        }
    }

    /// Returns the key and the encoded outcome, or no words if no key has elements for the client.
    fn run(&self, txn: &mut CheckedTxn<'_>) -> Result<Vec<Bytes>> {
        let value_type = self.value_type;
        for (key, older) in self.keys.iter().zip(&self.older) {
            let found = txn.get(key)?;
            if !found.is_some_and(|found| pop_stops_at(&found, value_type, *older, self.is_new)) {
                continue;
            }
            let take = Operation::Take { key: key.clone(), value_type, take: self.take.clone() };
            let outcome = match txn.write(take) {
                Err(Error::Rejected(rejection)) => Outcome::Rejected(rejection),
                outcome => outcome?,
            };
            let applied = Applied { revision: 0, clock: UnixMillis::default(), outcome };
            return Ok(vec![key.clone(), encode_applied(&applied)]);
        }
        Ok(Vec::new())
    }

    /// Pops on this shard, and returns the words of [`Self::run`].
    pub(super) async fn pop_here(
        self: Arc<Self>,
        client: &mut Client,
        work: &mut WorkQuota,
    ) -> Result<Vec<Bytes>> {
        let (reach, class) = (Reach::of(&self.keys), CostClass::named(client.role(), b"blmpop"));
        let change: ReadModifyWrite = Box::new(move |txn, _| {
            Ok(Reply::Array(self.run(txn)?.into_iter().map(Reply::Bulk).collect()))
        });
        let reply = run_with_restarts!(
            work,
            client.transact(&change, &reach, class, work).await,
            client.wait_for_turn(work, None).await
        )?;
        reply.into_words().map_err(|_| wrong_outcome(None))
    }

    /// Pops on the shard that has the keys. `client` is [detached](Client::detached), so the
    /// elements can go back after the connection has ended.
    pub(super) async fn pop(
        self: Arc<Self>,
        mut client: Client,
        command: Vec<Bytes>,
        writer: Writer,
    ) -> Result<Option<Taken>> {
        let mut work = client.work();
        let pop = RoutedPop { pop: &self, client: &mut client, command: &command, work: &mut work };
        let words = run_anywhere(pop).await?;
        let [key, applied] = &words[..] else { return Ok(None) };
        match decode_applied(applied.clone()).map_err(|_| wrong_outcome(None))?.outcome {
            Outcome::Rejected(rejection) => Err(rejection.into()),
            outcome => {
                let (revision, picked) = (client.written(), typed(outcome)?);
                Ok(Some(writer.taken(key.clone(), self.value_type, &self.take, revision, picked)))
            }
        }
    }
}

/// A pop with its client. The result has the words of [`SoloPop::run`].
struct RoutedPop<'a> {
    pop: &'a Arc<SoloPop>,
    client: &'a mut Client,
    /// The words that the client has sent.
    command: &'a [Bytes],
    work: &'a mut WorkQuota,
}

impl Routable for RoutedPop<'_> {
    type Output = Vec<Bytes>;

    async fn run_here(&mut self) -> Result<Vec<Bytes>> {
        Arc::clone(self.pop).pop_here(self.client, self.work).await
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Vec<Bytes>>> {
        let Self { pop, client, command, work } = self;
        let answer = run_with_restarts!(
            work,
            client.forward(owner, Wanted::Wait(pop.request(command)), true, work).await,
            client.wait_for_turn(work, None).await
        )?;
        Ok(answer.map(|answer| answer.words))
    }
}
