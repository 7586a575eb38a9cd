//! Routes the polls of a blocked client to the shard that has its keys.
//!
//! The client stays blocked on its own node, where notifications wake it. If another shard has its
//! streams, each poll (a *look*) is a call to that shard. `poll_for_remote_client` serves these
//! calls, and also the solo pops of `many_keys`.

use std::sync::Arc;

use bytes::Bytes;

use super::{many_keys::SoloPop, poll::PollResult};
use crate::{
    admission::{WorkQuota, run_with_restarts},
    commands::table,
    error::Result,
    execution::remote::message::unknown,
    node::wait_queues::{Ticket, WaitQueues},
    planning::{
        command::Run,
        wait::{After, Aim, Wait},
    },
    proto::link::{StreamWait, redis_command::Work as Wanted},
    protocol::reply::Reply,
    service::{Consistency, Owner, Routable, consistency_of, freshness, run_anywhere},
    session::client::Client,
    state::common_slot,
};

/// One word for each stream: the ID after which to read, or empty to keep the command's argument.
fn encode(after: &[After]) -> Vec<Bytes> {
    let word = |after: &After| match after {
        After::Entry(id) => id.to_string().into(),
        After::End | After::AllButLast => Bytes::new(),
    };
    after.iter().map(word).collect()
}

fn decode(words: &[Bytes], into: &mut [After]) {
    for (word, after) in words.iter().zip(into) {
        if let Some(id) = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok()) {
            *after = After::Entry(id);
        }
    }
}

/// Applies the slot rule if the result of a poll shows that the keyspace was spread meanwhile.
fn check_slots<T>(found: Result<T>, wait: &Wait) -> Result<T> {
    if found.as_ref().is_err_and(|error| error.apart().is_some()) {
        common_slot(wait.keys.iter().map(|key| &key[..]))?;
    }
    found
}

/// Resolves `$` in XREAD to the last ID of each stream.
struct NoteEnds<'a> {
    client: &'a mut Client,
    wait: &'a mut Wait,
}

impl Routable for NoteEnds<'_> {
    type Output = ();

    async fn run_here(&mut self) -> Result<()> {
        self.client.note_ends(self.wait).await
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<()>> {
        let command = self.wait.command.clone();
        let asked = StreamWait { command, notes_ends: true, ..Default::default() };
        let (asked, mut work) = (Wanted::Wait(asked), WorkQuota::default());
        let answer = Box::pin(self.client.forward(owner, asked, false, &mut work)).await?;
        Ok(answer.map(|answer| decode(&answer.words, self.wait.after_mut())))
    }
}

/// One look of a blocked client at its keys.
struct PollAttempt<'a> {
    client: &'a mut Client,
    wait: &'a Wait,
    ticket: Option<&'a Ticket>,
    consistency: Consistency,
    work: &'a mut WorkQuota,
}

impl Routable for PollAttempt<'_> {
    type Output = Option<PollResult>;

    async fn run_here(&mut self) -> Result<Option<PollResult>> {
        let Self { wait, ticket, consistency, .. } = *self;
        check_slots(self.client.poll_keys(wait, ticket, consistency, self.work).await, wait)
    }

    /// A pop is made of reads and writes that find the owner themselves.
    fn is_forwardable(&self) -> bool {
        self.wait.is_on_streams()
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Option<PollResult>>> {
        let Self { wait, ticket, consistency, .. } = *self;
        let asked = Wanted::Wait(StreamWait {
            command: wait.command.clone(),
            notes_ends: false,
            has_looked: ticket.is_some_and(|ticket| !ticket.is_new()),
            after: encode(wait.after()),
            freshness: freshness(consistency),
        });
        let answer = Box::pin(self.client.forward(owner, asked, wait.wants() > 0, self.work)).await;
        let answer = check_slots(answer, wait)?;
        Ok(answer.map(|answer| {
            ticket.inspect(|ticket| ticket.has_looked());
            (!answer.reply.is_empty()).then(|| Reply::Encoded(answer.reply).into())
        }))
    }
}

impl Client {
    /// As [`Self::note_ends`], on the shard that has the keyspace.
    pub(crate) async fn note_ends_anywhere(&mut self, wait: &mut Wait) -> Result<()> {
        run_anywhere(NoteEnds { client: self, wait }).await
    }

    /// As [`Self::poll_keys`], on the shard that has the keys.
    pub(crate) async fn take_anywhere(
        &mut self,
        wait: &Wait,
        ticket: Option<&Ticket>,
        consistency: Consistency,
        work: &mut WorkQuota,
    ) -> Result<Option<PollResult>> {
        run_anywhere(PollAttempt { client: self, wait, ticket, consistency, work }).await
    }

    /// Serves one call for a blocked client of another shard. Returns the reply of a stream read
    /// that has found entries. The words are the IDs that `$` stands for, or the result of a pop.
    pub(crate) async fn poll_for_remote_client(
        &mut self,
        asked: StreamWait,
        work: &mut WorkQuota,
    ) -> Result<(Option<Reply>, Vec<Bytes>)> {
        let words = &asked.command;
        let command = words.first().and_then(|name| table::find(name));
        let command = command.filter(|command| command.check(words).is_ok()).ok_or_else(unknown)?;
        let Run::Waiting(begin) = command.run_for(words) else { return Err(unknown()) };
        let wait = begin(words).map_err(|_| unknown())?;
        if let Aim::Take(take, _) = &wait.aim {
            let pop = Arc::new(SoloPop::of_request(&wait, take, &asked));
            return Ok((None, Box::pin(pop.pop_here(self, work)).await?));
        }
        let mut wait = wait.with_command(words.clone());
        if asked.notes_ends {
            self.note_ends(&mut wait).await?;
            return Ok((None, encode(wait.after())));
        }
        decode(&asked.after, wait.after_mut());
        // A ticket of a temporary queue: the client's own node keeps the order of blocked clients.
        let ticket =
            Arc::<WaitQueues>::default().join(self.database, &wait.keys, wait.kind(), wait.wants());
        if asked.has_looked {
            ticket.has_looked();
        }
        let consistency = consistency_of(asked.freshness);
        let found = run_with_restarts!(
            work,
            check_slots(self.poll_keys(&wait, Some(&ticket), consistency, work).await, &wait),
            self.wait_for_turn(work, None).await
        )?;
        Ok((found.map(|found| found.reply), Vec::new()))
    }
}
