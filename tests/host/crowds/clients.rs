//! The clients of a crowd. Each has its own connection, which stays open after its requests.

use std::{
    any::Any,
    sync::{Arc, LazyLock},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, future::try_join_all, stream};
use larder::{net::redis_request, proto::v1 as pb};
use pb::{pipeline_request::Operation, pipeline_response::Result as Outcome};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::{Barrier, Semaphore},
    time::timeout,
};

use crate::{
    full_memory::{PATIENCE, noise},
    harness::{Rpc, within},
};

/// The keys with values of 4 kB and of 1 MB that clients read.
pub const SMALL_KEYS: usize = 15_000;
pub const LARGE_KEYS: usize = 10;

static LARGE: LazyLock<Bytes> = LazyLock::new(|| noise(1_000_000));
/// Keeps a crowd within the listen backlog, and within the node's limit on scans.
static STARTS: Semaphore = Semaphore::const_new(16);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manner {
    Prompt,
    /// It does not read its reply, or does not finish a Redis write.
    Stalled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    RedisPing,
    /// 1,000 values of 1 kB.
    RedisMset,
    /// Small arguments and then large ones, so that the node underestimates the command.
    RedisUnevenMset,
    /// It sends a pipeline of 15 MB before it reads.
    RedisBulkLoad,
    /// A reply of 4 MB, and one of 60 MB.
    RedisMget,
    RedisHugeMget,
    GrpcPing,
    GrpcSet,
    /// Writes and reads values of 1 MB.
    Pipeline,
    /// Eight of them on one connection.
    SharedPipelines,
    /// It begins with 4 MB of present keys.
    Watch,
    /// It watches a value of 1 MB, which may be on another shard.
    SlotWatch,
    /// A scan of 4 MB.
    Scan,
    /// It gets two messages of 200 kB.
    Subscriber,
}

/// Keeps a connection open.
type Open = Box<dyn Any + Send>;

impl Kind {
    /// Each with the size of its largest crowd.
    pub const ALL: [(Self, usize); 14] = [
        (Self::RedisBulkLoad, 4),
        (Self::RedisPing, 4000),
        (Self::RedisMset, 128),
        (Self::RedisUnevenMset, 128),
        (Self::RedisMget, 300),
        (Self::RedisHugeMget, 20),
        (Self::GrpcPing, 4000),
        (Self::GrpcSet, 128),
        (Self::Pipeline, 256),
        (Self::SharedPipelines, 20),
        (Self::Watch, 100),
        (Self::SlotWatch, 400),
        (Self::Scan, 48),
        (Self::Subscriber, 900),
    ];

    pub async fn run(
        self,
        manner: Manner,
        number: usize,
        grpc: Rpc,
        port: String,
        together: Arc<Barrier>,
    ) -> Result<Open> {
        let mset = |sizes: &[usize]| {
            let pairs = sizes.iter().enumerate();
            command(
                "MSET",
                pairs.flat_map(|(n, size)| [format!("{{m}}{n}").into(), LARGE.slice(..size)]),
            )
        };
        let mget = |count| command("MGET", (0..count).map(|n| format!("small-{n:05}").into()));
        let ask = async |request| redis(&port, request, 1, manner).await;
        match self {
            Self::RedisPing => {
                let _start = STARTS.acquire().await;
                ask(command("PING", [])).await
            }
            Self::RedisMset => ask(mset(&[1000; 1000])).await,
            Self::RedisUnevenMset => ask(mset(&[vec![1000; 100], vec![500_000; 2]].concat())).await,
            Self::RedisBulkLoad => {
                let one = command("SET", ["loaded".into(), LARGE.slice(..68)]);
                redis(&port, one.repeat(150_000), 150_000, manner).await
            }
            Self::RedisMget => ask(mget(1000)).await,
            Self::RedisHugeMget => ask(mget(SMALL_KEYS)).await,
            Self::GrpcPing => {
                let _start = STARTS.acquire().await;
                grpc.cache().get(within(PATIENCE, get("absent".into()))).await?;
                Ok(Box::new(grpc))
            }
            Self::GrpcSet => {
                grpc.cache().set(within(PATIENCE, set(number))).await?;
                Ok(Box::new(grpc))
            }
            Self::Pipeline => pipeline(&grpc, number, manner).await,
            Self::SharedPipelines => {
                Ok(Box::new(try_join_all((0..8).map(|n| pipeline(&grpc, n, manner))).await?))
            }
            Self::Watch => watch(&grpc, "small-00".into(), manner).await,
            Self::SlotWatch => watch(&grpc, set(number).key, manner).await,
            Self::Scan => {
                let request = pb::ScanRequest { prefix: "small-00".into(), ..Default::default() };
                let mut chunks = grpc.cache().scan(within(PATIENCE, request)).await?.into_inner();
                while manner == Manner::Prompt && chunks.message().await?.is_some() {}
                Ok(Box::new(chunks))
            }
            Self::Subscriber => subscriber(&port, &together, manner).await,
        }
    }
}

fn command(name: &'static str, arguments: impl IntoIterator<Item = Bytes>) -> Vec<u8> {
    let words: Vec<Bytes> = [name.into()].into_iter().chain(arguments).collect();
    let mut request = Vec::new();
    redis_request(&mut request, &Vec::from_iter(words.iter().map(|word| &**word)));
    request
}

async fn redis(port: &str, mut request: Vec<u8>, commands: usize, manner: Manner) -> Result<Open> {
    let mut stream = BufReader::new(TcpStream::connect(port).await?);
    let is_write = request.len() > LARGE.len();
    if manner == Manner::Stalled && is_write {
        request.pop();
    }
    stream.write_all(&request).await?;
    if manner == Manner::Prompt {
        read_replies(&mut stream, commands, is_write).await?;
    }
    Ok(Box::new(stream))
}

async fn subscriber(port: &str, together: &Barrier, manner: Manner) -> Result<Open> {
    let subscribed = async {
        let _start = STARTS.acquire().await;
        let mut stream = BufReader::new(TcpStream::connect(port).await?);
        stream.write_all(&command("SUBSCRIBE", ["news".into()])).await?;
        read_replies(&mut stream, 1, true).await.map(|()| stream)
    };
    let stream = subscribed.await;
    if together.wait().await.is_leader() {
        let publish = command("PUBLISH", ["news".into(), LARGE.slice(..200_000)]);
        let port = port.to_owned();
        tokio::spawn(async move { redis(&port, publish.repeat(2), 2, Manner::Prompt).await });
    }
    let mut stream = stream?;
    if manner == Manner::Prompt {
        timeout(PATIENCE, read_replies(&mut stream, 2, true)).await??;
    }
    Ok(Box::new(stream))
}

async fn read_replies(
    stream: &mut BufReader<TcpStream>,
    mut replies: usize,
    must_succeed: bool,
) -> Result<()> {
    while replies > 0 {
        let mut line = String::new();
        ensure!(stream.read_line(&mut line).await? > 0, "the node has closed the connection");
        let (mark, length) = line.trim_end().split_at(1);
        match (mark, length.parse::<usize>()) {
            ("*", Ok(count)) => replies += count,
            ("$", Ok(bytes)) => drop(stream.read_exact(&mut vec![0; bytes + 2]).await?),
            // A long read has a deadline.
            _ => ensure!(mark != "-" || !must_succeed, "{line}"),
        }
        replies -= 1;
    }
    Ok(())
}

fn get(key: Bytes) -> pb::GetRequest {
    pb::GetRequest { key, ..Default::default() }
}

fn set(number: usize) -> pb::SetRequest {
    let key = format!("{{{}}}large", number % LARGE_KEYS).into();
    pb::SetRequest { key, value: LARGE.clone(), ..Default::default() }
}

async fn pipeline(grpc: &Rpc, number: usize, manner: Manner) -> Result<Open> {
    let operations = [Operation::Set(set(number)), Operation::Get(get(set(number).key))];
    let count = if manner == Manner::Prompt { 2 } else { 8 };
    let request = move |id: usize| pb::PipelineRequest {
        id: id as u64 + 1,
        operation: Some(operations[id % 2].clone()),
    };
    let requests = stream::iter((0..count).map(request)).chain(stream::pending());
    let mut responses = grpc.cache().pipeline(requests).await?.into_inner();
    for _ in (0..count).filter(|_| manner == Manner::Prompt) {
        let outcome = responses.message().await?.context("the pipeline has ended")?.result;
        ensure!(!matches!(outcome, Some(Outcome::Error(_))), "{outcome:?}");
    }
    Ok(Box::new(responses))
}

async fn watch(grpc: &Rpc, prefix: Bytes, manner: Manner) -> Result<Open> {
    let _start = STARTS.acquire().await;
    let ranges = vec![pb::WatchRange { prefix, ..Default::default() }];
    let request = pb::WatchRequest { ranges, present: true, ..Default::default() };
    let mut changes = grpc.cache().watch(request).await?.into_inner();
    while manner == Manner::Prompt
        && changes.message().await?.context("the watch has ended")?.position.is_none()
    {}
    Ok(Box::new(changes))
}
