//! MONITOR: shows a client the commands of all clients of its node.
//!
//! The limits of subscribers apply: a client that reads too slowly loses its connection.

use crate::{
    planning::command::{Command, Flag, Keys, Run},
    protocol::{arguments::Arguments, reply::Reply},
    session::{
        client::Client,
        monitoring::{quoted, show_text},
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[Command::new(
    "monitor",
    1,
    Keys::None,
    Run::Client(monitor),
    "Streams the commands that this node receives",
)
.with(&[Flag::NotInMulti, Flag::Dangerous])];

/// Only a role that may read and write everything sees what others do.
fn monitor(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    let may_see = client.node.access.allows_all(client.role());
    client.check(may_see, "see the commands of other clients")?;
    client.subscriber().monitor();
    Ok(Reply::OK)
}

/// Shows a command to the clients that have sent MONITOR. Commands that are allowed before a login,
/// such as AUTH, are left out, because they may contain a token.
pub(crate) fn show(client: &Client, command: &Command, arguments: &Arguments) {
    if !client.node.channels.is_monitored() || command.has(Flag::BeforeLogin) {
        return;
    }
    // EXEC runs the queued commands, so they are shown before it.
    let queue = client.transactions.queue.iter();
    let queued = queue.filter(|_| matches!(command.run, Run::Exec)).flat_map(|queue| queue.all());
    for words in queued.chain([arguments.into()]) {
        show_text(client, &client.peer.address, &quoted(&words));
    }
}
