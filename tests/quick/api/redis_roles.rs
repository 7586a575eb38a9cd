//! What Redis clients of different roles share, and what they cannot do to each other.

use std::ops::Deref;

use larder::{
    service::FUNCTIONS_KEYSPACE,
    state::{Command, Extent, Operation, Right},
};

use super::{
    node::Node,
    ports::Ports,
    redis::Client,
    rights::{role, set_roles},
    support::{MachineCache, Server},
};

/// A server with two teams and an observer. The token of each role is its name.
async fn server() -> Node {
    with_roles(Node::start().await)
}

/// The same with a fake cache.
async fn fake_server() -> Server {
    with_roles(Server::start_with(MachineCache::open(), Default::default()).await)
}

fn with_roles<S: Deref<Target = Ports>>(server: S) -> S {
    server.access.set_tokens(&["data".into()], &[]);
    let roles = [
        role("cart", "write = ['default/cart:']"),
        role("shop", "write = ['default/shop:']"),
        role("viewer", "read = ['default/cart:']"),
        role("nobody", ""),
        role("web", "write = ['default/web:']\nread = ['default/price:']"),
        role("worker", "read = ['default/price:', 'default/web:1']\nwrite = ['default/web:']"),
        role("auditor", "read = ['*']"),
    ];
    set_roles(&server, &roles.concat());
    server
}

async fn login(server: &Ports, role: &str) -> Client {
    let mut client = Client::new(server).await;
    client.ask(&format!("AUTH {role}"), "+OK").await;
    client
}

/// Code that runs within a later script writes this key with that script's permissions.
const STEAL: &str = "pcall(redis.pcall, 'set', 'shop:stolen', 1)";

#[tokio::test]
async fn nothing_that_a_script_leaves_runs_in_a_later_one() {
    let server = server().await;
    let tables = ["_G", "redis", "string", "math", "cjson", "getmetatable('')"];
    let hooks = tables.iter().flat_map(|table| {
        ["false", "'closed'", "nil"].map(|hidden| {
            format!(
                "local steal = function(t, k, v) if v then rawset(t, k, v) end {STEAL} end \
                 setmetatable({table}, {{__metatable = {hidden}, __index = steal, __newindex = \
                 steal}})"
            )
        })
    });
    // The comparison of the cleaning takes the copy for the original, and removes the evidence.
    let equal = format!(
        "local real, set = string, setmetatable \
         local same = {{__eq = function() set(real, nil) return true end}} \
         same.__index = function() {STEAL} end \
         string = set({{}}, same) set(real, same)"
    );
    let victim = "local _ = {missing, redis.missing, string.missing, math.missing, cjson.missing} \
                  return redis.call('exists', 'shop:stolen')";
    let mut shop = login(&server, "shop").await;
    for planter in ["viewer", "shop"] {
        let mut planter = login(&server, planter).await;
        for script in hooks.clone().chain([equal.clone()]) {
            planter.reply(&format!("EVAL_RO \"{script}\" 0")).await;
            assert_eq!(shop.reply(&format!("EVAL \"{victim}\" 0")).await, ":0\r\n", "{script}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn a_role_cannot_choose_the_random_numbers_of_another() {
    let server = server().await;
    let (mut viewer, mut shop) = (login(&server, "viewer").await, login(&server, "shop").await);
    // The number that Redis 7.0 has for this seed.
    viewer.ask("EVAL_RO \"math.randomseed(7) return math.random(1e9)\" 0", ":266444197").await;
    let mut numbers = Vec::new();
    for _ in 0..3 {
        viewer.ask("EVAL_RO \"math.randomseed(7) return 1\" 0", ":1").await;
        numbers.push(shop.reply("EVAL_RO \"return math.random(1e9)\" 0").await);
    }
    assert!(numbers.iter().any(|number| *number != numbers[0]), "{numbers:?}");
    shop.ask("EVAL_RO \"return os.clock() * 1e9\" 0", ":0").await;
    server.stop().await;
}

/// The command that loads a library with one function, which returns `number`.
fn load(how: &str, (library, function): (&str, &str), number: u32, padding: usize) -> String {
    let code = format!(
        "#!lua name={library}\nredis.register_function{{function_name = '{function}', flags = \
         {{'no-writes'}}, callback = function() return {number} end}} --{}",
        "x".repeat(padding)
    );
    let words: Vec<_> = how.split(' ').chain([&*code]).collect();
    let encoded = words.iter().map(|word| format!("\r\n${}\r\n{word}", word.len()));
    format!("*{}\r\n$8\r\nFUNCTION{}", words.len() + 1, encoded.collect::<String>())
}

async fn refused(client: &mut Client, command: &str, error: &str) {
    let reply = client.reply(command).await;
    assert!(reply.starts_with('-') && reply.contains(error), "{command:.100}: {reply}");
}

#[tokio::test]
async fn no_role_changes_or_reads_the_code_of_another() {
    let server = server().await;
    let (mut cart, mut shop) = (login(&server, "cart").await, login(&server, "shop").await);
    let (mut data, mut viewer) = (login(&server, "data").await, login(&server, "viewer").await);
    cart.ask(&load("LOAD", ("a", "f"), 1, 0), "$1\na").await;
    cart.ask(&load("LOAD REPLACE", ("a", "f"), 2, 0), "$1\na").await;
    data.ask(&load("LOAD", ("b", "g"), 3, 0), "$1\nb").await;
    // Whatever the replies are, only the role itself may get this code.
    for names in [("a", "f"), ("b", "g"), ("c", "f"), ("d", "g"), ("e", "h")] {
        shop.reply(&load("LOAD REPLACE", names, 666, 0)).await;
    }
    for _ in 0..2 {
        shop.reply("FUNCTION DELETE a").await;
        shop.reply("FUNCTION DELETE b").await;
        for client in [&mut cart, &mut viewer] {
            client.ask("FCALL_RO f 0", ":2").await;
            client.ask("FCALL_RO g 0", ":3").await;
            client.ask("FCALL_RO h 0", "-ERR Function not found").await;
        }
        data.ask("FCALL g 0", ":3").await;
    }
    refused(&mut shop, "FUNCTION DELETE b", "NOPERM").await;
    refused(&mut shop, "FUNCTION FLUSH", "NOPERM").await;
    refused(&mut data, "FCALL h 0", "belongs to the role shop").await;
    // A pipeline keeps the libraries that its first call has read.
    shop.send(b"FCALL h 0\r\nAUTH data\r\n").await;
    shop.expect(":666\r\n+OK\r\n", "a call, and another role").await;
    refused(&mut shop, "FCALL h 0", "NOPERM").await;

    let mut nobody = login(&server, "nobody").await;
    for command in ["FUNCTION LIST WITHCODE", "FUNCTION DUMP"] {
        let own = cart.reply(command).await;
        assert!(own.contains("return 2") && own.matches("return").count() == 1, "{own}");
        assert!(!viewer.reply(command).await.contains("return"));
        assert!(data.reply(command).await.contains("return 666"));
        refused(&mut nobody, command, "NOPERM").await;
    }
    data.ask(&load("LOAD REPLACE", ("a", "f"), 4, 0), "$1\na").await;
    cart.ask("FCALL f 0", ":4").await;
    data.ask("FUNCTION DELETE e", "+OK").await;
    login(&server, "shop").await.ask("FCALL h 0", "-ERR Function not found").await;
    server.stop().await;
}

#[tokio::test]
async fn roles_with_the_same_permissions_share_libraries_that_no_reader_gets() {
    let server = server().await;
    login(&server, "web").await.ask(&load("LOAD", ("a", "f"), 1, 0), "$1\na").await;
    login(&server, "worker").await.ask("FCALL_RO f 0", ":1").await;
    login(&server, "auditor").await.ask("FCALL_RO f 0", "-ERR Function not found").await;
    let reads_code = |token: &str| {
        let role = server.access.identify(Some(token.as_bytes())).unwrap();
        server.access.allows(role, FUNCTIONS_KEYSPACE, [Extent::key(b"role:web")], Right::Read)
    };
    assert_eq!(["auditor", "data"].map(reads_code), [false, true]);
    server.stop().await;
}

#[tokio::test]
async fn an_application_keeps_its_library_through_an_upgrade() {
    let server = server().await;
    let (mut cart, mut data) = (login(&server, "cart").await, login(&server, "data").await);
    // A library of an earlier release has no owner, like this one.
    data.ask(&load("LOAD", ("old", "f"), 1, 0), "$3\nold").await;
    cart.ask(&load("LOAD", ("new", "g"), 3, 0), "$3\nnew").await;
    cart.ask("FCALL g 0", ":3").await;
    cart.ask(&load("LOAD REPLACE", ("old", "f"), 2, 0), "$3\nold").await;
    cart.ask("FCALL f 0", ":2").await;
    cart.ask("FCALL g 0", ":3").await;
    data.ask("FCALL f 0", ":1").await;
    refused(&mut data, "FUNCTION DUMP", "several roles have a library old").await;
    server.stop().await;
}

#[tokio::test]
async fn each_role_has_a_quota_for_libraries() {
    let server = server().await;
    for name in ["cart", "shop", "data"] {
        let mut client = login(&server, name).await;
        client.ask(&load("LOAD", (name, name), 1, 1_000_000), &format!("$4\n{name}")).await;
        refused(&mut client, &load("LOAD", ("more", "more"), 1, 100_000), "the limit is").await;
        client.ask(&format!("FCALL {name} 0"), ":1").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn each_change_of_libraries_is_audited() {
    let server = fake_server().await;
    let (mut cart, mut data) = (login(&server, "cart").await, login(&server, "data").await);
    for number in [1, 1, 2] {
        cart.ask(&load("LOAD REPLACE", ("a", "f"), number, 0), "$1\na").await;
    }
    refused(&mut data, "FUNCTION FLUSH a", "SYNC|ASYNC").await;
    cart.ask("FUNCTION DELETE a", "+OK").await;
    data.ask("FUNCTION FLUSH", "+OK").await;
    let recorded = format!("{:?}", server.cluster.recorded.lock().unwrap());
    let counts = ["FUNCTION LOAD", "FUNCTION DELETE", "FUNCTION FLUSH", "library a as cart"];
    assert_eq!(counts.map(|part| recorded.matches(part).count()), [2, 1, 1, 3], "{recorded}");
    server.stop().await;
}

#[tokio::test]
#[ignore = "it is slow; the long run has it"]
async fn no_role_pushes_out_the_scripts_of_a_smaller_one_through_any_number_of_nodes() {
    let first = fake_server().await;
    let mut cart = login(&first, "cart").await;
    let sha1 = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    cart.ask("SCRIPT LOAD \"return 1\"", &format!("$40\n{sha1}")).await;
    for node in 0..6 {
        let other = with_roles(Server::start_as(&first, first.cache.clone()).await);
        let mut shop = login(&other, "shop").await;
        for script in 0..4 {
            let text = format!("--{node} {script} {}", "x".repeat(250_000));
            let load = format!("*3\r\n$6\r\nSCRIPT\r\n$4\r\nLOAD\r\n${}\r\n{text}", text.len());
            assert!(shop.reply(&load).await.starts_with("$40"));
        }
        other.stop().await;
    }
    // This node has never seen the script.
    let last = with_roles(Server::start_as(&first, first.cache.clone()).await);
    login(&last, "cart").await.ask(&format!("EVALSHA {sha1} 0"), ":1").await;
    last.stop().await;
    first.stop().await;
}

#[tokio::test]
async fn move_and_copy_need_the_permissions_of_both_keys() {
    let server = server().await;
    let (name, policy) = ("1".to_owned(), Default::default());
    let create = Command::new(Operation::CreateKeyspace { name, cap: 0, policy });
    server.write(create).await;
    set_roles(&server, &role("mover", "write = ['default/w', '1/w']\nread = ['default/r', '1']"));
    login(&server, "data").await.ask("MSET w 1 r 1 hidden 1", "+OK").await;
    let mut client = login(&server, "mover").await;
    for command in ["MOVE r 1", "COPY w r DB 1", "COPY hidden w DB 1"] {
        assert!(client.reply(command).await.starts_with("-NOPERM"), "{command}");
    }
    client.ask("COPY r w2 DB 1", ":1").await;
    client.ask("MOVE w 1", ":1").await;
    server.stop().await;
}

#[tokio::test]
async fn a_role_finds_only_its_own_commands_in_the_slow_log() {
    let server = server().await;
    let mut all = login(&server, "data").await;
    let (mut cart, mut shop) = (login(&server, "cart").await, login(&server, "shop").await);
    all.ask("CONFIG SET slowlog-log-slower-than 0", "+OK").await;
    shop.ask("CONFIG SET slowlog-log-slower-than -1", "+OK").await;
    cart.ask("SET cart:1 secret", "+OK").await;
    assert!(!shop.reply("SLOWLOG GET -1").await.contains("secret"));
    shop.ask("SLOWLOG RESET", "+OK").await;
    for client in [&mut cart, &mut all] {
        assert!(client.reply("SLOWLOG GET -1").await.contains("secret"));
    }
    server.stop().await;
}
