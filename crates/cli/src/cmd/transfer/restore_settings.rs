//! Applies the settings of a backup before `restore` writes its keys: the total max memory, and the
//! keyspaces with their max memory (`cap`), eviction policy and shards.
//!
//! In this file, `saved` is a keyspace of the backup, and `own` or `present` one of the cluster.
//!
//! That cluster may have any number of shards, also fewer than the backup's.
//!
//! A keyspace that was spread is spread again, because otherwise the keys of several shards would
//! have to fit on one.

use std::{cmp::Reverse, sync::Arc};

use clap::ValueEnum;
use tonic::Code;

use super::restore_once::RESTORED_KEYSPACE;
use crate::{
    backup::{Head, KeyspaceHead},
    client::{
        Applied, Client, ClientError, Keyspace, KeyspaceChange, KeyspaceOptions, Policy, Shard,
        SpreadOptions,
    },
    cmd::{
        Failure, PolicyName, Printer,
        admin::keyspace_spread,
        databases::{find_keyspace, is_unused_database, shares_default_memory},
    },
    service::{FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE},
    state::DEFAULT_KEYSPACE_NAME,
};

/// Applies the backup's settings, and then warns of each setting that still differs.
///
/// - An empty cluster without a total max memory takes the backup's, if `whole` is set.
/// - Missing keyspaces are created with their settings.
/// - An empty "default" takes the backup's policy, unless that evicts more keys than its own.
///   In an empty cluster, the default policy always gives way.
/// - With several shards, a keyspace that was spread is spread again if it is new or empty, such as
///   one that the setting `keyspaces` declares.
///
/// `targets` has the destination of each keyspace of `head`, or `None` to skip it. `whole` says
/// that all keyspaces are restored.
///
/// # Errors
/// If the cluster refuses a setting. Each error says what to do before the next attempt.
pub(crate) async fn apply(
    client: &Client,
    printer: Printer,
    head: &Head,
    targets: &[Option<Arc<str>>],
    whole: bool,
) -> Result<(), Failure> {
    let existing = client.keyspaces().await?.keyspaces;
    // Scripts are no data: applications load them as soon as they connect.
    let has_data = |keyspace: &&Keyspace| {
        keyspace.keys > 0 && ![SCRIPTS_KEYSPACE, FUNCTIONS_KEYSPACE].contains(&&*keyspace.name)
    };
    let is_empty = !existing.iter().any(|keyspace| has_data(&keyspace));
    let is_default_empty = !existing.iter().filter(has_data).any(shares_default_memory);
    let several = client.has_several_shards().await?;
    if whole && is_empty && head.cap_bytes > 0 && client.limits().await?.cap_bytes == 0 {
        let shards = if several { client.shards().await?.shards.len() } else { 1 };
        let cap_bytes = total_cap_per_shard(head, shards);
        client.set_limits(cap_bytes, false).await.map_err(|cause| {
            let again = "set the max memory (larder limits set), and run the same command again";
            stopped("cannot set the max memory of the cluster", cause, again)
        })?;
        let what = if several { "each shard" } else { "the cluster" };
        printer.note(&format!("set the max memory of {what} to {cap_bytes} bytes"));
    }
    for (saved, target) in head.keyspaces.iter().zip(targets) {
        let Some(name) = target else { continue };
        let present = existing.iter().find(|keyspace| keyspace.name == **name);
        // A numbered database needs no creation, because its first key creates it.
        let is_database = saved.database || saved.name == DEFAULT_KEYSPACE_NAME;
        if present.is_none() && is_database && is_unused_database(client, name, b"").await? {
            continue;
        }
        let is_default = **name == *DEFAULT_KEYSPACE_NAME && saved.name == DEFAULT_KEYSPACE_NAME;
        let spreads = several && saved.spread_over > 1 && !present.is_some_and(|one| one.spread);
        if present.is_none() {
            let all = if several { client.shards().await?.shards } else { Vec::new() };
            let shards = if several { candidates(&all, saved) } else { vec![0] };
            let active = if spreads { all.iter().filter(|one| !one.draining).count() } else { 1 };
            let cap_bytes = keyspace_cap(saved, active);
            let options = KeyspaceOptions { cap_bytes, policy: policy(saved)? };
            let shard = create(client, name, options, &shards).await?.filter(|_| several);
            let place = shard.map(|shard| format!(" on shard {shard}")).unwrap_or_default();
            printer.note(&format!("created the keyspace {name}{place}"));
        } else if let Some(database) = present.filter(|own| lacks_own_keyspace(own, saved)) {
            // The database is on shard 0, which may lack the memory for a keyspace that was on
            // other shards.
            if !several || saved.shard == 0 && saved.spread_over <= 1 {
                adopt(client, printer, database, saved).await?;
            }
        } else if is_default
            && is_default_empty
            && let Some(own) = present.and_then(|one| one.policy)
            && own != policy(saved)?
            && (is_empty && own == Policy::default() || may_replace(own, policy(saved)?))
        {
            let change = KeyspaceChange { policy: Some(policy(saved)?), ..Default::default() };
            match client.set_keyspace(name, change).await {
                Ok(_) => {
                    printer.note(&format!(
                        "set the policy of the keyspace {name} to {}",
                        saved.policy
                    ));
                }
                // The cluster refuses the change, such as for a keyspace that its settings declare.
                Err(declared) if declared.code() == Code::InvalidArgument => printer.warn(
                    &format!("the backup's policy {} is not restored: {declared}", saved.policy),
                ),
                Err(cause) => {
                    let what = "cannot set the policy of the keyspace default";
                    return Err(stopped(what, cause, "run the same command again"));
                }
            }
        }
        let is_new = present.is_none() || (is_default && whole && is_empty);
        let is_unused = is_new || (**name == saved.name && present.is_some_and(|it| it.keys == 0));
        let splits_multi = several && saved.spread_over > 1 && saved.split_multi;
        if is_unused && (spreads || splits_multi) {
            // `force` only for a new keyspace: the backup's clients have kept the slot rule, but
            // the clients of an existing keyspace may not.
            let split_multi = splits_multi.then_some(true);
            spread(client, printer, name, SpreadOptions { force: is_new, split_multi }).await?;
        } else if spreads {
            printer.note(&format!(
                "the keyspace {name} was spread over {} shards, and is on one here; if it does not \
                 fit, run larder keyspace spread {name}{}",
                saved.spread_over,
                if splits_multi { " --split-multi" } else { "" }
            ));
        }
    }
    let present = client.keyspaces().await?.keyspaces;
    let mut lines = differences(head, targets, &present, whole);
    let cap_bytes = if whole { client.limits().await?.cap_bytes } else { head.cap_bytes };
    if cap_bytes != head.cap_bytes {
        lines.push(format!(
            "the total max memory is {}, and {} in the backup; larder limits set changes it",
            bytes_or_none(cap_bytes),
            bytes_or_none(head.cap_bytes)
        ));
    }
    lines.iter().for_each(|line| printer.warn(line));
    Ok(())
}

/// Whether a numbered database had settings of its own in the backup, and now shares those of
/// "default". That happens if a client writes to it after its keyspace was dropped or lost.
fn lacks_own_keyspace(own: &Keyspace, saved: &KeyspaceHead) -> bool {
    let was_created = !saved.database && saved.name != DEFAULT_KEYSPACE_NAME;
    was_created && own.name != DEFAULT_KEYSPACE_NAME && shares_default_memory(own)
}

/// Turns a numbered database that is in use into a keyspace with the backup's settings, unless that
/// would evict its keys. After a refusal, [`differences`] says what to do.
async fn adopt(
    client: &Client,
    printer: Printer,
    database: &Keyspace,
    saved: &KeyspaceHead,
) -> Result<(), Failure> {
    let (name, cap_bytes, wanted) = (&database.name, keyspace_cap(saved, 1), policy(saved)?);
    if cap_bytes > 0 && database.bytes > cap_bytes {
        return Ok(());
    }
    let policy = database.policy.filter(|own| !may_replace(*own, wanted)).unwrap_or(wanted);
    match client.create_keyspace(name, KeyspaceOptions { cap_bytes, policy }).await {
        Ok(_) => printer.note(&format!("created the keyspace {name}")),
        Err(error) if error.applied() == Applied::No && !error.is_unavailable() => {}
        Err(error) => return Err(not_created(name, policy, error)),
    }
    Ok(())
}

/// Whether the backup's policy should replace the cluster's: it evicts no more keys. A restore
/// never removes a protection that an operator has chosen.
fn may_replace(own: Policy, saved: Policy) -> bool {
    let evicted = |policy| match policy {
        Policy::NoEviction => 0,
        Policy::Volatile | Policy::VolatileTtl => 1,
        Policy::AllKeys => 2,
    };
    evicted(saved) <= evicted(own)
}

/// One line for each setting of a keyspace that is not as in the backup.
fn differences(
    head: &Head,
    targets: &[Option<Arc<str>>],
    present: &[Keyspace],
    whole: bool,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (saved, target) in head.keyspaces.iter().zip(targets) {
        let own = target.as_ref().and_then(|name| find_keyspace(present, name));
        let Some(own) = own else { continue };
        let name = &own.name;
        if lacks_own_keyspace(&own, saved) && saved.cap_bytes > 0 {
            let (bytes, policy) = (saved.cap_bytes, &saved.policy);
            lines.push(format!(
                "the database {name} has the policy and the memory of default, and was a keyspace \
                 in the backup; to take that, run larder keyspace create {name} \
                 --max-memory {bytes} --policy {policy}"
            ));
            continue;
        }
        if let Some(policy) = own.policy.filter(|policy| policy.as_str() != saved.policy) {
            let is_shared = shares_default_memory(&own) && !lacks_own_keyspace(&own, saved);
            let owner = if is_shared { DEFAULT_KEYSPACE_NAME } else { name };
            let line = format!(
                "the keyspace {owner} has the policy {policy}, and {0} in the backup; to take \
                 that, run larder keyspace set {owner} --policy {0}",
                saved.policy
            );
            // Several databases may have the policy of "default".
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
        if own.cap_bytes != saved.cap_bytes {
            lines.push(format!(
                "the max memory of the keyspace {name} is {}, and {} in the backup",
                bytes_or_none(own.cap_bytes),
                bytes_or_none(saved.cap_bytes)
            ));
        }
    }
    let has_all = whole && head.without_shards.is_empty() && head.of_node.is_none();
    let is_saved = |name: &str| {
        name == RESTORED_KEYSPACE || head.keyspaces.iter().any(|saved| saved.name == name)
    };
    for own in present.iter().filter(|own| has_all && own.cap_bytes > 0 && !is_saved(&own.name)) {
        lines.push(format!(
            "the keyspace {} is not in the backup, and reserves {} bytes of the total max memory",
            own.name, own.cap_bytes
        ));
    }
    lines
}

fn bytes_or_none(cap_bytes: u64) -> String {
    if cap_bytes == 0 { "not set".to_owned() } else { format!("{cap_bytes} bytes") }
}

/// Spreads an empty keyspace. If the cluster refuses that, its keys may still fit on one shard.
async fn spread(
    client: &Client,
    printer: Printer,
    name: &str,
    options: SpreadOptions,
) -> Result<(), Failure> {
    match client.spread_keyspace(name, options).await {
        Ok(_) => {
            let reached = keyspace_spread::follow(client, printer, name, None).await?;
            printer.note(&keyspace_spread::describe(&reached));
        }
        Err(error) if error.applied() == Applied::No && !error.is_unavailable() => {
            printer.warn(&format!("the keyspace {name} is not spread again: {error}"));
        }
        Err(cause) => {
            let again = format!("run larder keyspace spread {name}, and the same command again");
            return Err(stopped(&format!("cannot spread the keyspace {name}"), cause, &again));
        }
    }
    Ok(())
}

fn policy(saved: &KeyspaceHead) -> Result<Policy, Failure> {
    PolicyName::from_str(&saved.policy, false).map(Policy::from).map_err(|_| {
        Failure::Input(format!(
            "the keyspace {} has the policy {:?}, which this release does not know; use the \
             release that made the backup, or a later one",
            saved.name, saved.policy
        ))
    })
}

/// The total max memory for each shard, in a cluster of `shards` shards. A shard that stands for
/// several of the backup's shards needs the max memory of all of them.
fn total_cap_per_shard(head: &Head, shards: usize) -> u64 {
    let used = |saved: &KeyspaceHead| (u64::from(saved.shard) + 1).max(saved.spread_over.into());
    let used = head.keyspaces.iter().map(used).max().unwrap_or(1);
    head.cap_bytes.saturating_mul(used.div_ceil(shards.max(1) as u64))
}

/// The max memory of a keyspace that will lie on `shards` shards. The limit applies on each shard,
/// so it grows if there are fewer shards than before.
fn keyspace_cap(saved: &KeyspaceHead, shards: usize) -> u64 {
    let before = u64::from(saved.spread_over.max(1));
    saved.cap_bytes.saturating_mul(before.div_ceil(shards.max(1) as u64))
}

/// The numbers of all shards, in the order in which to try them for this keyspace.
///
/// Shards that are reachable, are not draining and have enough free memory come first. Among them,
/// the keyspace's former shard comes first, and then those with the most free memory. A former
/// shard that is gone maps to a present one by modulo, so the keyspaces stay distributed.
fn candidates(shards: &[Shard], saved: &KeyspaceHead) -> Vec<u32> {
    let own = shards.iter().find(|shard| shard.number == saved.shard);
    let own = own.or_else(|| shards.get((saved.shard as usize).checked_rem(shards.len())?));
    let mut order: Vec<_> = shards.iter().collect();
    order.sort_by_key(|shard| {
        let room = shard.available_bytes.unwrap_or(u64::MAX);
        let is_own = own.is_some_and(|own| own.number == shard.number);
        (!shard.answers || shard.draining, room < keyspace_cap(saved, 1), !is_own, Reverse(room))
    });
    order.into_iter().map(|shard| shard.number).collect()
}

/// Creates a keyspace on the first of these shards that accepts it. Returns that shard, or `None`
/// if the keyspace exists.
async fn create(
    client: &Client,
    name: &str,
    options: KeyspaceOptions,
    shards: &[u32],
) -> Result<Option<u32>, Failure> {
    let mut refusal = None;
    for &shard in shards {
        match client.create_keyspace_on(name, options, shard).await {
            Ok(_) => return Ok(Some(shard)),
            // An earlier attempt whose answer was lost has created it, or another keyspace of the
            // backup has the same destination.
            Err(error) if error.is_keyspace_exists() => return Ok(None),
            Err(error) if error.applied() == Applied::No && !error.is_unavailable() => {
                refusal.get_or_insert(error);
            }
            Err(error) => return Err(not_created(name, options.policy, error)),
        }
    }
    let none = || ClientError::BadAnswer("the node lists no shard".into());
    Err(not_created(name, options.policy, refusal.unwrap_or_else(none)))
}

fn not_created(name: &str, policy: Policy, cause: ClientError) -> Failure {
    let again = format!(
        "create it with settings that fit this cluster (larder keyspace create {name} \
         --max-memory SIZE --policy {policy}), and run the same command again"
    );
    stopped(&format!("cannot create the keyspace {name}"), cause, &again)
}

fn stopped(what: &str, cause: ClientError, again: &str) -> Failure {
    let message = format!("{what}: {cause}; no key was restored: {again}");
    Failure::Stopped { cause, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_prefers_its_own_shard_and_then_one_with_room() {
        let shards = [(0, 50), (1, 10), (2, 90)].map(|(number, room)| Shard {
            number,
            answers: true,
            available_bytes: Some(room),
            ..Shard::default()
        });
        for (shard, cap_bytes, order) in [(1, 10, [1, 2, 0]), (1, 11, [2, 0, 1]), (3, 5, [0, 2, 1])]
        {
            let saved = KeyspaceHead { shard, cap_bytes, ..KeyspaceHead::default() };
            assert_eq!(candidates(&shards, &saved), order, "shard {shard}, cap {cap_bytes}");
        }
    }

    #[test]
    fn fewer_shards_get_a_larger_cap() {
        let keyspaces = [0, 2].map(|shard| KeyspaceHead { shard, ..KeyspaceHead::default() });
        let head = Head { cap_bytes: 100, keyspaces: keyspaces.into(), ..Head::default() };
        assert_eq!(
            [1, 2, 3, 4].map(|shards| total_cap_per_shard(&head, shards)),
            [300, 200, 100, 100]
        );
        let spread = KeyspaceHead { spread_over: 3, cap_bytes: 10, ..KeyspaceHead::default() };
        assert_eq!([1, 2, 3, 4].map(|shards| keyspace_cap(&spread, shards)), [30, 20, 10, 10]);
        let head = Head { keyspaces: vec![spread], ..head };
        assert_eq!(
            [1, 2, 3, 4].map(|shards| total_cap_per_shard(&head, shards)),
            [300, 200, 100, 100]
        );
    }
}
