//! `check --deep`: compares the contents of the members of each shard.
//!
//! The command names a time of the replicated clock that is slightly ahead. Each member computes a
//! digest of its state after the first log entry that reaches this time, so all normally choose the
//! same log index (`raft::divergence`). Only digests at the same index are comparable; otherwise
//! the command tries again. The shard's leader sees the digests too, and raises the alarm.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{
    check::{Finding, PAUSE},
    status::{has_several_shards, name_of},
};
use crate::{
    client::{Client, ClientError, Digest, Endpoint, EndpointStatus, NodeStatus},
    cmd::{Failure, output::count},
};

/// How far the time of the digests is ahead of the members' clocks. Every member must get its
/// request before that time.
const LEAD_MS: i64 = 1000;
/// The minimum timeout of one digest, which reads all data with a quarter of a CPU.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(600);
/// The minimum number of attempts, even past the deadline. One attempt can outlast the timeout, and
/// a write at the wrong moment spoils it.
const LEAST_ATTEMPTS: u32 = 3;

/// The result of one attempt for a shard, with the text of its finding.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// All digests are equal, and at the same index.
    Equal(String),
    /// Two members have different digests at the same index.
    Different(String),
    /// Inconclusive: some member has no digest at the index of the others.
    Open(String),
}

/// Compares the reachable members of each shard. Returns a finding for each shard, one for the
/// nodes that were left out, and the result of the command.
pub(super) async fn compare(
    client: &Client,
    timeout: Duration,
) -> (Vec<Finding>, Result<(), Failure>) {
    let deadline = Instant::now() + timeout;
    let mut all = client.status_all().await;
    while !is_complete(&all) && Instant::now() + PAUSE < deadline {
        sleep(PAUSE).await;
        all = client.status_all().await;
    }
    let several = has_several_shards(&all);
    // The endpoints by (shard, its cluster id), and then by (node name, Raft id). So a member with
    // several endpoints counts once.
    let (mut shards, mut skipped) = (BTreeMap::<_, BTreeMap<_, _>>::new(), Vec::new());
    for one in &all {
        match member_status(one) {
            Ok((status, endpoint)) => {
                let (shard, node) = ((status.shard, &status.shard_cluster_id), &status.header.node);
                shards.entry(shard).or_default().insert((node.name.as_str(), node.id), endpoint);
            }
            Err(why) => {
                let name = name_of(one, several).map(|name| format!("node {name}"));
                skipped.push(format!("{} {why}", name.as_ref().unwrap_or(&one.endpoint)));
            }
        }
    }
    if shards.is_empty() {
        return (vec![Finding::of("contents", Err(skipped.join("; ")))], Err(incomplete()));
    }
    let compared = shards.iter().map(|((shard, _), members)| async move {
        let members: Vec<_> = members.iter().map(|((name, _), at)| (*name, at)).collect();
        let named = |text| if several { format!("shard {shard}: {text}") } else { text };
        let verdict = compare_shard(client, &members, timeout, deadline).await;
        let found = match &verdict {
            Verdict::Equal(text) => Ok(text.clone()),
            Verdict::Different(text) | Verdict::Open(text) => Err(text.clone()),
        };
        (Finding::of("contents", found.map(named).map_err(named)), verdict)
    });
    let (mut findings, verdicts): (Vec<_>, Vec<_>) = join_all(compared).await.into_iter().unzip();
    if !skipped.is_empty() {
        let text = skipped.join("; ");
        findings.push(Finding::of("skipped", if is_complete(&all) { Ok(text) } else { Err(text) }));
    }
    let conclusion = if verdicts.iter().any(|one| matches!(one, Verdict::Different(_))) {
        let why = "the members differ; follow LarderMembersDiffer in docs/runbook.md";
        Err(Failure::Unhealthy(why.into()))
    } else if is_complete(&all) && verdicts.iter().all(|one| matches!(one, Verdict::Equal(_))) {
        Ok(())
    } else {
        Err(incomplete())
    };
    (findings, conclusion)
}

fn incomplete() -> Failure {
    Failure::Unhealthy(
        "not all members were compared; remove the causes in the lines above, and try again".into(),
    )
}

/// Whether all nodes are reachable, and some of them are members.
fn is_complete(all: &[EndpointStatus]) -> bool {
    all.iter().all(|one| one.result.is_ok()) && all.iter().any(|one| member_status(one).is_ok())
}

/// The status and the endpoint of a reachable member, or why the node is left out.
fn member_status(one: &EndpointStatus) -> Result<(&NodeStatus, Endpoint), String> {
    let unreachable = |error: &ClientError| format!("is unreachable: {error}");
    let status = one.result.as_ref().map_err(unreachable)?;
    if status.shard_cluster_id.is_empty() {
        return Err("belongs to no cluster yet".into());
    }
    Ok((status, one.endpoint.parse().map_err(|error| unreachable(&error))?))
}

/// Asks the members, given by name and endpoint, for their digests. Repeats an inconclusive attempt
/// until the deadline.
async fn compare_shard(
    client: &Client,
    members: &[(&str, &Endpoint)],
    timeout: Duration,
    deadline: Instant,
) -> Verdict {
    let (patient, mut attempts) = (&client.with_timeout(timeout.max(DIGEST_TIMEOUT)), 0);
    loop {
        let statuses = join_all(members.iter().map(|(_, endpoint)| client.status(endpoint))).await;
        let clock_ms = statuses.iter().flatten().map(|status| status.header.clock_ms).max();
        let clock_ms = clock_ms.unwrap_or(0).saturating_add(LEAD_MS);
        let digests = members.iter().map(|(name, endpoint)| async move {
            (*name, patient.digest(endpoint, clock_ms).await)
        });
        attempts += 1;
        let digests = join_all(digests).await;
        let mut errors = digests.iter().filter_map(|(_, digest)| digest.as_ref().err());
        if let Some(error) = errors.find(|error| error.code() == Code::PermissionDenied) {
            return Verdict::Open(error.to_string());
        }
        match judge(&digests) {
            Verdict::Open(_) if attempts < LEAST_ATTEMPTS || Instant::now() < deadline => {
                sleep(PAUSE).await;
            }
            verdict => return verdict,
        }
    }
}

/// Judges the digests of a shard's members, by their names.
fn judge(digests: &[(&str, Result<Digest, ClientError>)]) -> Verdict {
    // The members' names by (log index, digest).
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let (mut notes, mut has_failed) = (Vec::new(), false);
    for (name, digest) in digests {
        match digest {
            Ok(digest) => groups.entry((digest.index, digest.value)).or_default().push(*name),
            Err(error) => {
                has_failed = true;
                notes.push(format!("node {name} has no digest: {error}"));
            }
        }
    }
    // The keys are sorted, so two digests at the same index are adjacent.
    let differ = groups.keys().zip(groups.keys().skip(1)).any(|(one, next)| one.0 == next.0);
    let is_open = has_failed || groups.len() > 1;
    let parts = groups.iter().map(|((index, value), names)| match &names[..] {
        [name] => format!("node {name} has the digest {value:016x} at index {index}"),
        _ if differ || is_open => {
            format!("nodes {} have the digest {value:016x} at index {index}", names.join(", "))
        }
        _ => format!(
            "{} have the digest {value:016x} at index {index}",
            count(names.len() as u64, "member")
        ),
    });
    let text = parts.chain(notes).collect::<Vec<_>>().join("; ");
    match (differ, is_open) {
        (true, _) => Verdict::Different(format!("the members differ: {text}")),
        (false, true) => Verdict::Open(format!("the comparison is incomplete: {text}")),
        (false, false) => Verdict::Equal(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_digests_of_one_index_are_equal_or_different() {
        let at = |index, value| Ok(Digest { index, value });
        let with = |third| judge(&[("0", at(7, 1)), ("1", at(7, 1)), ("2", third)]);
        assert!(matches!(with(at(7, 1)), Verdict::Equal(_)));
        assert!(matches!(with(at(7, 2)), Verdict::Different(_)));
        assert!(matches!(with(at(8, 2)), Verdict::Open(_)));
        assert!(matches!(with(Err(ClientError::Broken("why".into()))), Verdict::Open(_)));
        let beside_a_laggard = judge(&[("0", at(7, 1)), ("1", at(7, 2)), ("2", at(6, 1))]);
        assert!(matches!(beside_a_laggard, Verdict::Different(_)));
    }
}
