//! What comes before a command: whether the client may run it now, and what it caches of it.

use super::{
    client::{Client, Replies},
    reply::Reply,
};
use crate::{
    api::redis::{
        commands::{
            arguments::Arguments,
            command::{Command, Flag, Run},
            table,
            transactions::{queue, read_keys, takes},
        },
        errors,
    },
    observe::Denial,
    service::Consistency,
};

impl Client {
    /// Finds the command, and checks whether the client may run it now. Inside MULTI most commands
    /// are queued, which their reply says.
    pub(crate) fn admit(&mut self, arguments: &Arguments) -> Result<&'static Command, Reply> {
        let found = self.find(arguments).and_then(|command| {
            self.check_slots(command, arguments)?;
            self.redirect(command, arguments)?;
            self.take_room(command, arguments)?;
            Ok(command)
        });
        match found {
            Ok(command) if takes(&self.transactions, command) => {
                Err(queue(&mut self.transactions, command, arguments))
            }
            Ok(command) => Ok(command),
            Err(error) => {
                self.node.command_stats.reject(arguments);
                Err(self.transactions.refuse(arguments, error))
            }
        }
    }

    fn find(&mut self, arguments: &Arguments) -> Result<&'static Command, Reply> {
        let Some(command) = table::find(&arguments[0]) else {
            // A web page can make a browser send these. What follows may look like commands.
            if [&b"post"[..], b"host:"].iter().any(|word| arguments[0].eq_ignore_ascii_case(word)) {
                self.connection.log_closing("its client speaks HTTP on the Redis port");
                self.replies = Replies::None;
                self.leave();
            }
            return Err(errors::unknown_command(arguments));
        };
        command.check(arguments)?;
        if self.is_stranger() && !command.has(Flag::BeforeLogin) {
            self.refused(command.name, Denial::NoToken);
            return Err(Reply::error("NOAUTH Authentication required."));
        }
        self.check_subscriber(command)?;
        self.command = command.name;
        Ok(command)
    }

    /// Remembers the keys that a command is about to read, if the client caches them. `command` is
    /// `None` if it was queued or refused.
    pub(crate) fn note_reads(&mut self, command: Option<&Command>, arguments: &Arguments) {
        let is_in_transaction = self.transactions.is_open();
        let is_local = matches!(self.consistency(), Consistency::Local { .. });
        let Some(caching) = &mut self.caching else { return };
        if is_local && !caching.reads_locally {
            caching.reads_locally = true;
            self.node.tracking.reads_locally(self.peer.id);
        }
        // CLIENT CACHING is for the next command, or for the whole transaction.
        let keys = match command {
            Some(Command { run: Run::Multi, .. }) => return,
            Some(command) if command.has(Flag::ManagesClients) => return,
            None if is_in_transaction => return,
            _ if !caching.takes_next() => return,
            None => return,
            Some(command) if matches!(command.run, Run::Exec) => read_keys(&self.transactions),
            Some(_) => table::read_keys(arguments),
        };
        if !keys.is_empty() {
            self.node.tracking.reads(&self.peer, self.database, &keys);
        }
    }
}
