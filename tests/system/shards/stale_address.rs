//! For a while, the name of a shard leads to the IP address that another shard's pod has got.

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::support::set;
use crate::harness::Installation;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_connects_again_after_it_has_reached_a_wrong_shard() {
    let mut all = Installation::prepare(&[1, 1], &[]);
    let [first, second] = [0, 1].map(|shard| &all.shards[shard].nodes[0]);
    let listener = TcpListener::bind((second.address.as_str(), 0)).await.unwrap();
    let (wrong, right) = (first.endpoint(), second.endpoint());
    let list = format!("0={wrong},1={}", listener.local_addr().unwrap());
    all.nodes_mut().for_each(|node| node.set_arg("--shards", list.clone()));
    let mut proxy = JoinSet::new();
    proxy.spawn(async move {
        let (mut open, mut upstream) = (JoinSet::new(), &wrong);
        while let Ok((mut caller, _)) = listener.accept().await {
            if let Ok(mut node) = TcpStream::connect(upstream).await {
                upstream = &right;
                open.spawn(async move { copy_bidirectional(&mut caller, &mut node).await });
            }
        }
    });
    all.start_all().await;
    all.create("far", 1).await;
    all.at(0).call(set("far", "key", "value")).await.unwrap();
}
