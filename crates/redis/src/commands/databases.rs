//! MOVE, and COPY with DB: they take a key to another database, which is a keyspace of its own.
//!
//! Within a shard, such a command is one log entry (`relocate`). Between shards, it runs in atomic
//! steps (`CrossDatabaseStep`): one reads the value, and another writes it to the other database.
//! MOVE then deletes the source, if it is unchanged. Otherwise MOVE deletes the copy and begins
//! again. So no change is lost, and for a moment both databases have the key.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use tokio::time::Instant;

use super::{
    connection_commands::database_of,
    dumps::{encode, put, read_whole_value},
    keys::{SAME_KEY, copy, copy_options},
};
use crate::{
    admission::{WorkQuota, run_with_restarts},
    error::Error,
    node::{costs::CostClass, messages::tracking::WrittenKey},
    planning::command::{Command, Flag, Keys, Run},
    planted::{self, Bug},
    proto::link::{Words, redis_command::Work as Wanted},
    protocol::{
        arguments::{Arguments, number},
        errors::SYNTAX,
        reply::Reply,
    },
    service::{
        CheckedTxn, Consistency, KeyspaceName, Owner, Reach, RoleId, Routable, Write, run_anywhere,
        wrong_outcome,
    },
    session::{
        caller::ReadModifyWrite,
        client::{Client, TIMEOUT},
        forward::words_in,
    },
    state::{Event, Operation, Outcome, Relocated, Relocation, TtlChange, validate_key},
    time::UnixMillis,
    values::{date::date_of, operations::write, rdb},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "copy",
        -3,
        Keys::WriteTwo,
        Run::Subcommand(choose_copy_run),
        "Copies a value to another key",
    ),
    Command::new("move", 3, Keys::Write, Run::Node(move_key), "Moves a key to another database")
        .with(&[Flag::NotInMulti]),
];

/// How often MOVE begins again while others change the key.
const MOST_ATTEMPTS: usize = 100;

/// A value as DUMP returns it, and when its key expires. That time is Unix time, because each shard
/// has its own replicated clock.
#[derive(Clone, Default, PartialEq, Eq)]
struct DumpedValue {
    payload: Bytes,
    deadline: Option<UnixMillis>,
}

/// A database, as the source or the target of a command.
struct Database {
    number: u32,
    keyspace: KeyspaceName,
}

impl Database {
    fn selected_by(client: &Client) -> Self {
        Self { number: client.database, keyspace: client.keyspace.clone() }
    }

    /// The database that an argument names.
    async fn named(client: &Client, argument: &Bytes) -> Result<Self, Reply> {
        let (number, keyspace) = database_of(client, argument).await?;
        Ok(Self { number, keyspace })
    }
}

/// How COPY runs: here if it has the option DB, and otherwise as a plain command of `keys`.
fn choose_copy_run(arguments: &Arguments) -> Run {
    if let Ok((_, Some(_))) = copy_options(arguments) {
        Run::Node(copy_to)
    } else {
        Run::Data(copy)
    }
}

fn copy_to<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        let (replaces, database) = copy_options(arguments)?;
        let number = database.ok_or_else(|| Reply::error(SYNTAX))?;
        let (from, to) = (&arguments[1], &arguments[2]);
        let target = Database::named(client, number).await?;
        if target.keyspace == client.keyspace && from == to {
            return Err(Reply::error(SAME_KEY));
        }
        let how = if replaces { Relocation::Overwrite } else { Relocation::Copy };
        if let Some(is_done) = relocate(client, from, &target, to, how).await? {
            return Ok(is_done.into());
        }
        let mut steps = CrossDatabaseCommand::of(client);
        let Some(found) = steps.read_copy(from).await? else { return Ok(Reply::Integer(0)) };
        Ok(steps.write_copy(&target, to, found, replaces).await?.into())
    }
    .boxed()
}

fn move_key<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        let key = &arguments[1];
        let target = Database::named(client, &arguments[2]).await?;
        let source = Database::selected_by(client);
        if target.keyspace == source.keyspace {
            return Err(Reply::error(SAME_KEY));
        }
        let reply = |is_done: bool| Reply::from(is_done && !planted::has(Bug::DeniedMove));
        if let Some(is_done) = relocate(client, key, &target, key, Relocation::Move).await? {
            return Ok(reply(is_done));
        }
        let mut steps = CrossDatabaseCommand::of(client);
        for _ in 0..MOST_ATTEMPTS {
            let Some(found) = steps.read_copy(key).await? else { return Ok(Reply::Integer(0)) };
            if !steps.write_copy(&target, key, found.clone(), false).await? {
                return Ok(Reply::Integer(0));
            }
            if steps.delete_if_same(&source, key, found.clone()).await? {
                return Ok(reply(true));
            }
            if !steps.delete_if_same(&target, key, found).await? {
                return Err(Reply::error(
                    "ERR other clients have changed the key in both databases",
                ));
            }
        }
        let why = "other clients keep changing the key; try again";
        Err(Error::ResourceExhausted(why.into()).into())
    }
    .boxed()
}

/// Moves or copies a key in one entry of the log. Returns whether the target has got the value;
/// `None` if the command must run in steps instead.
async fn relocate(
    client: &mut Client,
    from: &Bytes,
    Database { number: database, keyspace: target }: &Database,
    to: &Bytes,
    how: Relocation,
) -> Result<Option<bool>, Reply> {
    let (node, ctx, begun) = (Arc::clone(&client.node), client.ctx(), Instant::now());
    let frontend = &node.frontend;
    loop {
        let keyspace = frontend.keyspace(target, ctx.remaining(begun)).await?;
        let operation = Operation::Relocate { from: from.clone(), keyspace, to: to.clone(), how };
        let write = Write { keyspace: client.keyspace.clone(), session: None, operation };
        let applied = match frontend.write(write, ctx.remaining(begun)).await {
            // A key is invalid, which the steps report.
            Err(Error::Invalid(_)) => break,
            written => written?.1,
        };
        match (Relocated::of(&applied.outcome), applied.outcome) {
            (Some(Relocated::Done), _) => {
                let written = |key: &Bytes| vec![WrittenKey { key: key.clone(), version: None }];
                client.wrote(applied.revision);
                node.metrics.traffic.wrote(1, begun.elapsed());
                node.tracking.wrote(client.peer.id, *database, written(to), applied.revision);
                if how == Relocation::Move {
                    client.notify_written(written(from), applied.revision);
                }
                return Ok(Some(true));
            }
            (Some(Relocated::Skipped), _) => return Ok(Some(false)),
            (Some(Relocated::Elsewhere), _) => break,
            // The target is frozen for a move. This read only waits for its end, before the retry.
            (Some(Relocated::Frozen), _) => {
                let (keys, ctx) = (std::slice::from_ref(to), ctx.remaining(begun));
                frontend.heads(target, keys, Consistency::Linearizable, ctx).await?;
            }
            (None, Outcome::Rejected(rejection)) => return Err(Error::from(rejection).into()),
            (None, _) => return Err(wrong_outcome(None).into()),
        }
    }
    Ok(None)
}

/// Reads a key's value and expiry time; `None` if the key is missing.
fn read_dumped_value(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    date_ahead_ms: i64,
) -> Result<Option<DumpedValue>, Reply> {
    let Some(found) = txn.get(key)? else { return Ok(None) };
    let deadline = found.deadline.map(|at| date_of(at, date_ahead_ms));
    let payload = encode(&read_whole_value(txn, key, found, date_ahead_ms)?)?;
    Ok(Some(DumpedValue { payload, deadline }))
}

/// A transaction on one key in one of the two databases. That database may be on another shard, so
/// the step and its result are encoded as *words*: lists of byte strings.
#[derive(Clone)]
pub(crate) struct CrossDatabaseStep {
    action: Action,
    key: Bytes,
    /// The value that is written or deleted.
    value: DumpedValue,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Read,
    WriteIfAbsent,
    Write,
    DeleteIfSame,
}

impl DumpedValue {
    fn words(self) -> [Bytes; 2] {
        [self.payload, self.deadline.map(|at| at.0.to_string().into()).unwrap_or_default()]
    }

    fn of_words(words: &[Bytes]) -> Option<Self> {
        let [payload, deadline] = words else { return None };
        Some(Self { payload: payload.clone(), deadline: number(deadline).map(UnixMillis) })
    }
}

impl CrossDatabaseStep {
    fn words(self) -> Vec<Bytes> {
        let head = [Bytes::from(vec![self.action as u8]), self.key];
        [head, self.value.words()].concat()
    }

    pub(crate) fn of_words(words: &[Bytes]) -> Option<Self> {
        let [action, key, value @ ..] = words else { return None };
        let all = [Action::Read, Action::WriteIfAbsent, Action::Write, Action::DeleteIfSame];
        let action = all.into_iter().find(|one| action[..] == [*one as u8])?;
        Some(Self { action, key: key.clone(), value: DumpedValue::of_words(value)? })
    }

    /// The step as a transaction in the client's database. Its reply has the words of the value
    /// that it has read, or one word if it has changed the key, and is empty otherwise.
    pub(crate) fn into_txn(self) -> ReadModifyWrite {
        Box::new(move |txn, caller| {
            let words = self.run(txn, caller.date_ahead_ms)?;
            Ok(Reply::Array(words.into_iter().map(Reply::Bulk).collect()))
        })
    }

    pub(crate) fn reach(&self) -> Reach {
        Reach::SlotOf(self.key.clone())
    }

    pub(crate) fn class(role: RoleId) -> CostClass {
        CostClass::named(role, b"move")
    }

    fn run(&self, txn: &mut CheckedTxn<'_>, date_ahead_ms: i64) -> Result<Vec<Bytes>, Reply> {
        let Self { action, key, value } = self;
        match action {
            Action::Read => {
                let found = read_dumped_value(txn, key, date_ahead_ms)?;
                return Ok(found.into_iter().flat_map(DumpedValue::words).collect());
            }
            Action::DeleteIfSame
                if read_dumped_value(txn, key, date_ahead_ms)?.as_ref() != Some(value) =>
            {
                return Ok(Vec::new());
            }
            Action::DeleteIfSame => write(txn, delete(key))?,
            Action::WriteIfAbsent | Action::Write => {
                if txn.get(key)?.is_some() {
                    if *action == Action::WriteIfAbsent {
                        return Ok(Vec::new());
                    }
                    txn.named(Event::Silent, |txn| write(txn, delete(key)))?;
                }
                let ttl = value.deadline.map(|at| TtlChange::At(date_of(at, -date_ahead_ms)));
                put(txn, key, &rdb::decode(&value.payload)?, ttl, date_ahead_ms)?;
            }
        }
        Ok(vec![Bytes::new()])
    }
}

/// One attempt to run a step in the client's database.
struct StepAttempt<'a> {
    client: &'a mut Client,
    step: &'a CrossDatabaseStep,
    /// The step as a transaction.
    change: &'a ReadModifyWrite,
    work: &'a mut WorkQuota,
}

impl Routable for StepAttempt<'_> {
    type Output = Result<Vec<Bytes>, Reply>;

    async fn run_here(&mut self) -> Result<Self::Output, Error> {
        let (reach, class) = (self.step.reach(), CrossDatabaseStep::class(self.client.role()));
        self.client.transact(self.change, &reach, class, self.work).await.map(Reply::into_words)
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Self::Output>, Error> {
        let wanted = Wanted::Between(Words {
            tags: Bytes::new(),
            from: 0,
            words: self.step.clone().words(),
        });
        let writes = self.step.action != Action::Read;
        Ok(self.client.forward(owner, wanted, writes, self.work).await?.map(words_in))
    }
}

/// A command of several steps. They share one quota, because the value stays in memory between
/// them.
struct CrossDatabaseCommand<'a> {
    client: &'a mut Client,
    work: WorkQuota,
}

impl<'a> CrossDatabaseCommand<'a> {
    fn of(client: &'a mut Client) -> Self {
        Self { work: client.work(), client }
    }

    /// Runs a step in a database, on whichever shard. The client selects that database meanwhile.
    async fn step_in(
        &mut self,
        Database { number, keyspace }: &Database,
        step: CrossDatabaseStep,
    ) -> Result<Vec<Bytes>, Reply> {
        validate_key(&step.key)?;
        let own = Database::selected_by(self.client);
        self.client.select(*number, keyspace.clone());
        self.work.renew(TIMEOUT);
        let done = self.step_anywhere(step).await;
        self.client.select(own.number, own.keyspace);
        done
    }

    /// Runs a step in the client's database, and again as a long request if it exceeds its quota.
    async fn step_anywhere(&mut self, step: CrossDatabaseStep) -> Result<Vec<Bytes>, Reply> {
        let Self { client, work } = self;
        let change = step.clone().into_txn();
        run_with_restarts!(
            work,
            run_anywhere(StepAttempt { client, step: &step, change: &change, work }).await,
            {
                work.want_most();
                client.wait_for_turn(work, None).await
            }
        )?
    }

    async fn read_copy(&mut self, key: &Bytes) -> Result<Option<DumpedValue>, Reply> {
        let here = Database::selected_by(self.client);
        let step = CrossDatabaseStep {
            action: Action::Read,
            key: key.clone(),
            value: DumpedValue::default(),
        };
        Ok(DumpedValue::of_words(&self.step_in(&here, step).await?))
    }

    /// Writes a copy. Returns `false` if the key exists and stays.
    async fn write_copy(
        &mut self,
        target: &Database,
        key: &Bytes,
        value: DumpedValue,
        replaces: bool,
    ) -> Result<bool, Reply> {
        let action = if replaces { Action::Write } else { Action::WriteIfAbsent };
        Ok(!self
            .step_in(target, CrossDatabaseStep { action, key: key.clone(), value })
            .await?
            .is_empty())
    }

    /// Deletes a key if it still has this value. Returns whether it had.
    async fn delete_if_same(
        &mut self,
        database: &Database,
        key: &Bytes,
        value: DumpedValue,
    ) -> Result<bool, Reply> {
        let step = CrossDatabaseStep { action: Action::DeleteIfSame, key: key.clone(), value };
        Ok(!self.step_in(database, step).await?.is_empty())
    }
}

fn delete(key: &Bytes) -> Operation {
    Operation::Delete { key: key.clone(), if_version: None, return_previous: false }
}
