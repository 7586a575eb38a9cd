//! What a command with subcommands replies to `HELP` and to a subcommand that it does not have.

use crate::{
    planning::command::Subcommands,
    protocol::{
        arguments::{Arguments, check_arity},
        reply::Reply,
    },
};

pub(crate) const ACL: Subcommands = &[
    ("CAT [<category>]", "Return the ACL categories, or the commands of one category."),
    ("LIST", "Describe the role of this client."),
    ("USERS", "Return the name of this client's role."),
    ("WHOAMI", "Return the name of this client's role."),
];

pub(crate) const CLIENT: Subcommands = &[
    ("CACHING (YES|NO)", "Choose whether to track the keys of the next command."),
    ("GETNAME", "Return the name of this connection."),
    ("GETREDIR", "Return the ID of the client that receives this connection's invalidations."),
    ("ID", "Return the ID of this connection."),
    ("INFO", "Describe this connection."),
    ("KILL <ip:port>", "Close the connection from this address."),
    (
        "KILL (ID <id>|ADDR <ip:port>|LADDR <ip:port>|TYPE (NORMAL|PUBSUB)|USER <role>|\
                 MAXAGE <seconds>|SKIPME (YES|NO)) ...",
        "Close the connections of this node that match all filters.",
    ),
    (
        "LIST [TYPE (NORMAL|PUBSUB)|ID <id> ...]",
        "List this node's connections. Only administrators see those of other clients.",
    ),
    ("NO-EVICT (ON|OFF)", "Have no effect."),
    ("NO-TOUCH (ON|OFF)", "Have no effect."),
    ("PAUSE <timeout> [WRITE|ALL]", "Suspend the clients of this node for <timeout> milliseconds."),
    ("REPLY (ON|OFF|SKIP)", "Choose which commands get a reply."),
    ("SETINFO <option> <value>", "Set the name or the version of the client's library."),
    ("SETNAME <name>", "Set the name of this connection."),
    (
        "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN] [OPTOUT] \
                 [NOLOOP]",
        "Control invalidation messages for client-side caching.",
    ),
    ("TRACKINGINFO", "Describe the tracking for this connection."),
    ("UNBLOCK <id> [TIMEOUT|ERROR]", "Unblock a client that waits in a blocking command."),
    ("UNPAUSE", "Resume the clients that PAUSE suspended."),
];

pub(crate) const CLUSTER: Subcommands = &[
    ("COUNTKEYSINSLOT <slot>", "Return the number of keys in a hash slot."),
    ("GETKEYSINSLOT <slot> <count>", "Return keys in a hash slot."),
    ("INFO", "Describe the cluster."),
    ("KEYSLOT <key>", "Return the hash slot of a key."),
    ("MYID", "Return the ID of this node."),
    ("MYSHARDID", "Return the ID of this node's shard."),
    ("NODES", "Describe the nodes, one per line."),
    ("REPLICAS <id>", "Describe the replicas of a leader."),
    ("SHARDS", "Describe the hash slots and their nodes."),
    ("SLOTS", "Return the nodes that serve the hash slots, the leader first."),
];

pub(crate) const COMMAND: Subcommands = &[
    ("(no subcommand)", "Describe all commands."),
    ("COUNT", "Return the number of commands."),
    ("DOCS [<command-name> ...]", "Return the documentation of commands."),
    ("GETKEYS <full-command>", "Return the keys that a command uses."),
    ("INFO [<command-name> ...]", "Describe some commands, or all."),
    (
        "LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]",
        "Return the names of commands.",
    ),
];

pub(crate) const CONFIG: Subcommands = &[
    ("GET <pattern> ...", "Return the settings that match the patterns."),
    ("RESETSTAT", "Reset the command statistics."),
    (
        "SET <setting> <value> ...",
        "Configure the slow log. Some other settings are accepted and ignored.",
    ),
];

pub(crate) const FUNCTION: Subcommands = &[
    ("DELETE <library>", "Delete a library."),
    ("DUMP", "Return all libraries as a serialized payload, for RESTORE."),
    ("FLUSH [ASYNC|SYNC]", "Delete all libraries."),
    ("KILL", "Return an error, because Larder aborts long-running functions itself."),
    ("LIST [LIBRARYNAME <pattern>] [WITHCODE]", "Describe the libraries."),
    ("LOAD [REPLACE] <code>", "Load a library on all nodes."),
    ("RESTORE <dump> [FLUSH|APPEND|REPLACE]", "Restore the libraries of a DUMP payload."),
    ("STATS", "Return the number of libraries and functions."),
];

pub(crate) const LATENCY: Subcommands = &[
    ("HISTOGRAM [<command> ...]", "Return an empty map."),
    ("HISTORY <event>", "Return an empty list."),
    ("LATEST", "Return an empty list."),
    ("RESET [<event> ...]", "Have no effect."),
];

pub(crate) const MEMORY: Subcommands = &[
    ("STATS", "Describe the memory of this node."),
    ("USAGE <key> [SAMPLES <count>]", "Return the memory usage of a key in bytes."),
];

pub(crate) const MODULE: Subcommands =
    &[("LIST", "Return an empty list, because Larder has no modules.")];

pub(crate) const OBJECT: Subcommands = &[
    ("ENCODING <key>", "Return the encoding that Redis would choose for a value."),
    ("FREQ <key>", "Return an error, because Larder does not count accesses."),
    ("IDLETIME <key>", "Return an error, because Larder does not record access times."),
    ("REFCOUNT <key>", "Return 1."),
];

pub(crate) const PUBSUB: Subcommands = &[
    ("CHANNELS [<pattern>]", "Return the channels that have subscribers."),
    ("NUMPAT", "Return the number of patterns that have subscribers."),
    ("NUMSUB [<channel> ...]", "Return the number of subscribers of each channel."),
    ("SHARDCHANNELS [<pattern>]", "Return the shard channels that have subscribers."),
    ("SHARDNUMSUB [<channel> ...]", "Return the number of subscribers of each shard channel."),
];

pub(crate) const SCRIPT: Subcommands = &[
    ("EXISTS <sha1> [<sha1> ...]", "Return which scripts are in the script cache."),
    ("FLUSH [ASYNC|SYNC]", "Empty the script cache."),
    ("KILL", "Return an error, because Larder aborts long-running scripts itself."),
    ("LOAD <script>", "Load a script into the script cache of all nodes."),
];

pub(crate) const SLOWLOG: Subcommands = &[
    ("GET [<count>]", "Return this node's latest slow log entries: 10 by default, all for -1."),
    ("LEN", "Return the number of slow log entries."),
    ("RESET", "Empty the slow log."),
];

pub(crate) const XGROUP: Subcommands = &[
    (
        "CREATE <key> <group> (<id>|$) [MKSTREAM]",
        "Create a consumer group that reads after this ID, or after the last entry.",
    ),
    ("CREATECONSUMER <key> <group> <consumer>", "Create a consumer."),
    (
        "DELCONSUMER <key> <group> <consumer>",
        "Delete a consumer, and return the number of its pending entries.",
    ),
    ("DESTROY <key> <group>", "Delete a consumer group."),
    ("SETID <key> <group> (<id>|$)", "Set the last delivered ID of a consumer group."),
];

pub(crate) const XINFO: Subcommands = &[
    ("CONSUMERS <key> <group>", "Describe the consumers of a consumer group."),
    ("GROUPS <key>", "Describe the consumer groups of a stream."),
    ("STREAM <key> [FULL [COUNT <count>]]", "Describe a stream."),
];

/// The reply to a subcommand that its command does not know. `HELP` is one of them.
pub(crate) fn other_subcommand(subcommands: Subcommands, arguments: &Arguments) -> Reply {
    let [name, sub] = [0, 1].map(|at| String::from_utf8_lossy(&arguments[at]));
    let lower = name.to_ascii_lowercase();
    if subcommands.is_empty() || !sub.eq_ignore_ascii_case("help") {
        let name = name.to_ascii_uppercase();
        return Reply::Error(format!("ERR unknown subcommand '{sub}'. Try {name} HELP."));
    }
    if let Err(error) = check_arity(&format!("{lower}|help"), 2, arguments) {
        return error;
    }
    let name = name.to_ascii_uppercase();
    let head = format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let own = subcommands.iter().chain(&[("HELP", "Print this help.")]);
    let lines = own.flat_map(|(usage, what)| [(*usage).to_owned(), format!("    {what}")]);
    Reply::Array(std::iter::once(head).chain(lines).map(Reply::Status).collect())
}
