//! `check`: verifies that the whole cluster works.
//!
//! A round (`run_checks`) runs every check once, and each check gives a `Finding`. Rounds repeat
//! until all checks pass or the timeout ends, and the last round is printed. A check returns the
//! text of its finding: in `Ok` if it passes, else in `Err`. `--deep` runs `check_deep` instead.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use futures::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{
    check_deep, keyspace_warnings,
    shards::{missing_keyspaces, problem},
    status::{has_several_shards, hung_disk, name_of},
    upgrade,
};
use crate::{
    client::{
        Client, ClientError, Endpoint, EndpointStatus, Member, NodeStatus, Options, Role, Shard,
    },
    cmd::{Failure, Global, Printer, output::count},
};

/// Time limit for one request, so that a node that does not answer does not delay the other checks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds of checks.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// Check the whole cluster: every node, the leader, and a write that is read back everywhere.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Checks that every member is reachable and ready, and that all agree on the cluster and its
leader. Then writes a random key below larder-check/, reads it from every member, and deletes it.
Repeats failed checks until --timeout; the exit code is 1 if a check still fails. `helm test`
runs this command. With several shards, each shard must be reachable and have its own leader.
A declared keyspace that does not exist fails the check, and so does a stalled drain.
Read replicas are listed, but fail no check. Neither does a warning about a keyspace's settings.

--deep compares the contents of the members instead, read replicas included, and writes nothing.
The exit code is 0 if all members of each shard are reachable and equal. It needs the admin
permission, and takes about as long as a snapshot.

Examples:
  larder check
  larder check --expect-voters 3 --timeout 60s
  larder check --expect-shards 2
  larder check --deep
  larder check --endpoints larder.cache.svc:7400 --output json")]
pub struct CheckArgs {
    /// The expected number of voters, in each shard [default: any].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub expect_voters: Option<u32>,
    /// The expected number of shards [default: any].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub expect_shards: Option<u32>,
    /// Compare a digest of all contents between the members, instead of the other checks.
    #[arg(long, conflicts_with_all = ["expect_voters", "expect_shards"])]
    pub deep: bool,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    name: &'static str,
    holds: bool,
    text: String,
}

impl Finding {
    /// Creates a result: `Ok` means that the check passed.
    pub(super) fn of(name: &'static str, found: Result<String, String>) -> Self {
        let holds = found.is_ok();
        let text = found.unwrap_or_else(|why| why);
        Self { name, holds, text }
    }
}

/// Runs `check`.
///
/// # Errors
/// If a check still fails at the deadline.
pub(crate) async fn run(
    printer: Printer,
    global: &Global,
    args: &CheckArgs,
) -> Result<(), Failure> {
    let deadline = Instant::now() + global.timeout;
    let options = Options {
        timeout: REQUEST_TIMEOUT.min(global.timeout),
        wait_for_ready: false,
        ..crate::cmd::options(global)?
    };
    let client = Client::new(global.endpoints.0.clone(), options.clone())?;
    if args.deep {
        let (findings, conclusion) = check_deep::compare(&client, global.timeout).await;
        report(printer, &findings)?;
        return conclusion;
    }
    let findings = loop {
        let findings = run_checks(&client, &options, args).await;
        if findings.iter().all(|finding| finding.holds) || Instant::now() + PAUSE >= deadline {
            break findings;
        }
        sleep(PAUSE).await;
    };
    report(printer, &findings)?;
    let failing: Vec<_> =
        findings.iter().filter(|finding| !finding.holds).map(|finding| finding.name).collect();
    if failing.is_empty() {
        // A node waits for the counts of members that are down, such as read replicas.
        let listed = client.with_timeout(2 * REQUEST_TIMEOUT).keyspaces().await;
        let keyspaces = listed.iter().flat_map(|listed| &listed.keyspaces);
        keyspaces.flat_map(keyspace_warnings::of_existing).for_each(|it| printer.warn(&it));
        return Ok(());
    }
    Err(Failure::Unhealthy(format!(
        "some checks still fail ({}) after {:?}; see the lines above, or use a longer --timeout",
        failing.join(", "),
        global.timeout
    )))
}

fn report(printer: Printer, findings: &[Finding]) -> Result<(), Failure> {
    if printer.is_json() {
        let all: Vec<_> = findings
            .iter()
            .map(|Finding { name, holds, text }| json!({ "name": name, "holds": holds, "text": text }))
            .collect();
        return printer
            .json(&json!({ "healthy": findings.iter().all(|f| f.holds), "findings": all }));
    }
    for Finding { name, holds, text } in findings {
        let mark = if *holds { '+' } else { '-' };
        printer.bytes(format!("[{mark}]{name}: {}", text.replace(['\n', '\r'], " ")).as_bytes())?;
    }
    Ok(())
}

/// Runs every check once.
async fn run_checks(client: &Client, options: &Options, args: &CheckArgs) -> Vec<Finding> {
    let mut all = client.status_all().await;
    let several = has_several_shards(&all);
    let mut shards = match members(client, several).await {
        Ok(shards) => shards,
        Err(error) => return vec![Finding::of("members", Err(error.to_string()))],
    };
    let replicas = set_replicas_aside(&mut shards, &mut all);
    let answered: Vec<_> = all.iter().filter_map(|one| one.result.as_ref().ok()).collect();
    let nodes_of = |shard: &Shard| -> Vec<_> {
        answered.iter().copied().filter(|status| status.shard == shard.number).collect()
    };
    // All nodes must report one cluster id. Each shard also has an id of its own.
    let mut same = cluster(&answered, |status| &status.header.cluster_id);
    if several {
        let own =
            for_each_shard(&shards, |shard| cluster(&nodes_of(shard), |one| &one.shard_cluster_id));
        same = own.and(same);
    }
    let mut findings = vec![Finding::of("nodes", nodes(&all, &misaddressed(client, &all).await))];
    if several || args.expect_shards.is_some() {
        findings.push(Finding::of("shards", check_shards(&shards, args.expect_shards)));
    }
    findings.extend([
        Finding::of("cluster", same),
        Finding::of("leader", for_each_shard(&shards, |shard| leader(&nodes_of(shard)))),
        Finding::of(
            "voters",
            for_each_shard(&shards, |shard| voters(&shard.members, args.expect_voters)),
        ),
    ]);
    let data = match shards.first() {
        Some(first) if findings.iter().all(|finding| finding.holds) => {
            let client = if several { client.on_shard(first) } else { client.clone() };
            data(&client, options, &named_members(&shards, &all)).await
        }
        _ => Err("skipped because another check failed".into()),
    };
    findings.push(Finding::of("data", data));
    findings.extend(
        missing_declared(client, &shards).await.map(|why| Finding::of("keyspaces", Err(why))),
    );
    findings.extend(drains(client, &shards).await.map(|found| Finding::of("drain", found)));
    findings.extend(replicas.map(|states| Finding::of("replicas", Ok(states))));
    // An unfinished upgrade passes. It is listed because it keeps the new features off.
    findings.extend(upgrade::way_back(&all).map(|way_back| Finding::of("upgrade", Ok(way_back))));
    findings
}

/// Removes the read replicas, and describes them. The cluster is healthy without them, so they must
/// not stop a rolling update.
fn set_replicas_aside(shards: &mut [Shard], all: &mut Vec<EndpointStatus>) -> Option<String> {
    let mut states = Vec::new();
    for shard in shards {
        for Member { node, .. } in shard.members.extract_if(.., |member| member.read_replica) {
            shard.silent_members.retain(|name| *name != node.name);
            let own: Vec<_> = all.extract_if(.., |one| one.node.as_ref() == Some(&node)).collect();
            let state = match own.iter().find_map(|one| one.result.as_ref().ok()) {
                Some(status) if status.ready => "ready",
                Some(_) => "not ready",
                None => "unreachable",
            };
            states.push(format!("node {} is {state}", node.name));
        }
    }
    (!states.is_empty()).then(|| states.join("; "))
}

/// All shards with their members. Unless there are `several`, only the members are filled in.
async fn members(client: &Client, several: bool) -> Result<Vec<Shard>, ClientError> {
    if several {
        // The node itself waits a second for a shard that is silent.
        return Ok(client.with_timeout(2 * REQUEST_TIMEOUT).shards().await?.shards);
    }
    Ok(vec![Shard { answers: true, members: client.members().await?.members, ..Shard::default() }])
}

/// For the members of all shards, the name for messages and the address at which each has answered.
/// Its advertised address may be unreachable from here.
fn named_members<'a>(shards: &'a [Shard], answers: &'a [EndpointStatus]) -> Vec<(String, &'a str)> {
    let all = shards.iter().flat_map(|shard| shard.members.iter().map(|one| (shard.number, one)));
    all.map(|(shard, member)| {
        let is_own =
            |one: &&EndpointStatus| one.result.is_ok() && one.node.as_ref() == Some(&member.node);
        let address =
            answers.iter().find(is_own).map_or(&*member.client_address, |one| &one.endpoint);
        match shards.len() {
            1 => (member.node.name.clone(), address),
            _ => (format!("{} of shard {shard}", member.node.name), address),
        }
    })
    .collect()
}

/// Runs a check for each shard. If some shards fail, the text names only these shards.
fn for_each_shard(
    shards: &[Shard],
    check: impl Fn(&Shard) -> Result<String, String>,
) -> Result<String, String> {
    if let [only] = shards {
        return check(only);
    }
    let (mut passed, mut failed) = (Vec::new(), Vec::new());
    for shard in shards {
        match check(shard) {
            Ok(text) => passed.push(format!("shard {}: {text}", shard.number)),
            Err(why) => failed.push(format!("shard {}: {why}", shard.number)),
        }
    }
    if failed.is_empty() { Ok(passed.join("; ")) } else { Err(failed.join("; ")) }
}

/// Checks that every shard serves its keyspaces, and that the number of shards is the expected one.
fn check_shards(shards: &[Shard], expected: Option<u32>) -> Result<String, String> {
    let found = count(shards.len() as u64, "shard");
    let other = expected.filter(|expected| u32::try_from(shards.len()) != Ok(*expected));
    let other = other.map(|expected| format!("found {found}; expected {expected}"));
    let wrong: Vec<_> = other.into_iter().chain(shards.iter().filter_map(problem)).collect();
    if wrong.is_empty() { Ok(format!("{found} without a problem")) } else { Err(wrong.join("; ")) }
}

/// Describes the keyspaces that the nodes' settings declare, but that do not exist. `None` if there
/// are none.
async fn missing_declared(client: &Client, shards: &[Shard]) -> Option<String> {
    let missing: Vec<_> = match shards {
        // For a single shard, `members` has not fetched the missing keyspaces.
        [_] => match client.shards().await {
            Ok(listed) => listed.shards.iter().flat_map(missing_keyspaces).collect(),
            Err(error) => vec![format!("cannot list the declared keyspaces: {error}")],
        },
        _ => shards.iter().flat_map(missing_keyspaces).collect(),
    };
    (!missing.is_empty()).then(|| missing.join("; "))
}

/// Checks that no drain, which moves all keyspaces off a shard, is stalled. `None` without a drain.
async fn drains(client: &Client, shards: &[Shard]) -> Option<Result<String, String>> {
    shards.iter().find(|shard| shard.draining)?;
    // Only a shard's leader knows why a move waits. A node of shard 0 asks that leader, but the
    // shard's own followers do not. So list the shards again, through shard 0.
    let listed = members(&client.on_shard(shards.first()?), true).await;
    let draining = listed.as_deref().unwrap_or(shards).iter().filter(|shard| shard.draining);
    let stalled: Vec<_> = draining.filter_map(stall).collect();
    Some(if stalled.is_empty() {
        Ok("no drain is stalled".into())
    } else {
        Err(stalled.join("; "))
    })
}

/// Why the drain of a shard is stalled. A move that only waits for its turn is not stalled.
fn stall(shard: &Shard) -> Option<String> {
    let of_move = shard.keyspaces.iter().find_map(|keyspace| {
        let moving = keyspace.moving.as_ref().filter(|moving| moving.stalled)?;
        Some(format!("keyspace {}: {}", keyspace.name, moving.waiting))
    });
    let why = of_move.or_else(|| Some(shard.waiting.clone()).filter(|why| !why.is_empty()))?;
    Some(format!("the drain of shard {} is stalled: {why}", shard.number))
}

/// The endpoints that this command cannot reach, although their shard's leader reaches their nodes.
async fn misaddressed<'a>(client: &Client, all: &'a [EndpointStatus]) -> Vec<&'a str> {
    if all.iter().all(|one| one.result.is_ok()) {
        return Vec::new();
    }
    let shards = client.shards().await.map(|answer| answer.shards).unwrap_or_default();
    let is_heard = |one: &&EndpointStatus| {
        shards.iter().filter(|shard| problem(shard).is_none()).any(|shard| {
            let member = shard.members.iter().find(|it| Some(&it.node) == one.node.as_ref());
            member.is_some_and(|member| !shard.silent_members.contains(&member.node.name))
        })
    };
    all.iter()
        .filter(|one| one.result.is_err())
        .filter(is_heard)
        .map(|one| &*one.endpoint)
        .collect()
}

/// Checks that every node is reachable and ready, and that no disk hangs.
fn nodes(all: &[EndpointStatus], misaddressed: &[&str]) -> Result<String, String> {
    let several = has_several_shards(all);
    let wrong: Vec<_> = all
        .iter()
        .filter_map(|one| {
            let name = name_of(one, several)
                .map_or_else(|| one.endpoint.clone(), |name| format!("node {name}"));
            match &one.result {
                Err(error) if misaddressed.contains(&&*one.endpoint) => Some(format!(
                    "{name} is unreachable: {error}; its leader still reaches it, so DNS may still \
                     have the address of a replaced pod, for up to 30 s"
                )),
                Err(error) => Some(format!("{name} is unreachable: {error}")),
                Ok(status) if !status.ready => {
                    Some(format!("{name} is not ready: {}", status.not_ready_because.join("; ")))
                }
                Ok(status) => hung_disk(status).map(|hung| format!("{name}: {hung}")),
            }
        })
        .collect();
    if wrong.is_empty() {
        Ok(format!("{} are reachable and ready", all.len()))
    } else {
        Err(wrong.join("; "))
    }
}

/// Checks that all nodes report the same cluster id. `id` selects the id in a status.
fn cluster(answered: &[&NodeStatus], id: fn(&NodeStatus) -> &str) -> Result<String, String> {
    let ids: BTreeSet<_> = answered.iter().map(|status| id(status)).collect();
    match ids.iter().copied().collect::<Vec<_>>()[..] {
        [id] if !id.is_empty() => Ok(format!("all belong to {id}")),
        [] | [""] => Err("no node belongs to a cluster yet".into()),
        ref several => Err(format!("they belong to {} clusters: {:?}", several.len(), several)),
    }
}

/// Checks that exactly one node leads, and that all others know this leader.
fn leader(answered: &[&NodeStatus]) -> Result<String, String> {
    let leading: Vec<_> =
        answered.iter().filter(|status| status.raft.role == Role::Leader).collect();
    let [leader] = leading[..] else {
        return Err(format!("{} nodes lead; expected one", leading.len()));
    };
    let me = &leader.header.node;
    match answered.iter().find(|status| status.raft.leader.as_ref() != Some(me)) {
        None => Ok(format!("node {} leads in term {}", me.name, leader.raft.term)),
        Some(other) => Err(format!(
            "node {} does not know that node {} leads",
            other.header.node.name, me.name
        )),
    }
}

/// Checks that the number of voters is the expected one.
fn voters(members: &[Member], expected: Option<u32>) -> Result<String, String> {
    let voting = members.iter().filter(|member| member.voter).count();
    match expected {
        Some(expected) if u32::try_from(voting) != Ok(expected) => {
            Err(format!("{voting} of {} members vote; expected {expected}", members.len()))
        }
        _ => Ok(format!("{voting} of {} members vote", members.len())),
    }
}

/// Writes a key, reads it from every member, and deletes it. The members come with their names for
/// messages. `client` must call the shard that has the keyspace `default`.
async fn data(
    client: &Client,
    options: &Options,
    members: &[(String, &str)],
) -> Result<String, String> {
    let key = format!("larder-check/{}", Uuid::new_v4());
    let value = Uuid::new_v4().to_string();
    let written = client.set(key.clone(), value.clone()).await;
    let read = match &written {
        Ok(_) => {
            let read = members.iter().map(|(name, one)| read(options, name, one, &key, &value));
            let read = join_all(read).await;
            match read.into_iter().collect::<Result<Vec<_>, _>>() {
                Ok(_) => saved(client).await,
                Err(why) => Err(why),
            }
        }
        Err(error) => Err(format!("the key {key} was not written: {error}")),
    };
    // Delete also after an unknown outcome: the key may exist by now.
    let deleted = match client.delete(key.clone()).await {
        Err(error) if written.as_ref().map_or_else(ClientError::is_outcome_unknown, |_| true) => {
            Err(format!("the key {key} was not deleted: {error}"))
        }
        _ => Ok(()),
    };
    read.and(deleted).map(|()| {
        let members = count(members.len() as u64, "member");
        format!("a key was written, read from {members}, and deleted")
    })
}

/// Waits until every member of the client's shard, except read replicas, has the last write on its
/// disk. Without writes, nothing else shows a hung disk.
async fn saved(client: &Client) -> Result<(), String> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut last = None;
    loop {
        let mut members = client.members().await.map_err(|error| error.to_string())?.members;
        members.retain(|member| !member.read_replica);
        // The goal is the highest matched index of the first reply. It covers the write, which a
        // majority has saved. Only the leader knows the matched indexes.
        last = last.or_else(|| members.iter().filter_map(|member| member.matched_index).max());
        let behind = members.iter().find(|member| {
            member.matched_index.is_some_and(|saved| last.is_some_and(|last| saved < last))
        });
        match behind {
            None => return Ok(()),
            Some(member) if Instant::now() >= deadline => {
                return Err(format!(
                    "node {} has not saved the written key; its disk is slow or hangs",
                    member.node.name
                ));
            }
            Some(_) => sleep(PAUSE / 5).await,
        }
    }
}

/// Checks that the member at this address returns `value` for the key. No other node is contacted.
async fn read(
    options: &Options,
    name: &str,
    address: &str,
    key: &str,
    value: &str,
) -> Result<(), String> {
    let ask = async {
        let endpoint: Endpoint = address.parse()?;
        let options = Options { discover: false, ..options.clone() };
        Client::new(vec![endpoint], options)?.get(key.to_owned()).await
    };
    match ask.await {
        Ok(got) if got.found.as_ref().is_some_and(|found| found.value == value.as_bytes()) => {
            Ok(())
        }
        Ok(_) => Err(format!("node {name} does not return the written key {key}")),
        Err(error) => Err(format!("cannot read from node {name}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{KeyspaceMove, PlacedKeyspace};

    #[test]
    fn a_drain_that_waits_for_its_turn_is_not_stalled() {
        let stall_of = |stalled| {
            let moving =
                Some(KeyspaceMove { waiting: "why".into(), stalled, ..Default::default() });
            let keyspaces = vec![PlacedKeyspace { name: "a".into(), moving, ..Default::default() }];
            stall(&Shard { number: 1, keyspaces, ..Shard::default() })
        };
        assert_eq!(stall_of(false), None);
        assert_eq!(stall_of(true).unwrap(), "the drain of shard 1 is stalled: keyspace a: why");
    }

    #[test]
    fn shards_are_counted_and_judged_one_by_one() {
        let mut shards = [0, 1].map(|number| Shard { number, answers: true, ..Shard::default() });
        assert_eq!(check_shards(&shards, Some(2)).unwrap(), "2 shards without a problem");
        assert_eq!(check_shards(&shards, Some(3)).unwrap_err(), "found 2 shards; expected 3");
        shards[1].answers = false;
        assert_eq!(check_shards(&shards, None).unwrap_err(), "shard 1 is unreachable");
        let answers =
            |shard: &Shard| if shard.answers { Ok("yes".into()) } else { Err("no".into()) };
        assert_eq!(for_each_shard(&shards, answers).unwrap_err(), "shard 1: no");
        assert_eq!(for_each_shard(&shards[..1], answers).unwrap(), "yes");
    }
}
