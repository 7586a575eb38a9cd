//! Commands that block: BLPOP and its relatives, and any command during CLIENT PAUSE.
//!
//! A blocked client joins the wait queues of its keys, which gives it a *ticket*. It then polls its
//! keys (a *look*) whenever it is woken, and at least once a second. `execution::blocking` has the
//! poll itself, and the order in which clients are served.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::{Handler, arrived, departure::has_left_error, ends::End};
use crate::{
    admission::pool::Permit,
    admission::run_with_restarts,
    error::{Error, Rejection},
    execution::blocking::{poll::PollResult, taken::Taken},
    node::wait_queues::Ticket,
    planning::{
        command::{Command, Flag, Run},
        wait::{After, Aim, Wait},
    },
    protocol::reply::Reply,
    service::Consistency,
    session::client::TIMEOUT,
    state::Take,
};

impl Handler<'_> {
    /// Whether CLIENT PAUSE WRITE stops the command.
    fn may_write(&self, command: &Command) -> bool {
        let writes = self.client.transactions.writes() && matches!(command.run, Run::Exec);
        writes || command.may_write() || matches!(command.run, Run::Publish(_))
    }

    pub(super) fn is_paused(&self, command: &Command) -> bool {
        // Some commands always run, so that a client can end the pause.
        self.node.pauses.stops(self.may_write(command))
            && !command.has(Flag::BeforeLogin)
            && !command.has(Flag::ManagesClients)
    }

    /// Waits while commands like this one are paused.
    pub(super) async fn wait_for_pause(&mut self, command: &Command) -> Result<(), End> {
        if !self.is_paused(command) {
            return Ok(());
        }
        self.planning = Permit::default();
        // The commands before this one were not paused.
        self.settle().await?;
        self.wire.send().await?;
        self.client.libraries = None;
        let node = Arc::clone(&self.node);
        let paused = node.pauses.count();
        self.pause(self.may_write(command)).await?;
        drop(paused);
        // The client may have gone meanwhile.
        self.wire.send().await
    }

    async fn pause(&mut self, may_write: bool) -> Result<(), End> {
        tokio::select! {
            () = self.node.pauses.over(may_write) => Ok(()),
            end = self.ended() => Err(end),
        }
    }

    /// Runs a blocking command, and replies. Popped elements go back if the reply cannot be sent.
    pub(super) async fn wait_for(&mut self, wait: Wait) -> Result<(), End> {
        // Its elements go back even if this future is dropped.
        self.connection.defer_cut(false);
        let mut has_blocked = false;
        let PollResult { taken, reply } = self.find(wait, &mut has_blocked).await?;
        let Some(taken) = taken.filter(Taken::can_go_back) else { return self.answer(reply).await };
        if self.wire.has_left(has_blocked) {
            self.permit = None;
            taken.put_back().await;
            self.reply(has_left_error().into());
            return Ok(());
        }
        let sent = self.deliver(reply).await;
        match &sent {
            Ok(()) => taken.arrived(),
            Err(_) => taken.put_back().await,
        }
        sent
    }

    /// Sends a reply with popped elements. After an error, no further byte of it is sent.
    async fn deliver(&mut self, reply: Reply) -> Result<(), End> {
        // A node that stops still delivers, because it may soon lack the quorum to put back.
        self.client.peer.check()?;
        if self.client.is_stranger() {
            return Err(End::Dismissed);
        }
        self.answer(reply).await?;
        // Wait until the socket has taken the whole reply.
        let sent = self.wire.send_all_but(1).await;
        // The client cannot take half a reply for a whole one.
        sent.inspect_err(|_| self.wire.lose(ErrorKind::ConnectionAborted))?;
        if self.wire.is_lost() { Err(End::Left) } else { Ok(()) }
    }

    /// Polls the keys until the command has a result, times out or is unblocked.
    async fn find(&mut self, mut wait: Wait, has_blocked: &mut bool) -> Result<PollResult, End> {
        /// The longest time between two polls. Notifications are late while the node hears no
        /// leader.
        const LOOK_AGAIN: Duration = Duration::from_secs(1);
        // A client that may not take anything must not wait first.
        let (keyspace, ctx) = (self.client.keyspace(), self.client.ctx());
        if let Err(error) = self.node.frontend.check_each(keyspace, &wait.operations(), ctx).await {
            return Ok(error.into());
        }
        if !wait.waits {
            let found = self.poll_with_restarts(&wait, None, self.client.own_consistency()).await?;
            return Ok(match found {
                Ok(found) => found.unwrap_or_else(|| wait.nothing.into()),
                Err(error) => error.into(),
            });
        }
        // Whether the next poll must use the client's consistency level; other polls read locally.
        // XREAD, which `wants` no element for itself, meets that level once: when it resolves `$`,
        // or else in its first poll. The log checks the result of every other command.
        let mut needs_level = wait.wants() == 0 && !wait.after().contains(&After::End);
        if let Err(error) = self.client.note_ends_anywhere(&mut wait).await {
            return Ok(error.into());
        }
        if let Err(error) = self.wire.rest() {
            return Ok(error.into());
        }
        let (database, keys) = (self.client.database, &wait.keys);
        let ticket = self.node.wait_queues.join(database, keys, wait.kind(), wait.wants());
        // A pop that moves no element may follow an uncommitted push into the log.
        if let Aim::Take(take @ Take { to: None, .. }, _) = &wait.aim {
            ticket.allow_early(self.client.role(), take.from);
        }
        let end = wait.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        // Notifications may take a round trip to begin, so a pop starts them only after a poll that
        // finds nothing. If they fail, the client still polls once a second.
        let notifications = Arc::clone(&self.node.notifications);
        let mut notified = None;
        if wait.wants() == 0 {
            notified = Some(notifications.begin_for(database, keys, TIMEOUT).await);
        }
        let peer = Arc::clone(&self.client.peer);
        let mut unblocked = peer.begin_wait();
        let inbox = self.client.subscriber.as_ref().map(|subscriber| subscriber.inbox.clone());
        let mut is_last_look = false;
        loop {
            if self.node.pauses.stops(true) {
                self.pause(true).await?;
            }
            let consistency = match needs_level || is_last_look {
                true => self.client.own_consistency(),
                false => Consistency::LOCAL,
            };
            match self.poll_with_restarts(&wait, Some(&ticket), consistency).await? {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => needs_level = false,
                // The type may be stale, and no log entry has checked it.
                Err(Error::Rejected(Rejection::WrongType))
                    if consistency != self.client.own_consistency() =>
                {
                    needs_level = true;
                    continue;
                }
                // Nothing was taken, and the next leader will be there soon.
                Err(Error::Unavailable(_) | Error::NotLeader { .. }) if !is_last_look => {}
                // A pop is a write, which a new member takes while it catches up.
                Err(Error::Starting(_))
                    if wait.wants() > 0
                        && self.node.cluster.leader().is_some()
                        && !is_last_look => {}
                Err(error) => return Ok(error.into()),
            }
            if is_last_look {
                return Ok(Reply::NullArray.into());
            }
            if notified.is_none() {
                notified = Some(notifications.begin_for(database, keys, TIMEOUT).await);
                // Only a first poll reports a key of the wrong type, and only the next poll is sure
                // to see one. So the next poll counts as the first.
                if matches!(wait.aim, Aim::Take(..)) {
                    ticket.renew();
                }
                continue;
            }
            let again = Instant::now() + LOOK_AGAIN;
            let is_last = end.is_some_and(|end| end <= again);
            *has_blocked = true;
            let reads = self.wire.may_read_ahead();
            // Only a read notices a closed connection by itself.
            if !reads && self.wire.has_left(true) {
                return Err(End::Left);
            }
            let takes_messages = self.takes_messages();
            let inbox = inbox.as_deref().filter(|_| takes_messages);
            let over = self.ended();
            tokio::select! {
                () = ticket.woken() => {}
                // At the timeout, poll once more at the client's consistency level.
                () = sleep_until(end.map_or(again, |end| end.min(again))) => if is_last {
                    is_last_look = true;
                },
                Ok(is_error) = &mut unblocked => return Ok(match is_error {
                    true => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK").into(),
                    false => Reply::NullArray.into(),
                }),
                more = self.wire.read_behind(), if reads => if !more? {
                    return Err(End::Left);
                },
                () = arrived(inbox) => {}
                () = peer.invalidations.arrived(), if takes_messages => {}
                end = over => return Err(end),
            }
            if let Some(inbox) = inbox {
                Box::pin(self.write_messages(inbox)).await?;
            }
            self.invalidate();
            self.wire.send().await?;
        }
    }

    /// Polls the keys once, and restarts as a long request if necessary. `None` if nothing is
    /// there.
    async fn poll_with_restarts(
        &mut self,
        wait: &Wait,
        ticket: Option<&Ticket>,
        consistency: Consistency,
    ) -> Result<Result<Option<PollResult>, Error>, End> {
        let mut work = self.client.work();
        let found = run_with_restarts!(
            work,
            {
                let pops = self.client.pops;
                let poll = self.client.take_anywhere(wait, ticket, consistency, &mut work);
                self.wire.outlast(pops, std::pin::pin!(poll)).await
            },
            self.wait_for_turn(&mut work).await?
        );
        if let Ok(Some(PollResult { reply, .. })) = &found {
            self.take_permit(&mut work, reply);
        }
        Ok(found)
    }
}
