//! The client for which a [`ReadModifyWrite`] runs, as far as the transaction needs it.

use bytes::Bytes;

use super::{client::Client, monitoring::quoted};
use crate::{
    node::messages::channels::Channels,
    protocol::{arguments::Arguments, reply::Reply},
    service::{CheckedTxn, Published, RoleId},
    state::Right,
    time::UnixMillis,
    values::date::date_of,
};

/// The most bytes of the calls of a transaction that MONITOR shows.
const MAX_CALL_BYTES: usize = 32 * 1024;

/// A transaction that depends on what it reads. It runs again if another client was faster.
pub(crate) type ReadModifyWrite =
    Box<dyn Fn(&mut CheckedTxn<'_>, &mut Caller<'_>) -> Result<Reply, Reply> + Send + Sync>;

/// The commands that the scripts of a transaction have called, for MONITOR.
#[derive(Default)]
pub(crate) struct ScriptCalls {
    pub(crate) shown: Vec<Bytes>,
    bytes: usize,
}

/// The context of one run of a transaction: the client, the clocks, and the side effects that must
/// wait for the commit.
pub(crate) struct Caller<'a> {
    /// The clock against which TTLs count.
    pub(crate) now: UnixMillis,
    /// How far the wall-clock time (the *date*) is ahead of the replicated clock.
    pub(crate) date_ahead_ms: i64,
    /// The messages of a transaction or a script. They leave once its writes have taken effect.
    pub(crate) messages: Vec<Published>,
    /// Whether the transaction needs the client, and this node does not have it.
    pub(crate) needs_client: bool,
    /// Set only if MONITOR needs the calls.
    pub(crate) script_calls: Option<ScriptCalls>,
    channels: &'a Channels,
    /// `None` if the leader runs the transaction for another node.
    client: Option<&'a Client>,
    role: RoleId,
    /// The name of the client's role, if the client is on another node.
    remote_role: Option<&'a str>,
}

impl<'a> Caller<'a> {
    /// A client of this node.
    pub(crate) fn new(now: UnixMillis, client: &'a Client) -> Self {
        Self {
            client: Some(client),
            ..Self::on_leader(now, &client.node.channels, client.role(), None)
        }
    }

    /// A client whose transaction the leader runs.
    pub(crate) fn on_leader(
        now: UnixMillis,
        channels: &'a Channels,
        role: RoleId,
        remote_role: Option<&'a str>,
    ) -> Self {
        let (date_ahead_ms, messages, needs_client) = (0, Vec::new(), false);
        Self {
            now,
            date_ahead_ms,
            messages,
            needs_client,
            script_calls: None,
            channels,
            client: None,
            role,
            remote_role,
        }
    }

    /// The name of the client's role, if it is known.
    pub(crate) fn role(&self) -> Option<String> {
        let own = self.client.map(Client::role_name);
        own.or(self.remote_role.map(str::to_owned)).filter(|name| !name.is_empty())
    }

    /// The client. If it is on another node, sets `needs_client` and fails with a placeholder
    /// reply: the client's own node must then run the transaction.
    pub(crate) fn client(&mut self) -> Result<&'a Client, Reply> {
        self.needs_client |= self.client.is_none();
        self.client.ok_or(Reply::Null)
    }

    /// Queues a message until the commit. The reply counts the subscribers that would get it now.
    pub(crate) fn publish(
        &mut self,
        published: Published,
        txn: &mut CheckedTxn<'_>,
    ) -> Result<Reply, Reply> {
        if self.channels.check(self.role, &published.channel, Right::Write).is_err() {
            // The client's node records the refusal.
            let checked = self.client()?.check_channel(&published.channel, Right::Write);
            checked.map_err(|error| txn.abort(error))?;
        }
        let receivers = self.channels.receivers(&published);
        self.messages.push(published);
        Ok(receivers.into())
    }

    /// Records a script's call for MONITOR. Beyond `MAX_CALL_BYTES`, one `...` stands for all
    /// further calls.
    pub(crate) fn note_call(&mut self, arguments: &Arguments) {
        let Some(calls) = self.script_calls.as_mut().filter(|calls| calls.bytes <= MAX_CALL_BYTES)
        else {
            return;
        };
        let text = quoted(&arguments[..arguments.len().min(MAX_CALL_BYTES / 128)]);
        calls.bytes += text.len();
        let fits = calls.bytes <= MAX_CALL_BYTES;
        calls.shown.push(if fits { text.into() } else { Bytes::from_static(b" \"...\"") });
    }

    /// The date in milliseconds.
    pub(crate) fn date_ms(&self) -> u64 {
        u64::try_from(date_of(self.now, self.date_ahead_ms).0).unwrap_or(0)
    }
}
