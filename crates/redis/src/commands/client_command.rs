//! CLIENT: describes, ends and pauses connections. `client_tracking` has its commands for
//! client-side caching.
//!
//! LIST, KILL and UNBLOCK first run on this node. For an administrator, `merge_member_replies` then
//! sends them to the other nodes, which run them in `for_member`, and merges the replies. Any other
//! role lists its own connections in that way.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{
    client_tracking,
    help::{self, other_subcommand},
};
use crate::{
    admission::{ITEM_BYTES, offload},
    node::{Node, clients::ClientHandle, messages::invalidations::id_reply, pause::MAX_PAUSE},
    planning::command::Run,
    protocol::{
        arguments::{Arguments, check_arity, integer, number, subcommand},
        errors::SYNTAX,
        reply::Reply,
    },
    service::Access,
    session::client::{Client, Replies},
};

/// The first word of a command that goes to other members.
pub(crate) const CLIENT: &[u8] = b"client";
/// Replaces LIST for a role that is no administrator, whose name follows.
const LIST_OF_ROLE: &str = "list-of-role";
/// How long to wait for other members, which answer from memory.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(300);
const NO_CLIENT: &str = "ERR No such client";

/// How the subcommand runs.
pub(crate) fn run(arguments: &Arguments) -> Run {
    match subcommand(arguments).as_str() {
        "tracking" => Run::Node(client_tracking::tracking),
        "list" | "kill" | "unblock" => Run::Cluster(client),
        _ => Run::Client(client),
    }
}

fn client(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let name = subcommand(arguments);
    let arity = |count| check_arity(&format!("client|{name}"), count, arguments);
    match name.as_str() {
        "id" => arity(2).map(|()| id_reply(client.peer.id)),
        "getname" => {
            arity(2)?;
            Ok(Reply::value(Some(client.name.clone()).filter(|name| !name.is_empty())))
        }
        "setname" => {
            arity(3)?;
            client.name = checked_name(&arguments[2])?;
            Ok(Reply::OK)
        }
        "setinfo" => {
            arity(4)?;
            // `client.library` is [name, version].
            let place = match &arguments[2].to_ascii_lowercase()[..] {
                b"lib-name" => 0,
                b"lib-ver" => 1,
                other => {
                    let option = String::from_utf8_lossy(other);
                    return Err(Reply::Error(format!("ERR Unrecognized option '{option}'")));
                }
            };
            client.library.get_or_insert_default()[place] = checked_name(&arguments[3])?;
            Ok(Reply::OK)
        }
        "info" => {
            arity(2)?;
            client.show("client|info");
            Ok(Reply::text(client.peer.describe(&client.node.access)))
        }
        "list" => {
            client.show("client|list");
            list(client, &arguments[2..])
        }
        "no-evict" | "no-touch" => {
            arity(3)?;
            if ["on", "off"].iter().any(|word| arguments[2].eq_ignore_ascii_case(word.as_bytes())) {
                return Ok(Reply::OK);
            }
            Err(Reply::error(SYNTAX))
        }
        "reply" => {
            arity(3)?;
            client.replies = match &arguments[2].to_ascii_lowercase()[..] {
                b"on" => Replies::All,
                b"off" => Replies::None,
                b"skip" => Replies::SkipTwo,
                _ => return Err(Reply::error(SYNTAX)),
            };
            Ok(Reply::OK)
        }
        "caching" => {
            arity(3)?;
            client_tracking::choose(client, &arguments[2])
        }
        "getredir" => arity(2).map(|()| client_tracking::target(client)),
        "trackinginfo" => arity(2).map(|()| client_tracking::describe(client)),
        "kill" => {
            arity(-3)?;
            kill(client, &arguments[2..])
        }
        "pause" => {
            arity(-3)?;
            pause(client, &arguments[2..])
        }
        "unpause" => {
            arity(2)?;
            check_pauses(client)?;
            client.node.pauses.end();
            Ok(Reply::OK)
        }
        "unblock" => {
            arity(-3)?;
            unblock(client, &arguments[2..])
        }
        _ => Err(other_subcommand(help::CLIENT, arguments)),
    }
}

pub(crate) fn is_list(arguments: &Arguments) -> bool {
    subcommand(arguments) == "list"
}

/// Runs an administrator's LIST, KILL or UNBLOCK on the other nodes, and merges their answers into
/// this node's `reply`: lists are joined, and counts are added. Unreachable nodes are left out.
/// Other roles do so only for LIST.
pub(crate) async fn merge_member_replies(
    client: &Client,
    arguments: &Arguments,
    reply: Result<Reply, Reply>,
) -> Result<Reply, Reply> {
    let is_refused = matches!(&reply, Err(error) if *error != Reply::error(NO_CLIENT));
    let Node { access, cluster, .. } = &*client.node;
    let is_admin = access.is_admin(client.role());
    if is_refused || !is_admin && !is_list(arguments) {
        return reply;
    }
    let (mut others, mut words) = (cluster.other_nodes(), arguments.to_vec());
    let lists = is_list(arguments).then_some(&client.node.lists);
    others.retain(|member| lists.is_none_or(|lists| !lists.skips(member)));
    words[0] = Bytes::from_static(CLIENT);
    if !is_admin {
        words.splice(1..2, [LIST_OF_ROLE.into(), client.role_name().into()]);
    }
    let ask = async |member| {
        let begun = Instant::now();
        let answer = cluster.ask_redis(member, words.clone(), MEMBER_TIMEOUT).await;
        // A quick refusal may concern only this request, and delays no other list.
        if let Some(lists) = lists.filter(|_| answer.is_err() && begun.elapsed() >= MEMBER_TIMEOUT)
        {
            lists.note_silence(member);
        }
        answer.ok()?.pop()
    };
    let answers = join_all(others.iter().map(ask)).await.into_iter().flatten();
    Ok(match reply {
        Ok(Reply::Text(format, text)) => {
            let all: Vec<_> = std::iter::once(text).chain(answers).collect();
            Reply::Text(format, all.concat().into())
        }
        Ok(Reply::Integer(count)) => Reply::Integer(
            answers.filter_map(|answer| number(&answer)).fold(count, i64::saturating_add),
        ),
        // `KILL ip:port` has found its client on another node.
        Err(_) if answers.filter_map(|answer| number(&answer)).any(|count| count > 0) => Reply::OK,
        reply => return reply,
    })
}

/// Runs LIST, KILL or UNBLOCK for a client of another node. Returns one word: the list, or the
/// number of affected clients.
pub(crate) fn for_member(node: &Node, arguments: &Arguments) -> Option<Vec<Bytes>> {
    let (name, options) = (subcommand(arguments.get(..2)?), &arguments[2..]);
    let answer = match name.as_str() {
        "list" => describe(node, &listed(options).ok()?.find_all(node)),
        LIST_OF_ROLE => {
            let (role, options) = options.split_first()?;
            describe(node, &listed(options).ok()?.find_of_role(node, role))
        }
        "kill" => {
            let found = killed(options).ok()?.0.find_all(node);
            found.iter().for_each(|peer| peer.kill());
            found.len().to_string()
        }
        "unblock" => {
            let (id, is_error) = unblocked(options).ok()?;
            let found = node.clients.find(id);
            u8::from(found.is_some_and(|peer| peer.end_wait(is_error))).to_string()
        }
        _ => return None,
    };
    Some(vec![answer.into()])
}

/// The longest name of a client, or of its library.
const MAX_NAME_BYTES: usize = 256;

/// A short name without spaces, which would break the lines of CLIENT LIST.
pub(crate) fn checked_name(name: &Bytes) -> Result<Bytes, Reply> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Reply::Error(format!(
            "ERR the name has {} bytes and the limit is {MAX_NAME_BYTES}; choose a shorter one",
            name.len()
        )));
    }
    if name.iter().all(u8::is_ascii_graphic) {
        return Ok(Bytes::copy_from_slice(name));
    }
    Err(Reply::error("ERR Client names cannot contain spaces, newlines or special characters."))
}

/// Which clients a command is about.
#[derive(Default)]
struct Filter {
    ids: Vec<u64>,
    address: Option<Bytes>,
    local_address: Option<Bytes>,
    is_subscriber: Option<bool>,
    /// Whether it asks for the connections between nodes of Redis. Larder has none on this port.
    of_nodes: bool,
    user: Option<Bytes>,
    least_age: Duration,
}

impl Filter {
    fn set_type(&mut self, name: &Bytes) -> Result<(), Reply> {
        match &name.to_ascii_lowercase()[..] {
            b"normal" => self.is_subscriber = Some(false),
            b"pubsub" => self.is_subscriber = Some(true),
            b"master" | b"replica" | b"slave" => self.of_nodes = true,
            _ => {
                let name = String::from_utf8_lossy(name);
                return Err(Reply::Error(format!("ERR Unknown client type '{name}'")));
            }
        }
        Ok(())
    }

    fn matches(&self, access: &Access, peer: &ClientHandle) -> bool {
        let is = |wanted: &Option<Bytes>, found: String| {
            wanted.as_ref().is_none_or(|wanted| *wanted == found)
        };
        !self.of_nodes
            && (self.ids.is_empty() || self.ids.contains(&peer.id))
            && is(&self.address, peer.address.to_string())
            && is(&self.local_address, peer.local_address.to_string())
            && self.is_subscriber.is_none_or(|wanted| wanted == peer.is_subscriber())
            && (self.user.is_none() || is(&self.user, peer.user(access)))
            && peer.since.elapsed() >= self.least_age
    }

    /// The matching clients of this node. Unless `client` is an administrator, it sees only those
    /// of its role.
    fn find(&self, client: &Client) -> Vec<Arc<ClientHandle>> {
        match client.node.access.is_admin(client.role()) {
            true => self.find_all(&client.node),
            false => self.find_of_role(&client.node, client.role_name().as_bytes()),
        }
    }

    fn find_of_role(&self, node: &Node, role: &[u8]) -> Vec<Arc<ClientHandle>> {
        let mut found = self.find_all(node);
        // Strangers, and clients whose credentials have expired, have no role in common.
        found.retain(|peer| !role.is_empty() && node.access.name(peer.role()).as_bytes() == role);
        found
    }

    fn find_all(&self, node: &Node) -> Vec<Arc<ClientHandle>> {
        let mut found = node.clients.all();
        found.retain(|peer| self.matches(&node.access, peer));
        found
    }
}

fn list(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    Ok(Reply::text(describe(&client.node, &listed(options)?.find(client))))
}

fn describe(node: &Node, clients: &[Arc<ClientHandle>]) -> String {
    let lines = clients.iter().map(|peer| peer.describe(&node.access));
    offload(clients.len() * ITEM_BYTES, || lines.collect())
}

/// The options of CLIENT LIST.
fn listed(options: &Arguments) -> Result<Filter, Reply> {
    let mut filter = Filter::default();
    match options {
        [] => {}
        [option, name] if option.eq_ignore_ascii_case(b"type") => filter.set_type(name)?,
        [option, ids @ ..] if option.eq_ignore_ascii_case(b"id") && !ids.is_empty() => {
            let invalid = || Reply::error("ERR Invalid client ID");
            let id = |id: &Bytes| number(id).and_then(|id| u64::try_from(id).ok());
            filter.ids =
                ids.iter().map(|one| id(one).ok_or_else(invalid)).collect::<Result<_, _>>()?;
        }
        _ => return Err(Reply::error(SYNTAX)),
    }
    Ok(filter)
}

/// Parses the options of CLIENT KILL. Returns the filter and SKIPME.
fn killed(options: &Arguments) -> Result<(Filter, bool), Reply> {
    let (mut filter, mut skips_me) = (Filter::default(), true);
    if let [address] = options {
        (filter.address, skips_me) = (Some(address.clone()), false);
    } else {
        for pair in options.chunks(2) {
            let [option, value] = pair else { return Err(Reply::error(SYNTAX)) };
            match &option.to_ascii_lowercase()[..] {
                b"id" => {
                    let id = number(value).and_then(|id| u64::try_from(id).ok());
                    let why = "ERR client-id should be greater than 0";
                    let id = id.filter(|id| *id > 0).ok_or_else(|| Reply::error(why))?;
                    filter.ids = vec![id];
                }
                b"addr" => filter.address = Some(value.clone()),
                b"laddr" => filter.local_address = Some(value.clone()),
                b"type" => filter.set_type(value)?,
                b"user" => filter.user = Some(value.clone()),
                b"maxage" => {
                    let why = "ERR maxage is not an integer or out of range";
                    let age = number(value).ok_or_else(|| Reply::error(why))?;
                    let why = "ERR maxage should be greater than 0";
                    let age = u64::try_from(age).ok().filter(|age| *age > 0);
                    filter.least_age = Duration::from_secs(age.ok_or_else(|| Reply::error(why))?);
                }
                b"skipme" => {
                    skips_me = match &value.to_ascii_lowercase()[..] {
                        b"yes" => true,
                        b"no" => false,
                        _ => return Err(Reply::error(SYNTAX)),
                    }
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
    }
    Ok((filter, skips_me))
}

fn kill(client: &mut Client, options: &Arguments) -> Result<Reply, Reply> {
    let (filter, skips_me) = killed(options)?;
    let me = client.peer.id;
    let is_about_me = filter.ids == [me]
        || filter.address.as_ref().is_some_and(|one| *one == client.peer.address.to_string());
    if !is_about_me {
        let is_admin = client.node.access.is_admin(client.role());
        client.check(is_admin, "close the connections of other clients")?;
    }
    let mut killed = 0_usize;
    for peer in filter.find(client) {
        if peer.id != me {
            peer.kill();
        } else if skips_me {
            continue;
        } else {
            client.leave();
        }
        killed += 1;
    }
    // The old form, `KILL ip:port`, replies OK or an error. The form with filters replies a count.
    match (options.len() == 1, killed) {
        (true, 0) => Err(Reply::error(NO_CLIENT)),
        (true, _) => Ok(Reply::OK),
        (false, killed) => Ok(killed.into()),
    }
}

fn check_pauses(client: &Client) -> Result<(), Reply> {
    client.check(client.node.access.is_admin(client.role()), "pause other clients")
}

fn pause(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    let only_writes = match options {
        [_] => false,
        [_, mode] if mode.eq_ignore_ascii_case(b"all") => false,
        [_, mode] if mode.eq_ignore_ascii_case(b"write") => true,
        [_, _] => return Err(Reply::error("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(Reply::error(SYNTAX)),
    };
    let why = "ERR timeout is not an integer or out of range";
    let time = number(&options[0]).ok_or_else(|| Reply::error(why))?;
    let time = u64::try_from(time).map_err(|_| Reply::error("ERR timeout is negative"))?;
    let time = Duration::from_millis(time);
    if time > MAX_PAUSE {
        return Err(Reply::Error(format!(
            "ERR the timeout is {} ms and the limit is {} ms; pause again before it ends",
            time.as_millis(),
            MAX_PAUSE.as_millis()
        )));
    }
    check_pauses(client)?;
    client.node.pauses.begin(time, only_writes);
    Ok(Reply::OK)
}

/// The options of CLIENT UNBLOCK: the client, and whether it gets an error.
fn unblocked(options: &Arguments) -> Result<(u64, bool), Reply> {
    let id = integer(options.first().ok_or_else(|| Reply::error(SYNTAX))?)?;
    let is_error = match &options[1..] {
        [] => false,
        [why] if why.eq_ignore_ascii_case(b"timeout") => false,
        [why] if why.eq_ignore_ascii_case(b"error") => true,
        [_] => {
            let why = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
            return Err(Reply::error(why));
        }
        _ => return Err(Reply::error(SYNTAX)),
    };
    // No client has the id 0.
    Ok((u64::try_from(id).unwrap_or(0), is_error))
}

/// CLIENT UNBLOCK. Only an administrator may unblock a client of another role.
fn unblock(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    let (id, is_error) = unblocked(options)?;
    let Some(peer) = client.node.clients.find(id) else { return Ok(Reply::Integer(0)) };
    if peer.role() != client.role() {
        client.check(
            client.node.access.is_admin(client.role()),
            "unblock the clients of other roles",
        )?;
    }
    Ok(peer.end_wait(is_error).into())
}
