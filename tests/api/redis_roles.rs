//! What Redis clients of different roles share, and what they cannot do to each other.

use crate::{
    redis::Client,
    rights::{role, set_roles},
    support::Server,
};

/// A server with two teams and an observer. The token of each role is its name.
async fn server() -> Server {
    let server = Server::start().await;
    server.access.set_tokens(&["data".into()], &[]);
    let roles = [
        role("cart", "write = ['default/cart:']"),
        role("shop", "write = ['default/shop:']"),
        role("viewer", "read = ['default/cart:']"),
        role("nobody", ""),
    ];
    set_roles(&server, &roles.concat());
    server
}

async fn login(server: &Server, role: &str) -> Client {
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
