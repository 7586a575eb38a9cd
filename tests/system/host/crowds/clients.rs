//! The clients of a crowd. Each has its own connection, which stays open after its requests.

use std::{
    any::Any,
    sync::{Arc, LazyLock},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::{join_all, try_join_all},
    stream,
};
use larder::proto::v1::{self as pb, cache_client::CacheClient, cluster_client::ClusterClient};
use pb::{pipeline_request::Operation, pipeline_response::Result as Outcome};
use tokio::sync::{Barrier, Semaphore};
use tonic::{Code, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use super::{
    ports::Ports,
    redis::{Refused, begin, command, in_turn, read_replies, redis, send},
    small_messages,
    waiters::{Broadcast, listener, worker},
};
use crate::{
    full_memory::{PATIENCE, noise},
    harness::within,
};

/// The keys with values of 4 kB and of 1 MB that clients read.
pub const SMALL_KEYS: usize = 15_000;
pub const LARGE_KEYS: usize = 10;
/// A value just below the size of a large request.
const SMALL_BYTES: usize = 15_000;

pub static LARGE: LazyLock<Bytes> = LazyLock::new(|| noise(1_000_000));
/// Keeps a crowd within the node's limits on requests and scans.
pub static STARTS: Semaphore = Semaphore::const_new(16);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manner {
    Prompt,
    /// It sends and reads over a link of 1 Mbit/s.
    Slow,
    /// It does not read its reply, or does not finish a Redis write.
    Stalled,
}

impl Manner {
    pub fn reads(self) -> bool {
        self != Self::Stalled
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    RedisPing,
    /// A value of [`SMALL_BYTES`].
    RedisSet,
    /// A value that fills the receive queue of a socket.
    RedisLargeSet,
    /// 1,000 values of 1 kB.
    RedisMset,
    /// The same `MSET` between `MULTI` and `EXEC`.
    RedisTransaction,
    /// It queues 900 values of 1 kB, and sends no `EXEC`.
    RedisOpenTransaction,
    /// Small arguments and then large ones, so that the node underestimates the command.
    RedisUnevenMset,
    /// It sends a pipeline of 15 MB before it reads.
    RedisBulkLoad,
    /// A reply of 4 MB, and one of 60 MB.
    RedisMget,
    RedisHugeMget,
    /// A script that returns 4 MB.
    RedisScript,
    /// It waits for a job of 200 kB, with one of all blocking commands.
    RedisWorker,
    /// It rotates a list with an element of 1 MB, which the reply has.
    RedisLargeMove,
    /// It gives a value of 1 MB a TTL of its own, and gets the value.
    RedisLargeTouch,
    /// A value of the node's limit: it writes one, swaps one, or passes one through a script.
    RedisLargestSet,
    RedisLargestSwap,
    RedisLargestScript,
    /// It reads such a value four times.
    RedisLargestGet,
    /// `MULTI` with 100,000 small writes.
    RedisLargestTransaction,
    GrpcPing,
    GrpcSet,
    GrpcLargestSet,
    /// 100 concurrent calls with a value of [`SMALL_BYTES`].
    GrpcSmallSets,
    /// Five concurrent calls with 100 kB, after which the buffers of its connection have grown.
    GrpcLargeSets,
    /// 500 concurrent calls for a value of [`SMALL_BYTES`], or of 1 kB.
    GrpcSmallGets,
    GrpcTinyGets,
    /// 1,500 or 30,000 writes of 8 bytes, each in its own frame.
    TinyPipeline,
    LongPipeline,
    /// A reply of 4 MB.
    GrpcBatch,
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
    Events,
    Backup,
    /// It gets two messages of 200 kB, by one of all kinds of subscription.
    Subscriber,
    /// The same while it waits in a blocking command.
    BlockedSubscriber,
    /// It waits for an entry of 200 kB in a stream.
    StreamReader,
    /// It is shown 200 kB of commands.
    Monitor,
    /// It tracks 1,000 keys of its own.
    Tracker,
}

/// Keeps a connection open.
pub type Open = Box<dyn Any + Send>;

impl Kind {
    /// Each with the size of its largest crowd.
    pub const ALL: [(Self, usize); 41] = [
        (Self::RedisBulkLoad, 4),
        (Self::RedisPing, 4000),
        (Self::RedisSet, 4000),
        (Self::RedisLargeSet, 4000),
        (Self::RedisOpenTransaction, 300),
        (Self::RedisMset, 128),
        (Self::RedisUnevenMset, 128),
        (Self::RedisTransaction, 128),
        (Self::RedisMget, 300),
        (Self::RedisHugeMget, 20),
        (Self::RedisScript, 300),
        (Self::RedisWorker, 900),
        (Self::RedisLargeMove, 400),
        (Self::RedisLargeTouch, 400),
        (Self::RedisLargestSet, 64),
        (Self::RedisLargestSwap, 64),
        (Self::RedisLargestScript, 64),
        (Self::RedisLargestGet, 64),
        (Self::RedisLargestTransaction, 8),
        (Self::GrpcLargestSet, 64),
        (Self::GrpcPing, 4000),
        (Self::GrpcSet, 128),
        (Self::GrpcSmallSets, 30),
        (Self::GrpcLargeSets, 900),
        (Self::GrpcSmallGets, 20),
        (Self::GrpcTinyGets, 100),
        (Self::TinyPipeline, 300),
        (Self::LongPipeline, 8),
        (Self::GrpcBatch, 300),
        (Self::Pipeline, 256),
        (Self::SharedPipelines, 20),
        (Self::Watch, 100),
        (Self::SlotWatch, 400),
        (Self::Scan, 48),
        (Self::Events, 16),
        (Self::Backup, 1),
        (Self::Subscriber, 900),
        (Self::BlockedSubscriber, 900),
        (Self::StreamReader, 900),
        (Self::Monitor, 900),
        (Self::Tracker, 900),
    ];

    /// The streaming method that it calls.
    pub fn stream(self) -> Option<&'static str> {
        Some(match self {
            Self::Pipeline | Self::SharedPipelines | Self::TinyPipeline | Self::LongPipeline => {
                "Pipeline"
            }
            Self::Watch | Self::SlotWatch => "Watch",
            Self::Scan => "Scan",
            Self::Events => "Events",
            Self::Backup => "Backup",
            _ => return None,
        })
    }

    /// Whether it sends and receives so little that its manner makes no difference.
    pub fn is_idle(self) -> bool {
        matches!(self, Self::RedisPing | Self::GrpcPing | Self::Events)
    }

    pub async fn run(
        self,
        manner: Manner,
        (number, largest): (usize, Bytes),
        ports: Arc<Ports>,
        together: Arc<Barrier>,
    ) -> Result<Open> {
        let own_key = || Bytes::from(format!("largest-{}", number % LARGE_KEYS));
        let mset = |sizes: &[usize]| {
            let pairs = sizes.iter().enumerate();
            command(
                "MSET",
                pairs.flat_map(|(n, size)| [format!("{{m}}{n}").into(), LARGE.slice(..size)]),
            )
        };
        let mget = |count| command("MGET", (0..count).map(|n| format!("small-{n:05}").into()));
        let ask = async |request| redis(&ports, request, 1, manner).await;
        let listen = |broadcast| listener(broadcast, ports.clone(), number, &together, manner);
        let cache = async || {
            let channel = ports.grpc().await?;
            anyhow::Ok(CacheClient::new(channel).max_decoding_message_size(16 << 20))
        };
        match self {
            Self::RedisPing => {
                let _start = STARTS.acquire().await;
                ask(command("PING", [])).await
            }
            Self::RedisSet | Self::RedisLargeSet => {
                let bytes = if self == Self::RedisSet { SMALL_BYTES } else { 100_000 };
                let mut request = command("SET", ["medium".into(), LARGE.slice(..bytes)]);
                request.truncate(request.len() - usize::from(!manner.reads()));
                // All connect first: under this load, a connect may miss its timeout.
                let stream = ports.redis().await;
                together.wait().await;
                let mut stream = stream?;
                // The write of a refused client can fail, as with Redis. It still reads why.
                let sent = send(&mut stream, &request).await;
                read_replies(&mut stream, (manner.reads() || sent.is_err()).into(), false).await?;
                sent.map(|()| Box::new(stream) as Open)
            }
            Self::RedisOpenTransaction => {
                let one = command("SET", ["queued".into(), LARGE.slice(..1000)]);
                redis(&ports, [command("MULTI", []), one.repeat(900)].concat(), 901, manner).await
            }
            Self::RedisMset => ask(mset(&[1000; 1000])).await,
            Self::RedisUnevenMset => ask(mset(&[vec![1000; 100], vec![500_000; 2]].concat())).await,
            Self::RedisBulkLoad => {
                let one = command("SET", ["loaded".into(), LARGE.slice(..68)]);
                redis(&ports, one.repeat(150_000), 150_000, manner).await
            }
            Self::RedisTransaction => {
                let all = [command("MULTI", []), mset(&[1000; 1000]), command("EXEC", [])];
                redis(&ports, all.concat(), all.len(), manner).await
            }
            Self::RedisMget => ask(mget(1000)).await,
            Self::RedisHugeMget => ask(mget(SMALL_KEYS)).await,
            Self::RedisScript => {
                let script = "return redis.call('MGET', KEYS[1], KEYS[1], KEYS[1], KEYS[1])";
                ask(command("EVAL", [script.into(), "1".into(), set(number).key])).await
            }
            Self::RedisLargestSet | Self::RedisLargestSwap => {
                let name = if self == Self::RedisLargestSet { "SET" } else { "GETSET" };
                in_turn(&ports, command(name, [own_key(), largest]), 1, manner).await
            }
            Self::RedisLargestScript => {
                let script = "redis.call('SET', KEYS[1], ARGV[1]); return ARGV[1]";
                let call = command("EVAL", [script.into(), "1".into(), own_key(), largest]);
                in_turn(&ports, call, 1, manner).await
            }
            Self::RedisLargestGet => {
                let write = command("SET", [own_key(), largest]);
                in_turn(&ports, write, 1, Manner::Prompt).await?;
                redis(&ports, command("GET", [own_key()]).repeat(4), 4, manner).await
            }
            Self::RedisLargestTransaction => {
                let one = |n| command("SET", [format!("{{t}}{n}").into(), "value".into()]);
                let all = [command("MULTI", [])].into_iter().chain((0..100_000).map(one));
                let all = all.chain([command("EXEC", [])]).flatten().collect();
                in_turn(&ports, all, 100_002, manner).await
            }
            Self::GrpcLargestSet => {
                let mut cache = cache().await?;
                let request = pb::SetRequest { key: own_key(), value: largest, ..set(number) };
                match cache.set(within(PATIENCE, request)).await {
                    Err(full) if full.code() == Code::ResourceExhausted => {
                        Err(Refused(full.to_string()).into())
                    }
                    done => Ok(done.map(|_| Box::new(cache) as Open)?),
                }
            }
            Self::RedisLargeMove | Self::RedisLargeTouch => {
                let (ring, seconds) = (|| Bytes::from("ring"), (1000 + number).to_string().into());
                let request = match self {
                    Self::RedisLargeMove => command("RPOPLPUSH", [ring(), ring()]),
                    _ => command("GETEX", [set(number).key, "EX".into(), seconds]),
                };
                let stream = match number {
                    0 => begin(&ports, &[command("RPUSH", [ring(), LARGE.clone()])]).await,
                    _ => ports.redis().await,
                };
                together.wait().await;
                let mut stream = stream?;
                send(&mut stream, &request).await?;
                read_replies(&mut stream, manner.reads().into(), false).await?;
                Ok(Box::new(stream))
            }
            Self::RedisWorker => worker(&ports, number, &together, manner).await,
            Self::GrpcPing => {
                let _start = STARTS.acquire().await;
                let mut cache = cache().await?;
                cache.get(within(PATIENCE, get("absent".into()))).await?;
                Ok(Box::new(cache))
            }
            Self::GrpcSet => {
                let mut cache = cache().await?;
                cache.set(within(PATIENCE, set(number))).await?;
                Ok(Box::new(cache))
            }
            Self::GrpcSmallSets => {
                let cache = cache().await?;
                let one = pb::SetRequest { value: LARGE.slice(..SMALL_BYTES), ..set(number) };
                let call = async |_| cache.clone().set(within(PATIENCE, one.clone())).await;
                try_join_all((0..100).map(call)).await?;
                Ok(Box::new(cache))
            }
            Self::GrpcLargeSets => {
                let greeted = async {
                    let (_start, mut cache) = (STARTS.acquire().await, cache().await?);
                    cache.get(within(PATIENCE, get("absent".into()))).await?;
                    anyhow::Ok(cache)
                };
                let cache = greeted.await;
                together.wait().await;
                let cache = cache?;
                let one = pb::SetRequest { value: LARGE.slice(..100_000), ..set(number) };
                let call = async |_| cache.clone().set(within(PATIENCE, one.clone())).await;
                let errors = join_all((0..5).map(call)).await.into_iter().filter_map(Result::err);
                let errors = Vec::from_iter(errors);
                ensure!(
                    errors.iter().all(|one| one.code() == Code::ResourceExhausted),
                    "{errors:?}"
                );
                ensure!(errors.len() < 5, Refused(errors[0].to_string()));
                Ok(Box::new(cache))
            }
            Self::GrpcSmallGets => small_messages::gets(&ports, SMALL_BYTES, manner).await,
            Self::GrpcTinyGets => small_messages::gets(&ports, 1000, manner).await,
            Self::TinyPipeline => small_messages::pipeline(&ports, 1500, &together, manner).await,
            Self::LongPipeline => small_messages::pipeline(&ports, 30_000, &together, manner).await,
            Self::GrpcBatch => batch(ports.grpc().await?, manner).await,
            Self::Pipeline => pipeline(cache().await?, number, manner).await,
            Self::SharedPipelines => {
                let cache = cache().await?;
                let all = (0..8).map(|n| pipeline(cache.clone(), n, manner));
                Ok(Box::new(try_join_all(all).await?))
            }
            Self::Watch => watch(cache().await?, "small-00".into(), manner).await,
            Self::SlotWatch => watch(cache().await?, set(number).key, manner).await,
            Self::Scan => {
                let request = pb::ScanRequest { prefix: "small-00".into(), ..Default::default() };
                let mut chunks = cache().await?.scan(within(PATIENCE, request)).await?.into_inner();
                while manner.reads() && chunks.message().await?.is_some() {}
                Ok(Box::new(chunks))
            }
            Self::Events => {
                let request = pb::EventsRequest { follow: true, ..Default::default() };
                let mut cluster = ClusterClient::new(ports.grpc().await?);
                let mut events = cluster.events(ports.as_admin(request)).await?.into_inner();
                events.message().await?.context("the events have ended")?;
                Ok(Box::new(events))
            }
            Self::Backup => {
                let request = ports.as_admin(pb::BackupRequest::default());
                let mut cluster = ClusterClient::new(ports.grpc().await?);
                let mut chunks = cluster.backup(request).await?.into_inner();
                while manner.reads() && chunks.message().await?.is_some() {}
                Ok(Box::new(chunks))
            }
            Self::Subscriber => listen(Broadcast::Messages).await,
            Self::BlockedSubscriber => listen(Broadcast::MessagesWhileBlocked).await,
            Self::StreamReader => listen(Broadcast::Entry).await,
            Self::Monitor => listen(Broadcast::Commands).await,
            Self::Tracker => {
                let keys = (0..1000).map(|n| format!("{{{number}}}tracked-{n}").into());
                let tracking = command("CLIENT", ["TRACKING".into(), "ON".into()]);
                let all = [command("HELLO", ["3".into()]), tracking, command("MGET", keys)];
                redis(&ports, all.concat(), all.len(), manner).await
            }
        }
    }
}

fn get(key: Bytes) -> pb::GetRequest {
    pb::GetRequest { key, ..Default::default() }
}

fn set(number: usize) -> pb::SetRequest {
    let key = format!("{{{}}}large", number % LARGE_KEYS).into();
    pb::SetRequest { key, value: LARGE.clone(), ..Default::default() }
}

/// Calls it as a stream, whose message a client can leave unread.
async fn batch(channel: Channel, manner: Manner) -> Result<Open> {
    let get = |n| pb::batch_operation::Operation::Get(get(format!("small-{n:05}").into()));
    let operations = (0..1000).map(|n| pb::BatchOperation { operation: Some(get(n)) }).collect();
    let request = within(PATIENCE, pb::BatchRequest { operations, ..Default::default() });
    let mut grpc = Grpc::new(channel).max_decoding_message_size(16 << 20);
    grpc.ready().await?;
    let codec = ProstCodec::<_, pb::BatchResponse>::default();
    let call = async move {
        let path = "/larder.v1.Cache/Batch".parse()?;
        anyhow::Ok(grpc.server_streaming(request, path, codec).await?.into_inner())
    };
    if !manner.reads() {
        // The response may have to wait until another stalled client has gone.
        return Ok(Box::new(tokio::spawn(call)));
    }
    let mut responses = call.await?;
    responses.message().await?.context("the response is missing")?;
    Ok(Box::new(responses))
}

async fn pipeline(mut cache: CacheClient<Channel>, number: usize, manner: Manner) -> Result<Open> {
    let operations = [Operation::Set(set(number)), Operation::Get(get(set(number).key))];
    let count = if manner.reads() { 2 } else { 8 };
    let request = move |id: usize| pb::PipelineRequest {
        id: id as u64 + 1,
        operation: Some(operations[id % 2].clone()),
    };
    let requests = stream::iter((0..count).map(request)).chain(stream::pending());
    let mut responses = cache.pipeline(requests).await?.into_inner();
    for _ in (0..count).filter(|_| manner.reads()) {
        let outcome = responses.message().await?.context("the pipeline has ended")?.result;
        ensure!(!matches!(outcome, Some(Outcome::Error(_))), "{outcome:?}");
    }
    Ok(Box::new(responses))
}

async fn watch(mut cache: CacheClient<Channel>, prefix: Bytes, manner: Manner) -> Result<Open> {
    let _start = STARTS.acquire().await;
    let ranges = vec![pb::WatchRange { prefix, ..Default::default() }];
    let request = pb::WatchRequest { ranges, present: true, ..Default::default() };
    let mut changes = cache.watch(request).await?.into_inner();
    while manner.reads()
        && changes.message().await?.context("the watch has ended")?.position.is_none()
    {}
    Ok(Box::new(changes))
}
