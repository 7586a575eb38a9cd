//! The table of calls.

use std::{sync::Arc, time::Duration};

use futures_util::TryStreamExt;
use larder_client::{
    Client, ClientError, Consistency, Edit, Element,
    ElementsType::{List, SortedSet},
    FillOptions, LockOptions, Look, NearOptions, Operation, Part, ScanOptions, TakeOptions,
    TtlChange, Txn,
};

use crate::{background::loader_error, watching, with_prefix};

const HOUR: Duration = Duration::from_secs(3600);

/// Defines `NAMES`, and `run`, which drops the result of a call.
macro_rules! calls {
    (|$client:ident, $key:ident| $($name:literal => $call:expr,)*) => {
        pub const NAMES: &[&str] = &[$($name),*];

        pub async fn run($client: Client, name: String, prefix: String) -> Result<(), ClientError> {
            let $key = |name: &str| format!("{prefix}{name}");
            match name.as_str() {
                $($name => $call.await.map(drop),)*
                _ => panic!("unknown call {name}"),
            }
        }
    };
}

calls! { |client, key|
    "get" => client.get(key("value")),
    "get_with" => client.get_with(key("value"), Consistency::Lease),
    "get_any" => client.get_any(key("list"), Consistency::Linearizable),
    "set" => client.set(key("value"), "2"),
    "set_with" => client.set_with(key("value"), "2", Default::default()),
    "delete" => client.delete(key("value")),
    "delete_with" => client.delete_with(key("value"), Default::default()),
    "delete_prefix" => client.delete_prefix(key("value")),
    "increment" => client.increment(key("counter"), 1),
    "increment_with" => client.increment_with(key("counter"), 1, Default::default()),
    "touch" => client.touch(key("value"), TtlChange::Set(HOUR)),
    "get_and_touch" => client.get_and_touch(key("value"), TtlChange::Set(HOUR)),
    "batch" => client.batch(vec![Operation::increment(key("counter"), 1)]),
    "txn" => client.txn(Txn::new().then(Operation::increment(key("counter"), 1))),
    "edit" => client.edit(key("list"), List, Edit::Add(vec![Element::new("d")])),
    "edit:score" => client.edit(key("scores"), SortedSet, add_score()),
    "take" => client.take(key("list"), List, TakeOptions::default()),
    "take:to" => client.take(key("list"), List, take_to(key("taken"))),
    "look" => client.look(key("list"), List, Look::Part(Part::ALL)),
    "set_elements" => client.set_elements(key("list"), List, one_element(), Default::default()),
    "rename" => client.rename(key("value"), key("renamed"), false),
    "rename_if" => client.rename_if(key("value"), key("renamed"), false),
    "scan" => client.scan(with_prefix(&key("value"))).try_collect::<Vec<_>>(),
    "scan_any" => client.scan_any(with_prefix(&key(""))).try_collect::<Vec<_>>(),
    "scan_page" => client.scan_page(&ScanOptions { limit: 1, ..with_prefix(&key("value")) }, None),
    "watch" => client.watch(watching(&key(""))),
    "near_cache" => near_cache(&client, key("value")),
    "lock" => lock(&client, key("lock"), HOUR),
    "lock:try" => lock(&client, key("lock"), Duration::ZERO),
    "get_or_load_many" => load_many(&client, key("missing"), key("value")),
    "get_or_load" => load(&client, key("missing"), Duration::ZERO, Ok("loaded")),
    "get_or_load:failing" => load(&client, key("missing"), Duration::ZERO, Err(loader_error())),
    "get_or_load:refresh" => load(&client, key("stale"), HOUR, Ok("loaded")),
}

fn add_score() -> Edit {
    Edit::AddScore(Element::scored("a", 1.0))
}

fn one_element() -> Vec<Element> {
    vec![Element::new("d")]
}

fn take_to(key: String) -> TakeOptions {
    TakeOptions { to: key.into(), ..TakeOptions::default() }
}

async fn near_cache(client: &Client, key: String) -> Result<(), ClientError> {
    let options = NearOptions { prefix: key.clone().into(), ..NearOptions::default() };
    client.near_cache(options).await?.get(key).await.map(drop)
}

async fn lock(client: &Client, name: String, wait: Duration) -> Result<(), ClientError> {
    client.lock(name, LockOptions { ttl: HOUR, wait }).await?.unlock().await
}

async fn load_many(client: &Client, missing: String, cached: String) -> Result<(), ClientError> {
    let options = FillOptions { lease: HOUR, ..FillOptions::default() };
    let load = |keys: Vec<_>| async { Ok(keys.into_iter().map(|key| (key, "loaded"))) };
    let loaded = client.get_or_load_many([missing, cached], options, load).await;
    loaded.map(drop).map_err(Arc::unwrap_or_clone)
}

async fn load(
    client: &Client,
    key: String,
    refresh: Duration,
    outcome: Result<&'static str, ClientError>,
) -> Result<(), ClientError> {
    let options = FillOptions { lease: HOUR, refresh, ..FillOptions::default() };
    client.get_or_load(key, options, || async { outcome.clone() }).await.map(drop)
}
