//! The judge of paged scans. All pages show one revision, on whichever node, or the scan fails.

use larder::proto::v1 as pb;
use rand::random;

use super::judges::{ATTEMPT, Step};
use crate::{
    harness::Rpc,
    shards::{
        resp::Redis,
        support::{bytes, ensure, text},
    },
};

const KEYSPACE: &str = "1";

/// Writes two keys together before each of two pages.
pub async fn judge(writing: &str, readers: [&Rpc; 2]) -> Step {
    let mut writer = Redis::try_at(writing, KEYSPACE).await?;
    let prefix = format!("{{p}}{}:", random::<u64>());
    let mut scan = pb::ScanRequest {
        keyspace: KEYSPACE.into(),
        prefix: bytes(&prefix),
        limit: 1,
        page: true,
        ..Default::default()
    };
    let mut values = Vec::new();
    for (value, reader) in ["old", "new"].into_iter().zip(readers) {
        let write = format!("MSET {prefix}a {value} {prefix}b {value}");
        (writer.try_ask(&write).await? == "OK").then_some(())?;
        let Ok((entries, last)) = reader.scan(scan.clone(), ATTEMPT).await else { break };
        values.extend(entries.iter().map(|entry| text(&entry.value)));
        scan.page_token = last.next_page_token;
    }
    writer.try_ask(&format!("DEL {prefix}a {prefix}b")).await;
    values.first()?;
    Some(ensure(values.iter().all(|value| value == "old"), format!("the pages have {values:?}")))
}
