//! Makes the gRPC call that does the work of some Redis commands, so that one row has both.

use std::time::Duration;

use bytes::Bytes;
use larder::{
    bench::ErrorKind,
    client::{
        Client, ClientError, Edit, Element, ElementsType::List, Look, Operation, Part, ScanOptions,
        TakeOptions, Txn,
    },
};

/// Several commands become a batch, or within `MULTI` a transaction.
pub(crate) async fn call(client: &Client, commands: &[Vec<Bytes>]) -> Result<(), ErrorKind> {
    let done = match commands {
        [only] => alone(client, only).await,
        [first, queued @ .., _] if first[0] == "MULTI" => client
            .txn(queued.iter().flat_map(|one| operations(one)).fold(Txn::new(), Txn::then))
            .await
            .map(drop),
        _ => batch(client, commands.iter().flat_map(|one| operations(one)).collect()).await,
    };
    done.map_err(|error| error.code().into())
}

async fn alone(client: &Client, command: &[Bytes]) -> Result<(), ClientError> {
    let key = command[1].clone();
    match (&command[0][..], &command[2..]) {
        (b"GET" | b"HGETALL", []) => client.get(key).await.map(drop),
        (b"SET", [value]) => client.set(key, value.clone()).await.map(drop),
        (b"INCR", []) => client.increment(key, 1).await.map(drop),
        (b"GETEX", [_, ttl]) => client.get_and_touch(key, seconds(ttl)).await.map(drop),
        (b"RPUSH", values) => {
            let elements = values.iter().cloned().map(Element::new).collect();
            client.edit(key, List, Edit::Add(elements)).await.map(drop)
        }
        (b"LPOP", []) => client.take(key, List, TakeOptions::default()).await.map(drop),
        (b"LRANGE", [first, last]) => {
            let part = Part::Places(number(first) as i64, number(last) as i64);
            client.look(key, List, Look::Part(part)).await.map(drop)
        }
        (b"SCAN", [_, count]) => {
            let options =
                ScanOptions { keys_only: true, limit: number(count), ..Default::default() };
            client.scan_page(&options, None).await.map(drop)
        }
        _ => batch(client, operations(command)).await,
    }
}

async fn batch(client: &Client, operations: Vec<Operation>) -> Result<(), ClientError> {
    client.batch(operations).await?.results.into_iter().try_for_each(|result| result.map(drop))
}

fn operations(command: &[Bytes]) -> Vec<Operation> {
    let set = |pair: &[Bytes]| Operation::set(pair[0].clone(), pair[1].clone());
    match (&command[0][..], &command[1..]) {
        (b"GET" | b"MGET", keys) => keys.iter().cloned().map(Operation::get).collect(),
        (b"SET" | b"MSET", pairs) => pairs.chunks(2).map(set).collect(),
        (b"DEL", keys) => keys.iter().cloned().map(Operation::delete).collect(),
        (b"INCR", [key]) => vec![Operation::increment(key.clone(), 1)],
        (b"EXPIRE", [key, ttl]) => vec![Operation::touch(key.clone(), seconds(ttl))],
        _ => panic!("benches/compare/calls.rs has no call for {command:?}"),
    }
}

fn number(word: &[u8]) -> u64 {
    String::from_utf8_lossy(word).parse().expect("the row has a number here")
}

fn seconds(word: &[u8]) -> Duration {
    Duration::from_secs(number(word))
}
