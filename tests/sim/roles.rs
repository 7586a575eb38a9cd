//! Credentials for all nodes, and the judge of a role with few permissions.
//!
//! The nodes use mTLS, and operators the admin token. Unauthenticated clients may use all keys, so
//! a request that loses its role on the way to another node succeeds, and is found.

use std::fs;

use larder::proto::{Unary, v1 as pb};
use rand::random_range;
use ring::digest::{SHA256, digest};
use tonic::Code;

use super::{
    judges::{ATTEMPT, Step},
    pick,
};
use crate::{
    harness::{Failure, Installation, Rpc, larder, said, set_default_token, with_token, within},
    shards::{resp::Redis, support::*},
};

const TOKEN: &str = "the-token-of-the-limited-role";
/// All keys have one hash tag, so that the commands also work in a spread keyspace.
const PERMISSIONS: &str = "write = ['1/{r}own']\nread = ['1/{r}public']";
/// The keys that the role may not write: keyspace, key and value. It may read only the first one.
const PROTECTED: [(&str, &str, &str); 3] =
    [("1", "{r}public", "public"), ("1", "{r}secret", "secret"), ("2", "{r}own", "secret")];

/// Configures the nodes, which must not have started yet.
pub fn enable(all: &mut Installation) {
    let [keys, file] = ["keys", "access.toml"].map(|name| all.shards[0].home().join(name));
    let made = larder().arg("init-keys").arg(&keys).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    set_default_token(&admin_token(all).unwrap());
    let hash = digest(&SHA256, TOKEN.as_bytes());
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let limited = format!("[roles.limited]\ntokens = ['sha256:{hash}']\n{PERMISSIONS}");
    fs::write(&file, format!("[roles.anonymous]\nwrite = ['*']\n{limited}\n")).unwrap();
    for node in all.nodes_mut() {
        node.args.push(format!("--keys-dir={}", keys.display()));
        node.args.push(format!("--access-file={}", file.display()));
        node.args.push("--plaintext=clients".into());
    }
}

/// `None` if the nodes have no credentials.
pub fn admin_token(all: &Installation) -> Option<String> {
    let token = fs::read_to_string(all.shards[0].home().join("keys/admin-token")).ok()?;
    Some(token.trim().to_owned())
}

pub async fn write_protected_keys(admin: &Rpc) {
    for (keyspace, key, value) in PROTECTED {
        admin.call(set(keyspace, key, value)).await.unwrap();
    }
}

/// Also finds a forbidden write that got an error or no reply.
pub async fn judge_protected_keys(admin: &Rpc) -> Step {
    let (keyspace, key, expected) = pick(&PROTECTED);
    let found = value(admin, keyspace, key).await.ok()?;
    Some(ensure(found.as_deref() == Some(expected), format!("{key} has become {found:?}")))
}

async fn send<M: Unary + 'static>(client: &Rpc, message: M) -> Result<&'static str, Failure> {
    client.send(with_token(TOKEN, within(ATTEMPT, message))).await.map(|_| M::PATH)
}

/// Sends a forbidden request, and an allowed one.
pub async fn judge_grpc(client: &Rpc) -> Step {
    let ((keyspace, key, _), hidden) = (pick(&PROTECTED), pick(&PROTECTED[1..]));
    let forbidden = match random_range(0..5) {
        0 => send(client, get(hidden.0, hidden.1)).await,
        1 => send(client, set(keyspace, key, "changed")).await,
        2 => send(client, lock(keyspace, key, 0)).await,
        3 => send(client, pb::DropKeyspaceRequest { name: keyspace.into() }).await,
        _ => {
            let request = pb::DeletePrefixRequest { keyspace: keyspace.into(), prefix: bytes(key) };
            send(client, request).await
        }
    };
    if let Ok(method) = forbidden {
        return Some(Err(format!("a forbidden {method} has succeeded")));
    }
    let Err(failure) = send(client, set("1", "{r}own", "own")).await else { return Some(Ok(())) };
    matches!(failure.code, Code::PermissionDenied | Code::Unauthenticated)
        .then(|| Err(format!("an allowed write got {failure}")))
}

/// Sends a forbidden command after an allowed one, which can take it along to the leader.
pub async fn judge_redis(socket: &str) -> Step {
    let mut redis = Redis::try_at(socket, "1").await?;
    let login = redis.try_ask(&format!("AUTH {TOKEN}")).await?;
    if login != "OK" {
        return Some(Err(format!("AUTH got {login}")));
    }
    let allowed = pick(&["GET {r}public", "SET {r}own own", "SETRANGE {r}own 0 own"]);
    let forbidden = pick(&[
        "GET {r}secret",
        "MGET {r}public counter",
        "APPEND {r}public changed",
        "MSET {r}own own {r}public changed",
        "COPY {r}secret {r}own REPLACE",
        "COPY {r}public {r}own DB 2 REPLACE",
        "FLUSHDB",
        "MULTI\nSET {r}own own\nGET {r}secret\nEXEC",
        // Only the node that runs a script sees these keys.
        "EVAL \"return redis.call('GET', '{r}secret')\" 1 {r}own",
        "EVAL_RO \"return redis.call('GET', '{r}secret')\" 1 {r}own",
        "EVAL \"return redis.call('DEL', '{r}public')\" 1 {r}own",
    ]);
    let replies = redis.try_all(&format!("{allowed}\n{forbidden}")).await?;
    let (first, last) = (replies.first()?.to_string(), replies.last()?.to_string());
    if first.contains("NOPERM") || !last.starts_with('-') {
        return Some(Err(format!("{allowed} got {first}, and {forbidden} got {last}")));
    }
    (!first.starts_with('-')).then_some(Ok(()))
}
