//! The commands of a connection that wait for a batch, because they read before they write.
//!
//! Neighbouring ones travel in one message, together with the plain commands that follow them. A
//! command may fall back to this node, so each brings its [`Plan`].
//!
//! On a slow network, the first plain commands of a pipeline are [held](BatchQueue::hold) here too.
//! If a command for the leader follows them, the whole pipeline needs only one round trip to it.
//!
//! Instead of these, the queue can have [reads](BatchQueue::push_read) that share a copy on this
//! node.

use std::collections::VecDeque;

use bytes::Bytes;

use super::message::{RemoteCommand, RemoteStep};
use crate::{
    commands::{scripts, table},
    execution::script_calls::by_sha1,
    node::script_cache::Scripts,
    planning::{command::Source, plan::Plan},
    protocol::reply::Reply,
    state::{PartitionMap, partition_of_slot},
    threshold,
    values::operations::Operations,
};

threshold! {
    /// The most commands for one message.
    const MAX_COMMANDS = 256, at least 2;
    /// From this many bytes on, no further command joins the message.
    const MANY_BYTES = 256 * 1024, at least 64;
    /// The most plain commands that are held. More of them are worth a round trip of their own.
    const MAX_HELD = 16, at least 1;
}
/// A longer script goes by its SHA-1, because the leader usually knows it.
const SHORT_SCRIPT_BYTES: usize = 256;

/// The commands of a connection, in their order.
#[derive(Default)]
pub(crate) struct BatchQueue {
    waiting: VecDeque<CommandOrReply>,
    bytes: usize,
    needs_leader: bool,
    has_reads: bool,
}

pub(crate) enum CommandOrReply {
    Command(RemoteCommand, Plan),
    /// A reply that needs no command, and the revision after its writes, or 0.
    Reply(Reply, u64),
}

/// Commands for one leader.
pub(crate) struct LeaderCommands {
    /// A partition of its shard, if the keyspace is spread.
    pub(crate) partition: u8,
    /// The index of each command in the queue.
    pub(crate) places: Vec<usize>,
    pub(crate) commands: Vec<RemoteCommand>,
}

impl BatchQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        MAX_COMMANDS.reached_if(self.waiting.len() >= MAX_COMMANDS.get())
            || MANY_BYTES.reached_if(self.bytes >= MANY_BYTES.get())
    }

    /// Whether its commands go to the leader. Otherwise they are only held.
    pub(crate) fn needs_leader(&self) -> bool {
        self.needs_leader
    }

    /// Whether its commands only read, and stay on this node.
    pub(crate) fn has_reads(&self) -> bool {
        self.has_reads
    }

    /// Adds a read. The queue must have no other commands than such reads.
    pub(crate) fn push_read(&mut self, command: RemoteCommand, plan: Plan) {
        debug_assert!(self.has_reads || self.is_empty(), "a read joins other commands");
        self.has_reads = true;
        self.hold(command, plan);
    }

    pub(crate) fn may_hold(&self) -> bool {
        !self.has_reads
            && !MAX_HELD.reached_if(self.waiting.len() >= MAX_HELD.get())
            && !self.is_full()
    }

    /// Adds a command for the leader.
    pub(crate) fn push(&mut self, command: RemoteCommand, plan: Plan) {
        debug_assert!(!self.has_reads, "a command for the leader joins reads");
        self.needs_leader = true;
        self.hold(command, plan);
    }

    /// Adds a command that goes to the leader only together with others.
    pub(crate) fn hold(&mut self, command: RemoteCommand, plan: Plan) {
        let (sent, added) = command.bytes();
        self.bytes += sent + added;
        self.waiting.push_back(CommandOrReply::Command(command, plan));
    }

    pub(crate) fn push_reply(&mut self, reply: Reply) {
        self.waiting.push_back(CommandOrReply::Reply(reply, 0));
    }

    pub(crate) fn next(&mut self) -> Option<CommandOrReply> {
        let next = self.waiting.pop_front();
        if self.waiting.is_empty() {
            (self.bytes, self.needs_leader, self.has_reads) = (0, false, false);
            self.waiting.shrink_to(MAX_COMMANDS.get() / 8);
        }
        next
    }

    /// Takes the next command if it is plain, or the next reply.
    pub(crate) fn next_plain(
        &mut self,
    ) -> Option<Result<(RemoteCommand, Operations), (Reply, u64)>> {
        if matches!(self.waiting.front()?, CommandOrReply::Command(_, plan) if !plan.is_plain()) {
            return None;
        }
        match self.next()? {
            CommandOrReply::Command(command, Plan::Operations(operations)) => {
                Some(Ok((command, operations)))
            }
            CommandOrReply::Command(..) => unreachable!("a plain plan has operations"),
            CommandOrReply::Reply(reply, revision) => Some(Err((reply, revision))),
        }
    }

    /// The next commands, in one *piece* for each shard. `map` is given if the keyspace is spread.
    /// Empty if the first command has keys in several hash slots.
    pub(crate) fn pieces(&self, map: Option<&PartitionMap>) -> Vec<LeaderCommands> {
        let mut pieces: Vec<LeaderCommands> = Vec::new();
        for (place, waiting) in self.waiting.iter().enumerate() {
            let CommandOrReply::Command(command, _) = waiting else { continue };
            // Nothing may overtake a command with several slots.
            let Ok(slot) = map.map_or(Ok(None), |_| command.slot()) else { break };
            let partition = slot.map_or(0, partition_of_slot);
            let is_with = |one: &LeaderCommands| {
                map.is_none_or(|map| map.owner(one.partition) == map.owner(partition))
            };
            let at = pieces.iter().position(is_with).unwrap_or_else(|| {
                pieces.push(LeaderCommands { partition, places: Vec::new(), commands: Vec::new() });
                pieces.len() - 1
            });
            pieces[at].places.push(place);
            pieces[at].commands.push(command.clone());
        }
        pieces
    }

    /// Replaces a command with its reply.
    pub(crate) fn answer(&mut self, place: usize, reply: Reply, revision: u64) {
        self.waiting[place] = CommandOrReply::Reply(reply, revision);
    }

    /// Takes the next reply with its revision, unless a command comes before it.
    pub(crate) fn next_reply(&mut self) -> Option<(Reply, u64)> {
        let is_reply = matches!(self.waiting.front()?, CommandOrReply::Reply(..));
        match is_reply.then(|| self.next())?? {
            CommandOrReply::Reply(reply, revision) => Some((reply, revision)),
            CommandOrReply::Command(..) => None,
        }
    }

    /// Replaces each SHA-1 in the next command with the script's text. Returns whether it replaced
    /// any.
    pub(crate) fn add_text(&mut self, text: impl Fn(&str) -> Option<Bytes>) -> bool {
        let Some(CommandOrReply::Command(command, _)) = self.waiting.front_mut() else {
            return false;
        };
        let mut has_added = false;
        for step in command.steps_mut() {
            let RemoteStep::Words(words) = step else { continue };
            if let Some(text) = by_sha1(words).and_then(|sha1| text(&sha1)) {
                let writes = table::may_write(words);
                scripts::replace(words, Source::Text, text, writes);
                has_added = true;
            }
        }
        has_added
    }
}

/// A script for the leader, without its text if that is long.
pub(crate) fn short_script(scripts: &Scripts, arguments: &[Bytes]) -> Vec<Bytes> {
    let mut words = arguments.to_vec();
    if by_sha1(arguments).is_none() && arguments[1].len() > SHORT_SCRIPT_BYTES {
        let sha1 = scripts.sha1(&arguments[1]).into();
        scripts::replace(&mut words, Source::Sha1, sha1, table::may_write(arguments));
    }
    words
}
