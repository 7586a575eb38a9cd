//! Nothing turns `noeviction` into eviction, or removes the last good backup, unless an operator
//! asks for it. A setting that is most likely a mistake gets a warning.

use std::{fs, path::Path};

use larder::proto::v1 as pb;

use super::{backup::contents, output::*, resp::Redis, support::*};
use crate::harness::{Installation, PATIENCE, converges, eventually, larder, said, within};

/// Runs a command that must succeed, and returns its standard error.
async fn notes(all: &Installation, shard: u32, command: &str) -> String {
    text(&cli(all.node(shard), &Vec::from_iter(command.split(' '))).await.stderr)
}

async fn assert_policy(all: &Installation, name: &str, policy: pb::Policy) {
    for shard in 0..all.shards.len() as u32 {
        converges(&format!("the policy {policy:?} of {name}"), PATIENCE, async || {
            let listed = all.at(shard).call(pb::ListKeyspacesRequest {}).await?.keyspaces;
            let found = listed.iter().find(|one| one.name == name);
            ensure(found.is_some_and(|one| one.policy() == policy), format!("{listed:?}"))
        })
        .await;
    }
}

/// Returns once all running shards have committed all that shard 0 knows.
async fn announce(all: &Installation, marker: &str) {
    all.create(marker, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_shard_0_keeps_its_policies_and_names_its_databases() {
    let mut all = Installation::start(&[1, 1, 1]).await;
    notes(&all, 0, "keyspace create jobs").await;
    for database in ["3", "7", "12"] {
        all.at(0).call(set(database, "key", "value")).await.unwrap();
    }
    notes(&all, 0, "keyspace drop 7").await;
    announce(&all, "first").await;
    // Shard 1 misses the policies, and is the first that the new cluster hears.
    all.shards[1].kill_all();
    for name in ["default", "jobs"] {
        notes(&all, 0, &format!("keyspace set {name} --policy noeviction")).await;
    }
    announce(&all, "second").await;
    all.shards.iter_mut().for_each(|shard| shard.kill_all());
    all.shards[0].nodes[0].wipe();
    all.shards[..2].iter_mut().for_each(|shard| shard.start_all());
    eventually("the events of the lost databases", PATIENCE, async || {
        let log = all.node(0).output();
        ensure(log.contains("a keyspace begins empty") && log.contains("\"jobs\""), log)
    })
    .await;
    all.start_all().await;

    for name in ["default", "jobs"] {
        assert_policy(&all, name, pb::Policy::NoEviction).await;
    }
    let policy = "CONFIG GET maxmemory-policy => [maxmemory-policy noeviction]";
    Redis::at(&all, 0, 3).await.script(policy).await;
    let lost = ["12", "3", "default", "first", "jobs", "second"];
    super::losses::assert_losses_are_told(&all, 0, &lost).await;
    // The new cluster may change them as any other.
    notes(&all, 0, "keyspace set default --policy allkeys").await;
    assert_policy(&all, "default", pb::Policy::AllKeys).await;
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_keeps_its_policy_unless_its_creation_names_another() {
    let all = Installation::start(&[1, 1]).await;
    notes(&all, 0, "keyspace set default --policy noeviction").await;
    let mut numbers = 1..;
    for (asked, target, is_used) in [(0, 0, true), (1, 0, true), (1, 0, false), (0, 1, false)] {
        for by_api in [false, true] {
            let name = numbers.next().unwrap().to_string();
            if is_used {
                all.at(0).call(set(&name, "key", "value")).await.unwrap();
            }
            if by_api {
                let (name, shard) = (name.clone(), target);
                let create = pb::CreateKeyspaceRequest { name, shard, ..Default::default() };
                all.at(asked).send(within(PATIENCE, create)).await.unwrap();
            } else {
                let create = format!("keyspace create {name} --max-memory 1MiB --shard {target}");
                notes(&all, asked, &create).await;
            }
            assert_policy(&all, &name, pb::Policy::NoEviction).await;
        }
    }
    for (name, flags) in [("15", " --policy volatile"), ("16", ""), ("cache", "")] {
        notes(&all, 1, &format!("keyspace create {name}{flags}")).await;
        assert_policy(&all, name, pb::Policy::Volatile).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn likely_mistakes_get_a_warning() {
    let all = Installation::start(&[1]).await;
    let missing = cli_refuses(all.node(0), &["get", "key", "--keyspace", "0"], "\"default\"").await;
    assert!(!missing.contains("create"), "{missing}");
    let instead = "larder keyspace set default --policy noeviction";
    for (command, warning) in [
        ("keyspace create 0 --max-memory 1MiB --policy noeviction", instead),
        ("keyspace set 0 --policy noeviction", instead),
        ("check --timeout 60s", instead),
        ("keyspace drop 0", ""),
        ("keyspace create 1 --max-memory 64 --policy noeviction", "64MiB"),
        ("keyspace set 1 --max-memory 4096", "4096MiB"),
        ("check --timeout 60s", "4096MiB"),
        ("keyspace set 1 --max-memory 64KiB", ""),
        ("check --timeout 60s", ""),
        ("keyspace drop 1", "may evict keys"),
        ("limits set --max-memory 512", "512MiB"),
        ("limits set --max-memory 0", ""),
    ] {
        // Of all that is not a result, JSON has only the warnings.
        let warned = notes(&all, 0, &format!("{command} --output json")).await;
        let is_right = warned.contains(warning) && warned.is_empty() == warning.is_empty();
        assert!(is_right, "{command}: {warned}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_warns_of_roles_whose_databases_share_their_memory() {
    let home = tempfile::tempdir().unwrap();
    let (keys, access) = (home.path().join("keys"), home.path().join("access.toml"));
    let made = larder().arg("init-keys").arg(&keys).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    let roles = [("a", "1"), ("b", "2/cart:"), ("c", "default"), ("declared", "3"), ("ops", "*")];
    let roles = roles.map(|(role, place)| {
        format!("[roles.{role}]\ncertificates = ['{role}']\nwrite = ['{place}']\nread = ['4']\n")
    });
    fs::write(&access, roles.concat()).unwrap();
    let (keys, access) = (keys.to_str().unwrap(), access.to_str().unwrap());
    let args = ["--keys-dir", keys, "--access-file", access, "--keyspaces", "3:1Mi:allkeys"];
    let args = [&args[..], &["--plaintext", "clients"]].concat();
    let all = Installation::prepare(&[1], &args).started().await;
    let warns_of = async |roles: &str| {
        eventually(&format!("a warning of {roles}"), PATIENCE, async || {
            let log = all.node(0).output();
            ensure(log.contains(&format!("the roles {roles} write to different databases")), log)
        })
        .await;
    };
    warns_of("a (1), b (2), c (default)").await;
    notes(&all, 0, &format!("--keys-dir {keys} keyspace create 1")).await;
    warns_of("b (2), c (default)").await;
}

/// Makes a backup with `--keep 1`, and gives it the name of a day. Returns the days that are left.
async fn back_up(all: &Installation, directory: &Path, day: u32) -> Vec<u32> {
    let name = |day| directory.join(format!("larder-2020-01-{day:02}T00-00-00Z.backup"));
    let made = cli_json(all.node(0), &["backup", directory.to_str().unwrap(), "--keep", "1"]).await;
    fs::rename(made["file"].as_str().unwrap(), name(day)).unwrap();
    (1..=day).filter(|day| name(*day).exists()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_keeps_the_last_backup_before_each_loss() {
    let (mut all, home) = (two_shards().await, tempfile::tempdir().unwrap());
    let directory = home.path();
    for name in ["1", "2"] {
        all.at(0).call(set(name, "key", "value")).await.unwrap();
    }
    // A wrong clock must not make the new backup the oldest.
    fs::write(directory.join("larder-2999-01-01T00-00-00Z.backup"), "").unwrap();
    assert_eq!(back_up(&all, directory, 1).await, [1]);
    assert_eq!(back_up(&all, directory, 2).await, [2]);
    for (lost, day, left) in [(&[1][..], 3, &[2, 4][..]), (&[0, 1], 5, &[2, 4, 6])] {
        lost.iter().for_each(|shard| all.shards[*shard].kill_all());
        lost.iter().for_each(|shard| all.shards[*shard].nodes[0].wipe());
        all.start_all().await;
        back_up(&all, directory, day).await;
        assert_eq!(back_up(&all, directory, day + 1).await, left, "without the shards {lost:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_checkpoint_outlasts_the_loss_of_a_shard() {
    let (mut all, home) = (two_shards().await, tempfile::tempdir().unwrap());
    let file = home.path().join("lines");
    // The invalid line leaves a checkpoint.
    fs::write(&file, "{\"key\": \"a\", \"value\": \"1\"}\ninvalid\n").unwrap();
    let load = ["load", file.to_str().unwrap(), "--keyspace", "1"];
    cli_refuses(all.node(0), &load, "line 2").await;
    cli_refuses(all.node(0), &load, "continuing after").await;
    all.shards[1].kill_all();
    all.shards[1].nodes[0].wipe();
    all.start_all().await;
    assert!(contents(&all.at(0), "1").await.is_empty());
    cli_refuses(all.node(0), &load, "starting at the beginning").await;
    assert_eq!(contents(&all.at(0), "1").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_can_be_undone_with_the_revisions_of_its_event() {
    let all = two_shards().await;
    all.create("wide", 0).await;
    all.spread("wide").await;
    let (node, file) = (all.node(0), all.shards[0].home().join("undo"));
    let file = file.to_str().unwrap();
    // On the other shard, adopted, a database, and spread.
    for (name, owners) in [("1", 1), ("2", 1), ("3", 1), ("wide", 2)] {
        fill(&all.at(0), name, 20).await;
        let (keys, policy) =
            (contents(&all.at(0), name).await, keyspace(&all.at(0), name).await.policy);
        cli(node, &["keyspace", "drop", name]).await;
        let event = eventually("the event of the drop", PATIENCE, async || {
            let events = text(&cli(node, &["events"]).await.stdout);
            let event =
                events.lines().find(|line| line.contains(&format!("delete keyspace {name}")));
            event.map(str::to_owned).ok_or(events.clone())
        })
        .await;
        let revisions: Vec<_> = event.split(", at revision ").skip(1).collect();
        assert_eq!(revisions.len(), owners, "{event}");
        for (revision, shard) in revisions.iter().map(|it| it.split_once(" of shard ").unwrap()) {
            cli(node, &["backup", file, "--shard", shard, "--before-revision", revision]).await;
            cli(node, &["restore", file, "--keyspace", name]).await;
        }
        assert_same(&contents(&all.at(0), name).await, &keys);
        assert_eq!(keyspace(&all.at(0), name).await.policy, policy, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_move_names_the_key_that_its_target_refuses() {
    let mut all = Installation::prepare(&[1, 1], &["--memory-limit", "512Mi"]);
    all.shards[1].nodes[0].set_arg("--memory-limit", "192Mi".into());
    all.start_all().await;
    let large = "x".repeat(4 << 20);
    for (database, write) in [(1, &["SET", "heavy"][..]), (2, &["HSET", "heavy", "field"])] {
        let name = database.to_string();
        notes(&all, 0, &format!("keyspace create {name} --max-memory 16MiB")).await;
        let mut client = Redis::at(&all, 0, database).await;
        client.is("SET light value", "OK").await;
        client.try_words(&[write, &[&large]].concat()).await.unwrap();
        all.begin_move(&name, 1).await.unwrap();
        // The target's nodes know the reason from the source's report.
        eventually("the name of the key", PATIENCE, async || {
            let shards = all.list(1).await?;
            let moving =
                Installation::places(&shards, &name).pop().and_then(|it| it.1.moving.clone());
            let why = moving.unwrap_or_default().waiting;
            ensure(why.ends_with("the key is \"heavy\"") && why.contains("limit is 3145728"), why)
        })
        .await;
        let (_, page) = all.node(0).http("/status.json").await.unwrap();
        assert!(!page.contains("heavy"), "the status page shows no keys: {page}");
        client.is("DEL heavy", "1").await;
        all.settled(&name, 1).await;
    }
}
