//! The commands of the near cache, and those that count or time loads.

use larder_client::{Client, ClientError, LoadStats, NearCache, NearOptions, NearStats};
use tokio::{task::JoinSet, time::Instant};

use crate::{Reply, millis, number, own, text};

pub async fn execute(client: &Client, near: &mut Option<NearCache>, words: &[&str]) -> Reply {
    let numbers = |numbers: &[u64]| numbers.iter().map(u64::to_string).collect();
    Ok(match (words, near.as_ref()) {
        (["stats"], _) => {
            let LoadStats { hits, misses, loads, load_errors } = client.load_stats();
            numbers(&[hits, misses, loads, load_errors])
        }
        (["misses", prefix, count, way], _) => {
            let (begun, mut tasks) = (Instant::now(), JoinSet::new());
            for index in 0..number(count) {
                tasks.spawn(miss(client.clone(), format!("{prefix}{index}"), *way == "by-hand"));
            }
            tasks.join_all().await.into_iter().collect::<Result<(), _>>()?;
            numbers(&[begun.elapsed().as_millis() as u64])
        }
        (["near", prefix, capacity, staleness], _) => {
            let (prefix, capacity) = (own(prefix).into(), number(capacity) as usize);
            let options = NearOptions { prefix, capacity, max_staleness: millis(staleness) };
            *near = Some(client.near_cache(options).await?);
            vec![]
        }
        (["near-get", key], Some(near)) => {
            near.get(own(key)).await?.iter().map(|found| text(&found.value)).collect()
        }
        (["near-stats"], Some(near)) => {
            let NearStats { hits, misses, bytes } = near.stats();
            numbers(&[hits, misses, bytes as u64])
        }
        (["near-speed", key, count], Some(near)) => numbers(&[
            median_ns(number(count), async || near.get(own(key)).await.map(drop)).await?,
            median_ns(number(count), async || client.get(own(key)).await.map(drop)).await?,
        ]),
        _ => panic!("unknown command {words:?}"),
    })
}

async fn miss(client: Client, key: String, by_hand: bool) -> Result<(), ClientError> {
    if by_hand {
        client.get(key.clone()).await?;
        return client.set(key, "loaded").await.map(drop);
    }
    client.get_or_load(key, Default::default(), || async { Ok("loaded") }).await.map(drop)
}

async fn median_ns(
    count: u64,
    call: impl AsyncFn() -> Result<(), ClientError>,
) -> Result<u64, ClientError> {
    let mut times = Vec::new();
    for _ in 0..count {
        let begun = Instant::now();
        call().await?;
        times.push(begun.elapsed().as_nanos() as u64);
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}
