//! The judge of `WATCH`, of stored scripts and functions, and of scripts that fail. Two clients at
//! different nodes use a new key.

use rand::{random, random_range};

use super::judges::Step;
use crate::shards::{resp::Redis, support::ensure};

const INCREMENT: &str = "redis.call('INCR', KEYS[1])";

pub async fn judge(one: &str, other: &str) -> Step {
    let (mut one, mut other) = (Redis::try_at(one, "1").await?, Redis::try_at(other, "1").await?);
    let key = format!("txn{}", random::<u64>());
    let verdict = match random_range(0..4) {
        0 => watch(&mut one, &mut other, &key).await,
        1 => stored_script(&mut one, &mut other, &key).await,
        2 => function(&mut one, &mut other, &key).await,
        _ => failed_script(&mut one, &mut other, &key).await,
    };
    if verdict == Some(Ok(())) {
        one.try_ask(&format!("DEL {key}")).await;
    }
    verdict
}

/// The last reply, unless it is an error. No fault explains an unknown script or function.
async fn ask(client: &mut Redis, commands: &str) -> Option<String> {
    let reply = client.try_ask(commands).await?;
    let is_unknown = reply.starts_with("-NOSCRIPT") || reply.contains("Function not found");
    (is_unknown || !reply.starts_with('-')).then_some(reply)
}

async fn expect(client: &mut Redis, commands: &str, expected: &str) -> Step {
    let reply = ask(client, commands).await?;
    Some(ensure(reply == expected, format!("{commands:?} got {reply}, not {expected}")))
}

/// A write of another client aborts the transaction.
async fn watch(one: &mut Redis, other: &mut Redis, key: &str) -> Step {
    (ask(one, &format!("WATCH {key}")).await? == "OK").then_some(())?;
    (ask(other, &format!("INCR {key}")).await? == "1").then_some(())?;
    expect(one, &format!("MULTI\nINCR {key}\nEXEC"), "nil").await
}

/// Every node knows a script that one has loaded.
async fn stored_script(one: &mut Redis, other: &mut Redis, key: &str) -> Step {
    let hash = ask(one, &format!("SCRIPT LOAD \"return {INCREMENT} -- {key}\"")).await?;
    expect(other, &format!("EVALSHA {hash} 1 {key}"), "1").await
}

/// The same for a function. The key also names the function and its library.
async fn function(one: &mut Redis, other: &mut Redis, key: &str) -> Step {
    let callback = format!("function(KEYS) return {INCREMENT} end");
    let code = format!("#!lua name={key}\nredis.register_function('{key}', {callback})");
    (one.try_words(&["FUNCTION", "LOAD", &code]).await?.to_string() == key).then_some(())?;
    let verdict = expect(other, &format!("FCALL {key} 1 {key}"), "1").await;
    if verdict.as_ref().is_none_or(Result::is_ok) {
        one.try_ask(&format!("FUNCTION DELETE {key}")).await;
    }
    verdict
}

/// A script that fails takes back its own write, and not that of the script before it.
async fn failed_script(one: &mut Redis, other: &mut Redis, key: &str) -> Step {
    let fails = format!("EVAL \"{INCREMENT} {INCREMENT} error('on purpose')\" 1 {key}");
    let replies = one.try_all(&format!("EVAL \"return {INCREMENT}\" 1 {key}\n{fails}")).await?;
    (replies[0].to_string() == "1").then_some(())?;
    expect(other, &format!("GET {key}"), "1").await
}
