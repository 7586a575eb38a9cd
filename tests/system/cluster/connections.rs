//! Which Redis clients give way at the limit of connections, once they are idle.

use crate::harness::{Cluster, Options, PATIENCE, Redis, eventually};

const CONNECTIONS: usize = 128;

#[tokio::test(flavor = "multi_thread")]
async fn only_an_idle_client_that_loses_nothing_gives_way() {
    let options = Options { nodes: 1, ..Options::with("--max-connections", CONNECTIONS) };
    let cluster = Cluster::start(&options).await;
    let (address, mut clients) = (cluster.nodes[0].socket(3), Vec::new());
    let states: [&[&str]; 5] = [
        &["WATCH", "key"],
        &["MULTI"],
        &["SUBSCRIBE", "news"],
        &["MONITOR"],
        &["CLIENT", "TRACKING", "ON"],
    ];
    // These are idle for longest.
    for state in states {
        let mut client = Redis::open(&address).await.unwrap();
        client.ask(state).await.unwrap();
        clients.push(client);
    }
    while clients.len() < CONNECTIONS {
        clients.push(Redis::connect(&address).await.unwrap());
    }
    let newcomer = async || Redis::connect(&address).await;
    let _newcomer = eventually("an idle client to give way", 2 * PATIENCE, newcomer).await;
    let mut closed = Vec::new();
    for (number, client) in clients.iter_mut().enumerate() {
        closed.extend(client.ask(&["PING"]).await.is_err().then_some(number));
    }
    assert_eq!(closed, [states.len()]);
}
