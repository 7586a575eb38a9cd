//! Whether the servers accept the values of `larder bench`.
//!
//! Every cluster accepts 1 MiB, so only a run with larger values asks for the limit. If a server
//! does not tell it, the run begins, and its report counts the refused writes.

use super::redis_servers::RedisServers;
use crate::{
    bench::Workload,
    client::Client,
    error::{Error, Result},
    units::ByteSize,
};

pub(super) async fn check_cluster(client: &Client, workload: &Workload) -> Result<()> {
    if !workload.has_large_values() {
        return Ok(());
    }
    let Ok(limits) = client.limits().await else { return Ok(()) };
    let limit = limits.fixed.iter().find(|(name, _)| name == "value_bytes");
    check(workload, "the cluster", limit.map(|(_, bytes)| *bytes))
}

pub(super) async fn check_redis(all: &RedisServers, workload: &Workload) -> Result<()> {
    if !workload.has_large_values() {
        return Ok(());
    }
    for (endpoint, server) in &all.servers {
        check(workload, &endpoint.to_string(), server.value_limit().await)?;
    }
    Ok(())
}

fn check(workload: &Workload, server: &str, limit: Option<u64>) -> Result<()> {
    let bytes = workload.value_bytes as u64;
    let Some(limit) = limit.filter(|limit| bytes > *limit) else { return Ok(()) };
    Err(Error::Invalid(format!(
        "values of {} are above the limit of {server}, which is {}; use at most --value-size \
         {limit}. In Larder, the limit is 1/64 of the smallest node's memory limit",
        ByteSize(bytes),
        ByteSize(limit),
    )))
}
