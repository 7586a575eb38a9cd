//! The limits on connections and watches, and who gets through at them.

use larder::proto::v1::{self as pb, cache_client::CacheClient};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};
use tonic::Code;

use crate::harness::{Cluster, Options, PATIENCE, Redis, eventually, only, signal, within};

const CONNECTIONS: usize = 128;

async fn start() -> Cluster {
    Cluster::start(&Options { nodes: 1, ..Options::with("--max-connections", CONNECTIONS) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_clients_follow_memory_and_settings() {
    for (flag, name, expected) in [
        ("--memory-limit=1Gi", "watches", 4096),
        ("--max-watches=300", "watches", 300),
        ("--max-connections=128", "connections", 128),
    ] {
        let mut cluster = Cluster::prepare(&Options { nodes: 1, ..Options::default() });
        cluster.nodes[0].args.push(flag.into());
        cluster.start_all();
        cluster.wait_ready().await;
        let request = within(PATIENCE, pb::GetLimitsRequest::default());
        let limits = cluster.client(0).keyspaces().get_limits(request).await.unwrap().into_inner();
        let limit = limits.fixed.iter().find(|limit| limit.name == name).unwrap();
        assert_eq!(limit.value, expected, "{flag}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_redis_client_is_refused_and_the_others_stay() {
    let cluster = start().await;
    let (address, mut clients) = (cluster.nodes[0].socket(3), Vec::new());
    for _ in 0..CONNECTIONS {
        clients.push(Redis::connect(&address).await.unwrap());
    }
    let refused = Redis::connect(&address).await.err();
    assert_eq!(refused.as_deref(), Some("PING: ERR max number of clients reached"));
    for client in &mut clients {
        client.ask(&["PING"]).await.unwrap();
    }
    clients.pop();
    eventually("a free place", PATIENCE, async || Redis::connect(&address).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_client_that_loses_its_place_before_its_first_command_is_told_so() {
    let cluster = start().await;
    let (address, mut clients) = (cluster.nodes[0].socket(3), Vec::new());
    for _ in 0..3 * CONNECTIONS {
        clients.push(Redis::open(&address).await.unwrap());
    }
    // The node accepts connections in order, so the last reply means that all have their verdict.
    let mut served = 0;
    for client in clients.iter_mut().rev() {
        match client.ask(&["PING"]).await {
            Ok(_) => served += 1,
            Err(error) => assert_eq!(error, "PING: ERR max number of clients reached"),
        }
    }
    assert_eq!(served, CONNECTIONS);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_redis_client_of_a_flood_gets_its_reply_or_the_refusal() {
    let cluster = start().await;
    let (node, address) = (&cluster.nodes[0], cluster.nodes[0].socket(3));
    for _ in 0..8 {
        // The node finds all connections and their requests at once.
        signal("STOP", node.pid());
        let mut clients = Vec::new();
        for _ in 0..4 * CONNECTIONS {
            let mut client = TcpStream::connect(&address).await.unwrap();
            client.write_all(b"SET key value\r\n").await.unwrap();
            clients.push(BufReader::new(client));
        }
        signal("CONT", node.pid());
        for client in &mut clients {
            let mut reply = String::new();
            let read = client.read_line(&mut reply).await;
            let expected = ["+OK\r\n", "-ERR max number of clients reached\r\n"];
            assert!(expected.contains(&reply.as_str()), "{read:?}: {reply}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_grpc_client_is_refused_but_admins_and_probes_get_through() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let connect =
        async || CacheClient::connect(format!("http://{}", node.endpoint())).await.unwrap();
    let mut watches = Vec::new();
    for _ in 0..CONNECTIONS {
        let ranges = vec![pb::WatchRange { prefix: "key".into(), ..Default::default() }];
        let mut client = connect().await;
        let watch = client.watch(pb::WatchRequest { ranges, ..Default::default() }).await.unwrap();
        watches.push((client, watch.into_inner()));
    }
    let set = pb::SetRequest { key: "key".into(), ..Default::default() };
    let refused = connect().await.set(set.clone()).await.err().map(|status| status.code());
    assert_eq!(refused, Some(Code::ResourceExhausted));
    only(node).status().await.unwrap();
    only(node).call(pb::GetLimitsRequest::default()).await.unwrap();
    node.ready().await.unwrap();

    watches[0].0.set(set).await.unwrap();
    for (_, watch) in &mut watches {
        while watch.message().await.unwrap().unwrap().changes.is_empty() {}
    }
}
