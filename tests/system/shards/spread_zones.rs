//! Shards in different zones: a request for one slot costs one hop more than on its owner.

use std::time::Duration;

use tokio::time::Instant;

use super::resp::Redis;
use crate::harness::{Installation, wait::assert_in_time};

/// So long that the time on the nodes hardly counts.
const ROUND_TRIP: Duration = Duration::from_millis(200);

/// What a client sends at once. `@` stands for a hash tag.
const REQUESTS: [&str; 10] = [
    "GET @k",
    "SET @k v",
    "MSET @k v @l v",
    "MGET @k @l",
    "APPEND @k v",
    "XADD @s * f v",
    "XRANGE @s - +",
    "EVAL \"return redis.call('INCR', KEYS[1])\" 1 @n",
    "MULTI\nINCR @n\nAPPEND @k v\nEXEC",
    "MGET b foo c",
];

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_one_slot_takes_one_round_trip_to_its_owner() {
    let all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    all.spread("default").await;
    let mut client = Redis::connect(&all, 0).await;
    all.calls_to(1).set_latency(ROUND_TRIP / 2);
    all.answers_of(1).set_latency(ROUND_TRIP / 2);
    // The first tag is on shard 0, and the second one on shard 1.
    for (tag, hops) in [("{b}", 0), ("{foo}", 1)] {
        for request in REQUESTS.iter().filter(|one| hops > 0 || one.contains('@')) {
            let (request, mut times) = (request.replace('@', tag), Vec::new());
            for _ in 0..3 {
                let begun = Instant::now();
                let reply = client.try_ask(&request).await.unwrap();
                assert!(!reply.starts_with('-'), "{request}: {reply}");
                times.push(begun.elapsed());
            }
            let least = times.into_iter().min().unwrap();
            println!("{request:?}: {:.2} round trips", least.div_duration_f64(ROUND_TRIP));
            assert!(least >= ROUND_TRIP * hops, "{request} has not left its shard");
            assert_in_time(&request, least, ROUND_TRIP * hops + ROUND_TRIP * 3 / 4);
        }
    }
}
