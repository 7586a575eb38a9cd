//! The client for which a [`Change`](super::command::Change) runs, as far as the change needs it.

use super::{channels::Channels, client::Client, date::date_of, reply::Reply};
use crate::{service::Published, state::Right, time::UnixMillis};

pub(crate) struct Caller<'a> {
    /// The time from which remaining times count.
    pub(crate) now: UnixMillis,
    /// How far the date is ahead of the replicated clock.
    pub(crate) date_ahead_ms: i64,
    /// The messages of a transaction or a script. They leave once its writes have taken effect.
    pub(crate) messages: Vec<Published>,
    /// Whether the change needs the client, and this node does not have it.
    pub(crate) needs_client: bool,
    channels: &'a Channels,
    /// `None` if the leader runs the change for another node, which has checked the rights.
    client: Option<&'a Client>,
    /// The name of the client's role, if its node has told the leader.
    remote_role: Option<&'a str>,
}

impl<'a> Caller<'a> {
    /// A client of this node.
    pub(crate) fn new(now: UnixMillis, client: &'a Client) -> Self {
        Self { client: Some(client), ..Self::on_leader(now, &client.node.channels, None) }
    }

    /// A client whose change the leader runs.
    pub(crate) fn on_leader(
        now: UnixMillis,
        channels: &'a Channels,
        remote_role: Option<&'a str>,
    ) -> Self {
        let (date_ahead_ms, messages, needs_client) = (0, Vec::new(), false);
        Self { now, date_ahead_ms, messages, needs_client, channels, client: None, remote_role }
    }

    /// The name of the client's role, if it is known.
    pub(crate) fn role(&self) -> Option<String> {
        let own = self.client.map(Client::role_name);
        own.or(self.remote_role.map(str::to_owned)).filter(|name| !name.is_empty())
    }

    /// The client. Without it, the change fails, and its own node must run it.
    pub(crate) fn client(&mut self) -> Result<&'a Client, Reply> {
        self.needs_client |= self.client.is_none();
        self.client.ok_or(Reply::Null)
    }

    /// Keeps a message. The reply counts those who would get it now.
    pub(crate) fn publish(&mut self, published: Published) -> Result<Reply, Reply> {
        if let Some(client) = self.client {
            client.check_channel(&published.channel, Right::Write)?;
        }
        let receivers = self.channels.receivers(&published);
        self.messages.push(published);
        Ok(receivers.into())
    }

    /// The date in milliseconds.
    pub(crate) fn date_ms(&self) -> u64 {
        u64::try_from(date_of(self.now, self.date_ahead_ms).0).unwrap_or(0)
    }
}
