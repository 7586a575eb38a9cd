//! Shards share their credentials, and a role has the same permissions through every shard.

use std::fs;

use larder::{
    client::{Client, ClientKeys, Options as ClientOptions},
    proto::{Unary, v1 as pb},
};
use ring::digest::{SHA256, digest};
use tonic::Code;

use super::{resp::Redis, support::*};
use crate::harness::{
    Failure, Installation, PATIENCE, Rpc, converges, larder, released, said, timed,
};

const CART: &str = "the-token-of-the-role-cart";

async fn call<M: Unary + 'static>(
    client: &Rpc,
    token: &str,
    message: M,
) -> Result<M::Answer, Failure> {
    let mut request = timed(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    client.send(request).await
}

/// Clients may connect without TLS here, but they need a token. The nodes use TLS.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_has_its_rights_and_no_others_on_every_shard() {
    let home = tempfile::tempdir().unwrap();
    let (keys, access) = (home.path().join("keys"), home.path().join("access.toml"));
    let made = larder().arg("init-keys").arg(&keys).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    let hash = digest(&SHA256, CART.as_bytes());
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let rights = "write = [\"1/cart:\"]\nread = [\"1/price:\"]";
    fs::write(&access, format!("[roles.cart]\ntokens = [\"sha256:{hash}\"]\n{rights}\n")).unwrap();
    let [admin, data] = ["admin-token", "token"]
        .map(|name| fs::read_to_string(keys.join(name)).unwrap().trim().to_owned());
    let (keys_dir, access) = (keys.to_str().unwrap(), access.to_str().unwrap());
    let args = ["--keys-dir", keys_dir, "--access-file", access, "--plaintext", "clients"];
    let all = Installation::prepare(&[1, 1], &args).started().await;

    for name in ["1", "2"] {
        let create =
            pb::CreateKeyspaceRequest { name: name.into(), shard: 1, ..Default::default() };
        call(&all.at(0), &admin, create).await.unwrap();
    }
    for key in ["price:1", "secret"] {
        call(&all.at(0), &data, set("1", key, "value")).await.unwrap();
    }
    for owner in [1, 0] {
        let wish = pb::MoveKeyspaceRequest { name: "1".into(), shard: owner, cancel: false };
        for token in [CART, &data] {
            let refused = call(&all.at(0), token, wish.clone()).await.unwrap_err();
            assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
        }
        call(&all.at(0), &admin, wish).await.unwrap();
        converges("the move", PATIENCE, async || {
            let shards = call(&all.at(0), &admin, pb::ListShardsRequest {}).await?.shards;
            let places = Installation::places(&shards, "1");
            ensure(matches!(places[..], [(at, _)] if at == owner), format!("{shards:?}"))
        })
        .await;

        for shard in 0..2 {
            let client = all.at(shard);
            call(&client, CART, set("1", "cart:1", "value")).await.unwrap();
            assert_eq!(call(&client, CART, get("1", "price:1")).await.unwrap().value, "value");
            for refused in [
                call(&client, CART, set("1", "price:1", "free")).await.unwrap_err(),
                call(&client, CART, get("1", "secret")).await.unwrap_err(),
                call(&client, CART, lock("1", "secret", 0)).await.unwrap_err(),
            ] {
                assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
            }
            let hidden = call(&client, CART, get("2", "cart:1")).await.unwrap_err();
            assert!(matches!(hidden.code, Code::PermissionDenied | Code::NotFound), "{hidden}");
            let anonymous = client.call(get("1", "price:1")).await.unwrap_err();
            assert_eq!(anonymous.code, Code::Unauthenticated);
            let shards = call(&client, CART, pb::ListShardsRequest {}).await.unwrap().shards;
            let listed = shards.iter().flat_map(|shard| &shard.keyspaces).map(|found| &found.name);
            assert_eq!(listed.collect::<Vec<_>>(), ["1"]);

            let mut redis = Redis::connect(&all, shard).await;
            redis.is("GET price:1", "-NOAUTH").await;
            redis.is(&format!("AUTH {CART}"), "OK").await;
            let commands = "SELECT 1 => OK
                APPEND cart:1 s => 6
                GET price:1 => value
                APPEND price:1 s => -NOPERM
                GET secret => -NOPERM
                COPY secret cart:2 => -NOPERM
                MOVE cart:1 2 => -ERR DB index is out of range
                FLUSHDB => -NOPERM";
            redis.script(commands).await;
            // Only the shard that runs a script sees which keys it uses.
            redis.is(r#"EVAL "return redis.call('GET', 'price:1')" 0"#, "value").await;
            let refused = redis.ask(r#"EVAL "return redis.call('GET', 'secret')" 0"#).await;
            assert!(refused.starts_with('-'), "{refused}");

            let keys = Some(ClientKeys::open(&keys, ClientKeys::DEFAULT_NAME).unwrap());
            let endpoints = vec![all.node(shard).endpoint().parse().unwrap()];
            let options = ClientOptions { keys, ..ClientOptions::default() };
            let with_tls = Client::new(endpoints, options).unwrap().keyspace("1");
            assert_eq!(with_tls.get("cart:1").await.unwrap().found.unwrap().value, "values");
        }
    }

    // Redis has no owners of libraries, so a dump has those of a role only on request.
    let mut redis = Redis::connect(&all, 0).await;
    for (token, name) in [(&*data, "shared"), (CART, "own")] {
        let code = format!("#!lua name={name}\nredis.register_function('{name}', function() end)");
        redis.is(&format!("AUTH {token}"), "OK").await;
        redis.send_words(&["FUNCTION", "LOAD", &code]).await;
        redis.gets(name).await;
    }
    for (more, has_own) in [(&[][..], false), (&["--libraries-of", "cart"], true)] {
        let dump = [&["--keys-dir", keys_dir, "dump", "--redis", "--all"], more].concat();
        let output = cli(all.node(0), &dump).await;
        let (commands, warned) = (text(&output.stdout), text(&output.stderr));
        assert!(commands.contains("name=shared"), "{warned}");
        assert_eq!(commands.contains("name=own"), has_own);
        assert_eq!(warned.contains("the library own of the role cart"), !has_own, "{warned}");
    }
    let dump = ["--keys-dir", keys_dir, "dump", "--redis", "--all", "--libraries-of", "typo"];
    let warned = text(&cli(all.node(0), &dump).await.stderr);
    assert!(warned.contains("the role typo has no function library"), "{warned}");
}

/// The number of entries that a shard has applied.
async fn applied(all: &Installation, shard: u32, admin: &str) -> u64 {
    call(&all.at(shard), admin, pb::StatusRequest {}).await.unwrap().applied_index
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_role_shares_log_entries_and_gains_no_permission_on_the_leader() {
    let home = tempfile::tempdir().unwrap();
    let (keys, access) = (home.path().join("keys"), home.path().join("access.toml"));
    assert!(larder().arg("init-keys").arg(&keys).output().unwrap().status.success());
    let hash = digest(&SHA256, CART.as_bytes());
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let rights = "write = [\"1/cart:\"]\nread = [\"1/price:\"]";
    fs::write(&access, format!("[roles.cart]\ntokens = [\"sha256:{hash}\"]\n{rights}\n")).unwrap();
    let admin = fs::read_to_string(keys.join("admin-token")).unwrap().trim().to_owned();
    let (keys_dir, access) = (keys.to_str().unwrap(), access.to_str().unwrap());
    let args = ["--keys-dir", keys_dir, "--access-file", access, "--plaintext", "clients"];
    let all = Installation::prepare(&[1, 1], &args).started().await;
    let create = pb::CreateKeyspaceRequest { name: "1".into(), shard: 1, ..Default::default() };
    call(&all.at(0), &admin, create).await.unwrap();
    for key in ["price:1", "secret"] {
        call(&all.at(0), &admin, set("1", key, "value")).await.unwrap();
    }
    for (shard, first) in [(0, "UNWATCH"), (1, "UNWATCH"), (1, "WATCH cart:watched")] {
        let mut redis = Redis::connect(&all, shard).await;
        redis.script(&format!("AUTH {CART} => OK\nSELECT 1 => OK\n{first} => OK")).await;
        // A batch lasts at most 2 ms, so a busy machine or a debug build needs more of them.
        let most = if released() { 10 } else { 150 };
        converges("200 XADD in few entries", PATIENCE, async || {
            let before = applied(&all, 1, &admin).await;
            redis.send(&["XADD cart:events * f v"; 200].join("\r\n")).await;
            for _ in 0..200 {
                assert!(!redis.next().await.unwrap().to_string().starts_with('-'));
            }
            let entries = applied(&all, 1, &admin).await - before;
            ensure(entries <= most, entries)
        })
        .await;
        // So do the transactions of many clients, whatever they watch.
        let mut clients = Vec::new();
        for _ in 0..40 {
            let mut client = Redis::connect(&all, shard).await;
            client.script(&format!("AUTH {CART} => OK\nSELECT 1 => OK")).await;
            clients.push(client);
        }
        let mut attempts = 0;
        converges("40 transactions in few entries", PATIENCE, async || {
            for (n, client) in clients.iter_mut().enumerate() {
                let start = format!("WATCH cart:{} => OK\nMULTI => OK", n / 2);
                client.script(&start).await;
                for queued in [&format!("APPEND cart:{} x", n / 2), "XADD cart:log * f v", "PING"] {
                    client.is(queued, "QUEUED").await;
                }
            }
            let before = applied(&all, 1, &admin).await;
            for client in &mut clients {
                client.send("EXEC").await;
            }
            for pair in clients.chunks_mut(2) {
                let mut committed = 0;
                for client in pair {
                    let reply = client.next().await.unwrap().to_string();
                    assert!(!reply.starts_with('-'), "{reply}");
                    committed += usize::from(reply.contains("PONG"));
                }
                assert_eq!(committed, 1, "both have watched the same key");
            }
            let entries = applied(&all, 1, &admin).await - before;
            // From the second attempt on, the watched keys have the latest revision.
            attempts += 1;
            ensure(attempts > 1 && entries <= 10, entries)
        })
        .await;
        // Each follows a command that takes it along to the leader.
        for denied in [
            "GET secret",
            "SET price:1 free",
            "MSET cart:half 1 secret 2",
            "APPEND secret s",
            "RENAME price:1 cart:half",
            "COPY secret cart:half",
            "SORT_RO secret",
            r#"EVAL "redis.pcall('get', 'secret') return redis.call('set', 'cart:half', 1)" 0"#,
            r#"EVAL "return redis.call('keys', '*')" 0"#,
            r#"EVAL "redis.call('set', 'cart:half', 1) return redis.call('publish', 'c', 'm')" 0"#,
        ] {
            redis.send(&format!("XADD cart:events * f v\r\n{denied}\r\nEXISTS cart:half")).await;
            assert!(!redis.next().await.unwrap().to_string().starts_with('-'));
            let refusal = redis.next().await.unwrap().to_string();
            assert!(refusal.contains("NOPERM"), "{denied}: {refusal}");
            redis.gets("0").await;
        }
    }
    for key in ["price:1", "secret"] {
        assert_eq!(call(&all.at(0), &admin, get("1", key)).await.unwrap().value, "value");
    }
}
