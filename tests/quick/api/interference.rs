//! A role learns nothing of what is outside its rights, and changes nothing there.
//!
//! Two nodes have the same keys, and only the values that the role may not read differ. The role
//! sends the same random requests to both. An answer that differs reveals something of these
//! values.

use std::fmt::Debug;

use larder::{
    proto::v1::{
        self as pb, batch_operation::Operation as Message, cache_client::CacheClient,
        compare::Test, condition::Condition as Rule, touch_request::Change,
    },
    state::{Command, Condition, Edit, Operation, Policy, Ttl, ValueType},
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tonic::{Response, Status, transport::Channel};

use super::node::Node;

const ROLES: &str = "\
[roles.anonymous]
write = [\"default/cart:\", \"own\"]
read = [\"default/price:\"]
";
const KEYSPACES: [&str; 4] = ["default", "own", "theirs", "none"];
const KEYS: [&str; 11] = [
    "cart:1", "cart:2", "cart:3", "price:1", "price:2", "secret:1", "secret:2", "cart", "cart;",
    "a", "z",
];
/// Those of them that are sets.
const SETS: [&str; 3] = ["cart:3", "price:2", "secret:2"];
const REQUESTS: usize = 1500;

/// Whether the role may read a key.
fn is_readable(keyspace: &str, key: &str) -> bool {
    let prefixes = ["cart:", "price:"];
    keyspace == "own"
        || keyspace == "default" && prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// A node whose unreadable values are made of `secret`.
async fn node(secret: &str) -> Node {
    let server = Node::start().await;
    for (id, keyspace) in ["default", "own", "theirs"].into_iter().enumerate() {
        if id > 0 {
            let create = Operation::CreateKeyspace {
                name: keyspace.into(),
                cap: 0,
                policy: Policy::AllKeys,
            };
            server.write(Command::new(create)).await;
        }
        for key in KEYS {
            let value = if is_readable(keyspace, key) { "1" } else { secret };
            let value = bytes::Bytes::from(value.to_owned());
            let command = Command {
                keyspace: u32::try_from(id).unwrap(),
                session: None,
                number: None,
                answers: Vec::new(),
                restored_metadata: 0,
                operation: if SETS.contains(&key) {
                    let edit = Edit::Add(vec![value]);
                    Operation::Edit { key: key.into(), value_type: ValueType::Set, edit }
                } else {
                    Operation::Set {
                        key: key.into(),
                        value,
                        condition: Condition::default(),
                        ttl: Ttl::Never,
                        value_type: ValueType::String,
                        return_previous: false,
                    }
                },
            };
            server.write(command).await;
        }
    }
    server
}

/// One random request.
#[derive(Debug)]
enum Request {
    Batch(pb::BatchRequest),
    One(Message),
    Txn(pb::TxnRequest),
    DeletePrefix(pb::DeletePrefixRequest),
    Scan(pb::ScanRequest),
}

struct Random(StdRng);

impl Random {
    fn key(&mut self) -> bytes::Bytes {
        (*KEYS.choose(&mut self.0).unwrap()).into()
    }

    fn keyspace(&mut self) -> String {
        // Mostly those where a request can succeed.
        let weight = |name: &&str| if *name == "default" { 6 } else { 1 };
        (*KEYSPACES.choose_weighted(&mut self.0, weight).unwrap()).to_owned()
    }

    fn operation(&mut self, keyspace: &str) -> Message {
        let (key, keyspace) = (self.key(), keyspace.to_owned());
        let chance = self.0.random_bool(0.5);
        let r#type = pb::ElementsType::Set.into();
        let element = || pb::Element { value: "2".into(), ..Default::default() };
        match self.0.random_range(0..9) {
            0 => Message::Get(pb::GetRequest { key, keyspace, ..Default::default() }),
            1 => Message::Set(pb::SetRequest {
                key,
                keyspace,
                value: "2".into(),
                condition: chance
                    .then_some(pb::Condition { condition: Some(Rule::IfPresent(true)) }),
                return_previous: true,
                ..Default::default()
            }),
            2 => Message::Delete(pb::DeleteRequest {
                key,
                keyspace,
                return_previous: true,
                ..Default::default()
            }),
            3 => Message::Increment(pb::IncrementRequest {
                key,
                keyspace,
                delta: 1,
                ..Default::default()
            }),
            4 => Message::Edit(pb::EditRequest {
                key,
                keyspace,
                r#type,
                edit: Some(pb::edit_request::Edit::Add(pb::ElementList {
                    elements: vec![element()],
                })),
                ..Default::default()
            }),
            5 => Message::Take(pb::TakeRequest {
                key,
                keyspace,
                r#type,
                // Of fewer, a node takes any.
                count: 100,
                ..Default::default()
            }),
            6 => Message::Look(pb::LookRequest {
                key,
                keyspace,
                r#type,
                look: Some(pb::look_request::Look::Part(pb::Part {
                    part: Some(pb::part::Part::Places(pb::Places { first: 0, last: -1 })),
                })),
                count_only: chance,
                ..Default::default()
            }),
            7 => Message::Move(pb::MoveRequest {
                from: key,
                to: self.key(),
                keyspace,
                copy: chance,
                ..Default::default()
            }),
            _ => Message::Touch(pb::TouchRequest {
                key,
                keyspace,
                change: Some(Change::SetTtlMs(1_000_000)),
                return_value: true,
                ..Default::default()
            }),
        }
    }

    fn operations(&mut self, keyspace: &str) -> Vec<pb::BatchOperation> {
        (0..self.0.random_range(1..4))
            .map(|_| pb::BatchOperation { operation: Some(self.operation(keyspace)) })
            .collect()
    }

    fn request(&mut self) -> Request {
        let keyspace = self.keyspace();
        match self.0.random_range(0..8) {
            0 => Request::Batch(pb::BatchRequest {
                operations: self.operations(&keyspace),
                ..Default::default()
            }),
            1 => Request::Txn(pb::TxnRequest {
                compares: vec![pb::Compare {
                    key: self.key(),
                    test: Some(Test::Value("1".into())),
                    relation: pb::Relation::Greater.into(),
                }],
                then: self.operations(""),
                otherwise: self.operations(""),
                keyspace,
                ..Default::default()
            }),
            2 => {
                let prefix = self.key().slice(..1);
                Request::DeletePrefix(pb::DeletePrefixRequest { prefix, keyspace })
            }
            3 | 4 => {
                let prefix = if self.0.random_bool(0.5) { "cart:".into() } else { self.key() };
                let bounds = self.0.random_bool(0.5);
                Request::Scan(pb::ScanRequest {
                    keyspace,
                    prefix: if bounds { prefix } else { bytes::Bytes::new() },
                    start: self.key(),
                    end: self.key(),
                    page: true,
                    limit: 2,
                    ..Default::default()
                })
            }
            _ => Request::One(self.operation(&keyspace)),
        }
    }
}

fn text<T: Debug>(answer: Result<Response<T>, Status>) -> String {
    match answer {
        Ok(answer) => format!("{:?}", answer.into_inner()),
        Err(status) => format!("{:?} {}", status.code(), status.message()),
    }
}

/// Sends a request and returns its answer as text. A scan goes on to its last page.
async fn ask(client: &mut CacheClient<Channel>, request: &Request) -> String {
    match request {
        Request::Batch(request) => text(client.batch(request.clone()).await),
        Request::Txn(request) => text(client.txn(request.clone()).await),
        Request::DeletePrefix(request) => text(client.delete_prefix(request.clone()).await),
        Request::One(Message::Get(request)) => text(client.get(request.clone()).await),
        Request::One(Message::Set(request)) => text(client.set(request.clone()).await),
        Request::One(Message::Delete(request)) => text(client.delete(request.clone()).await),
        Request::One(Message::Increment(request)) => text(client.increment(request.clone()).await),
        Request::One(Message::Touch(request)) => text(client.touch(request.clone()).await),
        Request::One(Message::Edit(request)) => text(client.edit(request.clone()).await),
        Request::One(Message::Take(request)) => text(client.take(request.clone()).await),
        Request::One(Message::Look(request)) => text(client.look(request.clone()).await),
        Request::One(Message::Move(request)) => text(client.r#move(request.clone()).await),
        Request::Scan(request) => {
            let (mut request, mut said) = (request.clone(), String::new());
            loop {
                let mut answers = match client.scan(request.clone()).await {
                    Ok(answers) => answers.into_inner(),
                    Err(status) => return said + &text::<()>(Err(status)),
                };
                request.page_token.clear();
                while let Some(answer) = answers.message().await.transpose() {
                    let Ok(answer) = answer else { return said + &text(answer.map(Response::new)) };
                    request.page_token.clone_from(&answer.next_page_token);
                    said += &format!("{:?}", answer.entries);
                }
                if request.page_token.is_empty() {
                    return said;
                }
            }
        }
    }
}

/// An answer without the ids of its cluster and its node, which are random.
fn anonymous(answer: &str, [cluster, node]: &[String; 2]) -> String {
    answer.replace(cluster, "").replace(node, "")
}

/// The requests that two nodes with different secrets answer differently.
async fn different(roles: Option<&str>, seed: u64) -> Vec<String> {
    let nodes = [node("aaaa").await, node("bbbb").await];
    let before = [unreadable(&nodes[0]).await, unreadable(&nodes[1]).await];
    if let Some(roles) = roles {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), roles).unwrap();
        for node in &nodes {
            node.access.set_tokens(&[], &[]);
            node.access.read_file(file.path()).unwrap();
        }
    }
    let mut clients = nodes.each_ref().map(|node| node.cache_client());
    let ids = nodes.each_ref().map(|node| [node.cluster_id(), node.id().to_string()]);
    let mut random = Random(StdRng::seed_from_u64(seed));
    let (mut found, mut answered) = (Vec::new(), 0);
    for _ in 0..REQUESTS {
        let request = random.request();
        let [one, other] = &mut clients;
        let one = anonymous(&ask(one, &request).await, &ids[0]);
        let other = anonymous(&ask(other, &request).await, &ids[1]);
        answered += usize::from(!one.contains("may not"));
        if one != other {
            found.push(format!("{request:?}\n{one}\n{other}"));
        }
    }
    assert!(answered > REQUESTS / 10, "only {answered} of {REQUESTS} requests were allowed");
    if roles.is_some() {
        for (node, before) in nodes.iter().zip(before) {
            assert_eq!(unreadable(node).await, before, "seed {seed}");
        }
    }
    for node in nodes {
        node.stop().await;
    }
    found
}

/// All entries that the role may not read, straight from the state.
async fn unreadable(node: &Node) -> Vec<String> {
    use larder::state::Query;
    let mut all = Vec::new();
    for (id, name) in [(0, "default"), (2, "theirs")] {
        let keys = KEYS.iter().filter(|key| !is_readable(name, key)).map(|key| (*key).into());
        let query = Query::Get { keyspace: id, keys: keys.collect() };
        let answer =
            node.cache().read(query, Default::default(), Default::default()).await.unwrap();
        all.push(format!("{:?}", answer.found));
    }
    all
}

#[tokio::test]
#[ignore = "it is slow; the long run has it"]
async fn a_role_learns_nothing_outside_its_rights() {
    let seed = rand::random();
    let found = different(Some(ROLES), seed).await;
    assert!(found.is_empty(), "seed {seed}: {} answers differ: {}", found.len(), found[0]);
}

#[tokio::test]
#[ignore = "it is slow; the long run has it"]
async fn the_comparison_finds_what_an_administrator_sees() {
    assert!(!different(None, 1).await.is_empty());
}
