//! `shards`: shows which shard has which keyspaces, how full each is, and what is moving.

use serde_json::{Value, json};

use super::{keyspace::cap, keyspace_spread::describe, member::member_json};
use crate::{
    client::{Client, MissingKeyspace, PlacedKeyspace, Shard, Shards, SpreadProgress},
    cmd::{
        Failure, Printer,
        output::table,
        progress::{size, size_cell},
    },
};

/// Runs `shards`.
pub(crate) async fn run(client: &Client, printer: Printer) -> Result<(), Failure> {
    let Shards { shards, spread, .. } = client.shards().await?;
    if printer.is_json() {
        let mut all = json!({ "shards": Value::from_iter(shards.iter().map(shard_json)) });
        if !spread.is_empty() {
            all["spread"] = spread.iter().map(spread_json).collect();
        }
        return printer.json(&all);
    }
    printer.bytes(tables(&shards).as_bytes())?;
    shards.iter().filter_map(problem).for_each(|problem| printer.note(&problem));
    for shard in shards.iter().filter(|shard| shard.answers) {
        for name in &shard.silent_members {
            printer.note(&format!("node {name} of shard {} is unreachable", shard.number));
        }
        if !shard.waiting.is_empty() {
            let what = if shard.draining { "its drain" } else { "the number of active shards" };
            printer.note(&format!("shard {}: {what} waits: {}", shard.number, shard.waiting));
        }
    }
    shards.iter().flat_map(missing_keyspaces).for_each(|missing| printer.note(&missing));
    spread.iter().for_each(|progress| printer.note(&describe(progress)));
    Ok(())
}

/// Says what is wrong with a shard, if anything.
pub(crate) fn problem(shard: &Shard) -> Option<String> {
    match (shard.problem.as_str(), shard.answers) {
        ("", true) => None,
        ("", false) => Some(format!("shard {} is unreachable", shard.number)),
        (problem, _) => Some(format!("shard {}: {problem}", shard.number)),
    }
}

/// Describes the declared keyspaces that do not exist.
pub(super) fn missing_keyspaces(shard: &Shard) -> impl Iterator<Item = String> {
    shard.missing_keyspaces.iter().map(|MissingKeyspace { name, reason, not_spread }| {
        let reason = if reason.is_empty() { "see the leader's log" } else { reason };
        match not_spread {
            true => format!("the keyspace {name} of `spread_keyspaces` is not spread: {reason}"),
            false => {
                format!("the keyspace {name} of the setting `keyspaces` does not exist: {reason}")
            }
        }
    })
}

/// A table of the shards, and one of their keyspaces.
fn tables(shards: &[Shard]) -> String {
    let mut fill = table(
        &["SHARD", "STATE", "NODES", "LEADER", "KEYSPACES", "BYTES", "MAXMEMORY", "AVAILABLE"],
        &["NODES", "KEYSPACES", "BYTES", "MAXMEMORY", "AVAILABLE"],
    );
    let mut columns = vec!["KEYSPACE", "SHARD", "KEYS", "BYTES", "MAXMEMORY", "MOVING"];
    let mut all = shards.iter().flat_map(|shard| &shard.keyspaces);
    let has_partitions = all.any(|keyspace| !keyspace.partitions.is_empty());
    if has_partitions {
        columns.insert(2, "PARTITIONS");
    }
    let mut keyspaces = table(&columns, &["SHARD", "PARTITIONS", "KEYS", "BYTES", "MAXMEMORY"]);
    for shard in shards {
        let state = match (shard.answers, shard.problem.is_empty()) {
            (false, _) => "unreachable",
            (true, false) => "problem",
            (true, true) if !shard.silent_members.is_empty() => "degraded",
            (true, true) if !shard.draining => "ok",
            (true, true) if shard.keyspaces.is_empty() && shard.bytes == 0 => "drained",
            (true, true) => "draining",
        };
        let leader = shard.members.iter().find(|member| member.leader && shard.answers);
        fill.add_row([
            shard.number.to_string(),
            state.to_owned(),
            match (shard.members.len(), shard.silent_members.len()) {
                (all, silent @ 1..) if shard.answers => {
                    format!("{}/{all}", all.saturating_sub(silent))
                }
                (all, _) => all.to_string(),
            },
            leader.map_or("-", |leader| &leader.node.name).to_owned(),
            shard.keyspaces.len().to_string(),
            size_cell(shard.bytes),
            cap(shard.cap_bytes),
            shard.available_bytes.map_or_else(|| "-".to_owned(), size_cell),
        ]);
        for keyspace in &shard.keyspaces {
            let mut row = vec![
                keyspace.name.clone(),
                shard.number.to_string(),
                keyspace.keys.to_string(),
                size_cell(keyspace.bytes),
                cap(keyspace.cap_bytes),
                moving(keyspace),
            ];
            match keyspace.partitions.len() {
                _ if !has_partitions => {}
                0 => row.insert(2, "-".into()),
                partitions => row.insert(2, partitions.to_string()),
            }
            keyspaces.add_row(row);
        }
    }
    format!("{fill}\n\n{keyspaces}")
}

/// Where a keyspace moves, how far it is, and why it waits.
fn moving(keyspace: &PlacedKeyspace) -> String {
    let Some(moving) = &keyspace.moving else { return "-".into() };
    let (copied, all) = (size(moving.copied_bytes.min(keyspace.bytes)), size(keyspace.bytes));
    let mut text = match keyspace.partitions.is_empty() {
        true => format!("to shard {}, {copied} of {all}", moving.target),
        false => format!("{} left, the next to shard {}", keyspace.moves_left, moving.target),
    };
    if moving.frozen {
        text.push_str(", frozen");
    }
    if !moving.waiting.is_empty() {
        text.push_str(&format!("; waits: {}", moving.waiting));
    }
    text
}

/// How far a keyspace is spread, for programs.
pub(super) fn spread_json(progress: &SpreadProgress) -> Value {
    json!({
        "name": progress.name,
        "done": progress.done,
        "undivided_keys": progress.undivided_keys,
        "moves_left": progress.moves_left,
        "waiting": progress.waiting,
        "active_shards": progress.active_shards,
        "gathers_at": progress.gathers_at,
        "split_multi": progress.split_multi,
    })
}

fn shard_json(shard: &Shard) -> Value {
    let keyspace = |keyspace: &PlacedKeyspace| {
        let mut value = json!({
            "name": keyspace.name,
            "keys": keyspace.keys,
            "bytes": keyspace.bytes,
            "cap_bytes": keyspace.cap_bytes,
            "moving": keyspace.moving.as_ref().map(|moving| json!({
                "target": moving.target,
                "copied_bytes": moving.copied_bytes,
                "frozen": moving.frozen,
                "waiting": moving.waiting,
                "stalled": moving.stalled,
            })),
        });
        if !keyspace.partitions.is_empty() {
            value["partitions"] = keyspace.partitions.clone().into();
            value["moves_left"] = keyspace.moves_left.into();
        }
        value
    };
    json!({
        "number": shard.number,
        "cluster_id": shard.cluster_id,
        "answers": shard.answers,
        "problem": shard.problem,
        "bytes": shard.bytes,
        "cap_bytes": shard.cap_bytes,
        "available_bytes": shard.available_bytes,
        "members": Value::from_iter(shard.members.iter().map(member_json)),
        "silent_members": shard.silent_members,
        "draining": shard.draining,
        "waiting": shard.waiting,
        "keyspaces": Value::from_iter(shard.keyspaces.iter().map(keyspace)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::KeyspaceMove;

    #[test]
    fn a_move_shows_its_progress_and_why_it_waits() {
        let waiting = "shard 1 has no leader".into();
        let moving =
            Some(KeyspaceMove { target: 1, copied_bytes: 10, waiting, ..Default::default() });
        let keyspace = PlacedKeyspace { name: "a".into(), bytes: 40, moving, ..Default::default() };
        let shards = [
            Shard { answers: true, keyspaces: vec![keyspace], ..Shard::default() },
            Shard { number: 1, ..Shard::default() },
        ];
        let text = tables(&shards);
        assert!(text.ends_with("to shard 1, 10 B of 40 B; waits: shard 1 has no leader"), "{text}");
        assert_eq!(shards.each_ref().map(problem), [None, Some("shard 1 is unreachable".into())]);
        assert_eq!(shard_json(&shards[0])["keyspaces"][0]["moving"]["copied_bytes"], 10);
    }
}
