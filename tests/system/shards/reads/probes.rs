//! Every way to find out whether a key exists.
//!
//! The server's command table names the commands that read. A search finds arguments with which
//! each of them tells a [filled](fill) database from an empty one. Each command then runs in every
//! [`Way`]. The descriptors of gRPC name the requests that read.

use larder::{
    proto::v1::{self as pb, batch_operation, look_request, pipeline_request},
    state::MAX_QUERY_KEYS,
};
use prost::Message;
use prost_types::FileDescriptorSet;

use crate::harness::{Failure, Installation, Node, PATIENCE, Redis, Rpc, only, timed};

/// A key of each type, all in one slot, with the command that writes it.
const KEYS: [(&str, &str); 8] = [
    ("{t}string", "SET K a"),
    ("{t}hash", "HSET K a 1"),
    ("{t}list", "RPUSH K 1"),
    ("{t}set", "SADD K a"),
    ("{t}geo", "GEOADD K 1 1 a"),
    ("{t}hyperloglog", "PFADD K a"),
    ("{t}stream", "XADD K 1-1 a 1"),
    ("{t}stream", "XGROUP CREATE K a 0"),
];

/// The arguments that the search tries. K is a key.
const ARGUMENTS: &str = "K|K a|K 0|K 1|K K|1 K|K 0 -1|K - +|K + -|K -inf +inf|K +inf -inf|K a a|\
    K FIELDS 1 a|K GET u8 0|K 1 1 1 km|K a 1 km|K FROMMEMBER a BYRADIUS 1 km|STREAMS K 0|GROUPS K|\
    USAGE K|ENCODING K||*|0";

const SCRIPT: &str = "return redis.pcall(unpack(ARGV))";
const LIBRARY: &str = "#!lua name=probes\nredis.register_function{function_name='probe', \
    callback=function(_, words) return redis.pcall(unpack(words)) end, flags={'no-writes'}}";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Alone,
    Multi,
    Script,
    Function,
    Pipeline,
}

#[derive(Debug, Clone)]
pub enum Read {
    Redis(Way, String),
    Get,
    Look,
    Batch,
    Pipeline,
    Scan,
    /// It has no level, and always needs the leader.
    Txn,
}

/// A read, with its reply in an empty database.
pub struct Probe {
    pub read: Read,
    missing: Result<String, String>,
}

/// The connections of both protocols to one database of one node.
pub struct Reader {
    pub redis: Redis,
    rpc: Rpc,
    keyspace: String,
    consistency: pb::Consistency,
}

/// Seen from shard 0: a database of the same shard, one of another shard, and a spread one.
pub async fn databases(all: &Installation) -> [u32; 3] {
    all.create("1", 1).await;
    all.create("2", 0).await;
    all.spread("2").await;
    [0, 1, 2]
}

pub async fn ask(redis: &mut Redis, line: &str) -> Result<String, String> {
    redis.pipeline(&[line.split_whitespace().collect()]).await.remove(0)
}

/// Runs commands in one transaction.
async fn transact(redis: &mut Redis, lines: &[String]) {
    let lines = ["MULTI"].into_iter().chain(lines.iter().map(String::as_str)).chain(["EXEC"]);
    let commands: Vec<Vec<_>> = lines.map(|line| line.split(' ').collect()).collect();
    redis.pipeline(&commands).await.pop().unwrap().unwrap();
}

/// Writes all keys.
pub async fn fill(redis: &mut Redis) {
    transact(redis, &KEYS.map(|(key, write)| write.replace(" K ", &format!(" {key} ")))).await;
}

/// Gives all keys the same expiry time.
pub async fn expire(redis: &mut Redis, ms: u64) {
    transact(redis, &KEYS.map(|(key, _)| format!("PEXPIRE {key} {ms}"))).await;
}

/// The commands that read keys.
async fn reading_commands(redis: &mut Redis) -> Vec<String> {
    let mut found = Vec::new();
    for name in ask(redis, "COMMAND LIST").await.unwrap().trim_matches(['[', ']']).split(", ") {
        let row = ask(redis, &format!("COMMAND INFO {name}")).await.unwrap();
        let docs = ask(redis, &format!("COMMAND DOCS {name}")).await.unwrap();
        let reads_all_keys = docs.contains("group, generic") && !row.contains(", [write");
        // WATCH is the first step of a write.
        let writes = name == "watch" || name.starts_with("flush");
        if (row.contains(", [readonly") || reads_all_keys) && !writes {
            found.push(name.to_owned());
        }
    }
    assert!(found.len() > 80, "{found:?}");
    found
}

/// The command with arguments for which its reply depends on a key.
async fn search(redis: &mut Redis, name: &str) -> Option<String> {
    for arguments in ARGUMENTS.split('|') {
        let line = |key| format!("{name} {}", arguments.replace('K', key));
        let missing = ask(redis, &line("missing")).await;
        match &missing {
            Err(error) if error.contains("wrong number") || error.contains("syntax") => continue,
            Ok(_) if !arguments.contains('K') => return Some(line("")),
            _ => {}
        }
        for (key, _) in KEYS {
            let reply = ask(redis, &line(key)).await;
            if reply.is_ok() && reply != missing {
                return Some(line(key));
            }
        }
    }
    None
}

/// A read for each request that has a consistency level, and a pipeline.
fn grpc_reads() -> Vec<Read> {
    let files = FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap().file;
    let mut reads = vec![Read::Pipeline];
    for message in files.into_iter().flat_map(|file| file.message_type) {
        if message.field.iter().any(|field| field.type_name().ends_with(".ReadOptions")) {
            reads.push(match message.name() {
                "GetRequest" => Read::Get,
                "LookRequest" => Read::Look,
                "BatchRequest" => Read::Batch,
                "ScanRequest" => Read::Scan,
                other => panic!("add a `Read` for {other}"),
            });
        }
    }
    assert!(reads.len() >= 5, "{reads:?}");
    reads
}

/// All reads. Database 0 of the node must be empty, and is empty afterwards.
pub async fn reads(node: &Node) -> Vec<Read> {
    let redis = &mut Redis::connect(&node.socket(3)).await.unwrap();
    redis.ask(&["FUNCTION", "LOAD", LIBRARY]).await.unwrap();
    fill(redis).await;
    let mut reads = grpc_reads();
    let mut unknown = Vec::new();
    for name in reading_commands(redis).await {
        let ways = [Way::Alone, Way::Multi, Way::Script, Way::Function, Way::Pipeline];
        match search(redis, &name).await {
            Some(line) => reads.extend(ways.map(|way| Read::Redis(way, line.clone()))),
            None => unknown.push(name),
        }
    }
    // So many keys are read from a frozen view.
    let many = format!("exists {{t}}hash{}", " {t}none".repeat(MAX_QUERY_KEYS));
    let blocking = "xread BLOCK 1 STREAMS {t}stream 0".to_owned();
    reads.extend([many, blocking].map(|line| Read::Redis(Way::Alone, line)));
    expire(redis, 0).await;
    assert!(unknown.is_empty(), "no arguments fit {unknown:?}; add some to ARGUMENTS");
    reads
}

impl Reader {
    /// The consistency must be LOCAL, or that of the node's Redis port.
    pub async fn connect(node: &Node, database: u32, consistency: pb::Consistency) -> Self {
        let mut redis = Redis::open(&node.socket(3)).await.unwrap();
        if consistency == pb::Consistency::Local {
            redis.ask(&["READONLY"]).await.unwrap();
        }
        redis.ask(&["SELECT", &database.to_string()]).await.unwrap();
        let keyspace = if database == 0 { String::new() } else { database.to_string() };
        Self { redis, rpc: only(node), keyspace, consistency }
    }

    /// The reads that this database allows. It must be empty.
    pub async fn probes(&mut self, reads: &[Read]) -> Vec<Probe> {
        let mut probes = Vec::new();
        for read in reads {
            let missing = self.run(read).await;
            let says = |word| missing.as_ref().is_err_and(|error| error.contains(word));
            if !says("CROSSSLOT") && !says("EXECABORT") && !says("not allowed") {
                probes.push(Probe { read: read.clone(), missing });
            }
        }
        assert!(probes.len() * 10 > reads.len() * 9, "only {} reads are allowed", probes.len());
        probes
    }

    /// Whether a read finds its key.
    pub async fn finds(&mut self, probe: &Probe) -> Result<bool, String> {
        match self.run(&probe.read).await {
            reply if reply == probe.missing => Ok(false),
            reply => reply.map(|_| true),
        }
    }

    /// Checks that all reads find their keys, or that none does.
    pub async fn assert_all(&mut self, probes: &[Probe], exist: bool) {
        for probe in probes {
            let found = self.finds(probe).await;
            assert_eq!(found, Ok(exist), "{:?} in keyspace {:?}", probe.read, self.keyspace);
        }
    }

    /// Whether a plain read finds the keys.
    pub async fn has_keys(&mut self) -> bool {
        ask(&mut self.redis, "EXISTS {t}string").await.unwrap() == "1"
    }

    pub async fn run(&mut self, read: &Read) -> Result<String, String> {
        let Read::Redis(way, line) = read else { return self.call(read).await };
        let words: Vec<_> = line.split_whitespace().collect();
        let commands = match way {
            Way::Alone => vec![words],
            Way::Multi => vec![vec!["MULTI"], words, vec!["EXEC"]],
            Way::Script => vec![[vec!["EVAL_RO", SCRIPT, "1", "{t}"], words].concat()],
            Way::Function => vec![[vec!["FCALL_RO", "probe", "1", "{t}"], words].concat()],
            Way::Pipeline => vec![vec!["XRANGE", "{t}", "-", "+"], words],
        };
        self.redis.pipeline(&commands).await.pop().unwrap()
    }

    /// Reads over gRPC.
    async fn call(&self, method: &Read) -> Result<String, String> {
        let (rpc, keyspace) = (&self.rpc, self.keyspace.clone());
        let consistency = self.consistency.into();
        let read = Some(pb::ReadOptions { consistency, ..Default::default() });
        let key = "{t}string".into();
        let get = pb::GetRequest { key, keyspace: keyspace.clone(), read, ..Default::default() };
        let found = match method {
            Read::Get => !rpc.call(get).await?.value.is_empty(),
            Read::Look => {
                let look = Some(look_request::Look::Rank("a".into()));
                let key = "{t}geo".into();
                let mut look = pb::LookRequest { key, keyspace, read, look, ..Default::default() };
                look.set_type(pb::ElementsType::SortedSet);
                let mut reply = rpc.call(look).await?;
                reply.header = None;
                return Ok(format!("{reply:?}"));
            }
            Read::Batch => {
                let get = batch_operation::Operation::Get(pb::GetRequest { read: None, ..get });
                let operations = vec![pb::BatchOperation { operation: Some(get) }; 2];
                let batch = pb::BatchRequest { operations, read, session: None };
                match rpc.call(batch).await?.results.remove(0).result {
                    Some(pb::batch_result::Result::Get(got)) => !got.value.is_empty(),
                    other => return Err(format!("{other:?}")),
                }
            }
            Read::Txn => {
                let get = pb::GetRequest { key: get.key, ..Default::default() };
                let get = batch_operation::Operation::Get(get);
                let then = vec![pb::BatchOperation { operation: Some(get) }];
                let txn = pb::TxnRequest { then, keyspace, ..Default::default() };
                match rpc.call(txn).await?.results.remove(0).result {
                    Some(pb::batch_result::Result::Get(got)) => !got.value.is_empty(),
                    other => return Err(format!("{other:?}")),
                }
            }
            Read::Pipeline => {
                let operation = Some(pipeline_request::Operation::Get(get));
                let requests = futures::stream::iter([pb::PipelineRequest { id: 1, operation }]);
                let replies = rpc.cache().pipeline(timed(requests)).await.map_err(Failure::from)?;
                match replies.into_inner().message().await.map_err(Failure::from)?.unwrap().result {
                    Some(pb::pipeline_response::Result::Get(got)) => !got.value.is_empty(),
                    other => return Err(format!("{other:?}")),
                }
            }
            Read::Scan => {
                let scan = pb::ScanRequest { keyspace, read, elements: true, ..Default::default() };
                !rpc.scan(scan, PATIENCE / 12).await?.0.is_empty()
            }
            Read::Redis(..) => unreachable!("no method of gRPC"),
        };
        Ok(found.to_string())
    }
}
