//! Reading the function libraries of many roles does not copy them all.

use ring::digest::{SHA256, digest};

use super::one_node;
use crate::harness::{Cluster, PATIENCE, Redis, eventually, larder};

const ROLES: u64 = 20;

fn token(role: u64) -> String {
    format!("the-token-of-role-{role}")
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_of_many_roles_take_little_memory() {
    let mut cluster = Cluster::prepare(&one_node("256Mi"));
    let definition = |role| {
        let hash = digest(&SHA256, token(role).as_bytes());
        let hash: Vec<_> = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let hash = hash.concat();
        format!("[roles.r{role}]\nwrite = ['default/{role}:']\ntokens = ['sha256:{hash}']\n")
    };
    let file = cluster.home().join("access.toml");
    std::fs::write(&file, (0..ROLES).map(definition).collect::<Vec<_>>().concat()).unwrap();
    cluster.nodes[0].args.extend(["--access-file".into(), file.display().to_string()]);
    let keys = cluster.home().join("keys").display().to_string();
    assert!(larder().args(["init-keys", &keys]).output().unwrap().status.success());
    cluster.nodes[0].args.extend(["--keys-dir".into(), keys, "--plaintext=clients".into()]);
    cluster.start_all();
    cluster.wait_ready().await;
    let node = &cluster.nodes[0];
    let ask_as_each_role = async |command: &[&str]| {
        for role in 0..ROLES {
            eventually(command[0], PATIENCE, async || {
                let mut redis = Redis::open(&node.socket(3)).await?;
                redis.ask(&["AUTH", &token(role)]).await?;
                redis.ask_all(&[command]).await?.remove(0)
            })
            .await;
        }
    };
    let code = "#!lua name=a\nredis.register_function('f', function() end)";
    ask_as_each_role(&["FUNCTION", "LOAD", "REPLACE", &[code, &"-".repeat(1_000_000)].concat()])
        .await;
    let before = node.resident_bytes();
    ask_as_each_role(&["FCALL", "f", "0"]).await;
    eventually("less than one copy of each library", PATIENCE, async || {
        let growth = node.resident_bytes().saturating_sub(before);
        (growth < ROLES << 20).then_some(()).ok_or_else(|| format!("{growth} bytes more"))
    })
    .await;
}
