//! The judge of scripts on a hot key. Clients at several nodes use one list at the same time, so
//! that the leader's batches overlap, and conflict with plain writes.
//!
//! Each write appends a unique token, and a script adds the token that it has read before its own.
//! So the list is its own history, and each reply shows a part of it. The replies are linearizable
//! if they agree on each index, and if none shows a shorter list than a reply before its request.
//!
//! A write without a reply may take effect at any later time, or never. It counts once a reply
//! shows it. Plans read at the level `linearizable` or `lease`, and both promise fresh reads.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use futures::future::try_join_all;
use larder::proto::v1 as pb;
use rand::random_range;
use tokio::time::timeout;

use super::{
    judges::{ATTEMPT, Step},
    pick,
};
use crate::{
    harness::{PATIENCE, Rpc, converges, within},
    shards::{
        resp::{Redis, Reply},
        support::{bytes, endure, ensure, text},
    },
};

/// The clients at each node of a step. One can read while the write of another one is uncommitted.
const CLIENTS_PER_NODE: usize = 2;
/// How often each client calls [`Scripts::act`] in a step.
const ACTIONS: usize = 3;
/// From this length on, the next step begins a new list, so that reads stay cheap.
const MAX_LENGTH: usize = 48;

const UPDATE: &str = "local last = redis.call('LINDEX', KEYS[1], -1) or '' \
                      local element = ARGV[1] .. ':' .. last:match('^%d*') \
                      return {redis.call('RPUSH', KEYS[1], element), element}";
const READ: &str = "local last = redis.call('LRANGE', KEYS[1], -2, -1) \
                    return {redis.call('LLEN', KEYS[1]), unpack(last)}";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    /// A script that appends `TOKEN:PREVIOUS_TOKEN`.
    UpdateScript,
    /// A script that only reads. It is sent with `EVAL`, so a batch runs it.
    ReadScript,
    PlainWrite,
    PlainRead,
    /// A gRPC read at the level `lease`. It needs no round trip, in which a write could commit.
    LeaseRead,
}

/// What a reply shows of a list.
#[derive(Debug)]
struct Observation {
    length: usize,
    /// The last elements, or all.
    suffix: Vec<String>,
}

impl Observation {
    fn whole(elements: Vec<String>) -> Self {
        Self { length: elements.len(), suffix: elements }
    }
}

/// A node: its Redis socket, and a gRPC client that uses no other node.
pub type Endpoint<'a> = (&'a str, &'a Rpc);

struct Client<'a> {
    redis: Redis,
    rpc: &'a Rpc,
}

impl<'a> Client<'a> {
    async fn connect((socket, rpc): Endpoint<'a>) -> Option<Self> {
        Some(Self { redis: Redis::try_at(socket, "1").await?, rpc })
    }

    /// `None` if the reply is missing, or is an error.
    async fn send(&mut self, request: Request, key: &str, token: u64) -> Option<Observation> {
        let command = match request {
            Request::UpdateScript => format!("EVAL \"{UPDATE}\" 1 {key} {token}"),
            Request::ReadScript => format!("EVAL \"{READ}\" 1 {key}"),
            Request::PlainWrite => format!("RPUSH {key} {token}"),
            Request::PlainRead => format!("LRANGE {key} 0 -1"),
            Request::LeaseRead => return self.read_by_lease(key).await,
        };
        let texts = |items: &[Reply]| items.iter().map(Reply::to_string).collect();
        match (request, self.redis.try_all(&command).await?.pop()?) {
            (Request::PlainWrite, Reply::Text(length)) => {
                Some(Observation { length: length.parse().ok()?, suffix: vec![token.to_string()] })
            }
            (_, Reply::Text(_)) => None,
            (Request::PlainRead, Reply::List(items)) => Some(Observation::whole(texts(&items))),
            (_, Reply::List(items)) => {
                let length = items[0].to_string().parse().unwrap();
                Some(Observation { length, suffix: texts(&items[1..]) })
            }
        }
    }

    async fn read_by_lease(&self, key: &str) -> Option<Observation> {
        let consistency = pb::Consistency::Lease.into();
        let all = pb::part::Part::Places(pb::Places { first: 0, last: -1 });
        let request = pb::LookRequest {
            keyspace: "1".into(),
            key: bytes(key),
            read: Some(pb::ReadOptions { consistency, ..Default::default() }),
            r#type: pb::ElementsType::List.into(),
            look: Some(pb::look_request::Look::Part(pb::Part { part: Some(all) })),
            ..Default::default()
        };
        let elements = self.rpc.send(within(ATTEMPT, request)).await.ok()?.elements;
        Some(Observation::whole(elements.iter().map(|element| text(&element.value)).collect()))
    }
}

fn token_of(element: &str) -> &str {
    element.split_once(':').map_or(element, |(token, _)| token)
}

/// The elements of a list that replies have shown: by index, each with the first such request.
#[derive(Default)]
struct History(BTreeMap<usize, (String, Request)>);

impl History {
    /// The greatest length that a reply has shown, with its request.
    fn longest(&self) -> Option<(usize, Request)> {
        self.0.last_key_value().map(|(index, (_, request))| (index + 1, *request))
    }

    fn record(&mut self, index: usize, element: &str, request: Request) -> Result<(), String> {
        if let Some((known, first)) = self.0.get(&index) {
            let wrong = format!("{first:?} has shown {known} at index {index}, not {element}");
            return ensure(known == element, wrong);
        }
        let is_new = self.0.values().all(|(known, _)| token_of(known) != token_of(element));
        ensure(is_new, format!("the write of {element} has taken effect twice"))?;
        self.0.insert(index, (element.to_owned(), request));
        self.check_input(index)?;
        self.check_input(index + 1)
    }

    /// If a script has written this index, it must have read the element before it.
    fn check_input(&self, index: usize) -> Result<(), String> {
        let element = |index| self.0.get(&index).map(|(element, _)| element.as_str());
        let previous = index.checked_sub(1).map_or(Some(""), element);
        match (element(index).and_then(|element| element.split_once(':')), previous) {
            (Some((token, read)), Some(previous)) => ensure(
                read == token_of(previous),
                format!(
                    "a lost update: the script {token} read {read:?}, but follows {previous:?}"
                ),
            ),
            _ => Ok(()),
        }
    }
}

/// The lists of a run. Their histories outlast the steps, and so span the faults.
#[derive(Default)]
pub struct Scripts {
    histories: RefCell<Vec<History>>,
    last_token: Cell<u64>,
}

impl Scripts {
    /// Runs clients at these nodes. The step has a verdict if one client gets all its replies.
    pub async fn judge(&self, nodes: &[Endpoint<'_>]) -> Step {
        let list = self.current_list();
        let run_client = async |node| {
            let mut client = Client::connect(node).await?;
            for _ in 0..ACTIONS {
                if let Err(wrong) = self.act(&mut client, list).await? {
                    return Some(Err(wrong));
                }
            }
            Some(Ok(()))
        };
        let clients = nodes
            .repeat(CLIENTS_PER_NODE)
            .into_iter()
            .map(async |node| timeout(ATTEMPT, run_client(node)).await.ok().flatten().transpose());
        let verdicts = try_join_all(clients).await;
        verdicts.map(|verdicts| verdicts.into_iter().flatten().next()).transpose()
    }

    /// Each list must still have all that replies have shown. The faults must have ended.
    pub async fn judge_final_state(&self, node: Endpoint<'_>) -> Result<(), String> {
        let lists = self.histories.borrow().len();
        for list in 0..lists {
            converges("the last read of a list", PATIENCE, async || {
                let read = async {
                    let mut client = Client::connect(node).await?;
                    self.send(&mut client, list, Request::PlainRead).await
                };
                let verdict = timeout(ATTEMPT, read).await.ok().flatten();
                verdict.ok_or_else(|| format!("{} does not serve the list {list}", node.0))
            })
            .await?;
        }
        Ok(())
    }

    fn current_list(&self) -> usize {
        let mut histories = self.histories.borrow_mut();
        if histories.last().is_none_or(|history| history.0.len() >= MAX_LENGTH) {
            histories.push(History::default());
        }
        histories.len() - 1
    }

    /// Sends a random request. A lease read right after a script shows whether the script has read
    /// an uncommitted write.
    async fn act(&self, client: &mut Client<'_>, list: usize) -> Step {
        use Request::{LeaseRead, PlainRead, PlainWrite, ReadScript, UpdateScript};
        endure(Duration::from_millis(random_range(0..pick(&[1, 4, 20])))).await;
        let request =
            pick(&[UpdateScript, UpdateScript, ReadScript, ReadScript, PlainWrite, PlainRead]);
        match self.send(client, list, request).await? {
            Ok(()) if request == ReadScript => self.send(client, list, LeaseRead).await,
            verdict => Some(verdict),
        }
    }

    /// Sends a request, and compares its reply with the history.
    async fn send(&self, client: &mut Client<'_>, list: usize, request: Request) -> Step {
        let (key, token) = (format!("hot-{list}"), self.last_token.get() + 1);
        self.last_token.set(token);
        let earlier = self.histories.borrow()[list].longest();
        let seen = client.send(request, &key, token).await?;
        let check = || {
            let writes = matches!(request, Request::UpdateScript | Request::PlainWrite);
            let found = seen.length - usize::from(writes);
            if let Some((shown, first)) = earlier.filter(|(shown, _)| found < *shown) {
                return Err(format!("{first:?} had shown {shown} elements before the request"));
            }
            let history = &mut self.histories.borrow_mut()[list];
            let mut elements = (0..seen.length).rev().zip(seen.suffix.iter().rev());
            elements.try_for_each(|(index, element)| history.record(index, element, request))
        };
        Some(check().map_err(|wrong| format!("{request:?} of {key}: {wrong}; it got {seen:?}")))
    }
}
