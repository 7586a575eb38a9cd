//! The Redis clients of a crowd that wait for jobs or messages.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::{Result, ensure};
use bytes::Bytes;
use larder::api::redis::waiting_commands;
use tokio::{io::AsyncBufReadExt, sync::Barrier, time::timeout};

use super::{
    clients::{LARGE, Manner, Open, STARTS},
    ports::Ports,
    redis::{begin, command, read_replies, redis},
};
use crate::full_memory::PATIENCE;

const MESSAGE_BYTES: usize = 200_000;
/// `MONITOR` shows no more of an argument.
const SHOWN_BYTES: usize = 4096;
const SHOWN_COMMANDS: usize = 20;

/// How a worker prepares, how it waits, and how its job is produced. See [`expand`].
const WORKERS: [[&str; 3]; 10] = [
    ["PING", "BLPOP KEY 0", "RPUSH KEY VALUE"],
    ["PING", "BRPOP KEY 0", "RPUSH KEY VALUE"],
    ["PING", "BLMPOP 0 1 KEY LEFT", "RPUSH KEY VALUE"],
    ["PING", "BLMOVE KEY KEY-taken LEFT LEFT 0", "RPUSH KEY VALUE"],
    ["PING", "BRPOPLPUSH KEY KEY-taken 0", "RPUSH KEY VALUE"],
    ["PING", "BZPOPMIN KEY 0", "ZADD KEY 1 VALUE"],
    ["PING", "BZPOPMAX KEY 0", "ZADD KEY 1 VALUE"],
    ["PING", "BZMPOP 0 1 KEY MIN", "ZADD KEY 1 VALUE"],
    ["PING", "XREAD COUNT 1 BLOCK 0 STREAMS KEY 0", "XADD KEY * job VALUE"],
    [
        "XGROUP CREATE KEY NUMBER 0 MKSTREAM",
        "XREADGROUP GROUP NUMBER one COUNT 1 BLOCK 0 STREAMS KEY >",
        "XADD KEY * job VALUE",
    ],
];
const SUBSCRIBERS: [&str; 3] = ["SUBSCRIBE news", "PSUBSCRIBE new?", "SSUBSCRIBE news"];
/// They share their code with blocking commands, but never wait.
const IMPATIENT: [&str; 2] = ["LMPOP", "ZMPOP"];

pub fn every_waiting_command_has_a_crowd() {
    let all = WORKERS.map(|[_, wait, _]| wait).into_iter().chain(SUBSCRIBERS).chain(IMPATIENT);
    assert_eq!(
        BTreeSet::from_iter(all.map(|line| line.split(' ').next().unwrap().to_lowercase())),
        BTreeSet::from_iter(waiting_commands().into_iter().map(String::from)),
        "add a worker or a subscriber for each command that waits"
    );
}

/// The command of a client. `VALUE` is a message, `NUMBER` the client's, and `KEY` its queue.
fn expand(line: &str, number: usize) -> Vec<u8> {
    let (mut words, own) = (line.split(' '), number.to_string());
    let key = format!("{{queue-{}}}", number % WORKERS.len());
    let name = words.next().unwrap();
    let word = |word: &str| match word {
        "VALUE" => Bytes::from([own.as_bytes(), &LARGE[..MESSAGE_BYTES]].concat()),
        _ => word.replace("KEY", &key).replace("NUMBER", &own).into(),
    };
    command(name, words.map(word))
}

/// Each worker also produces one job, once all have connected.
pub async fn worker(
    ports: &Ports,
    number: usize,
    together: &Barrier,
    manner: Manner,
) -> Result<Open> {
    let [prepare, wait, produce] = WORKERS[number % WORKERS.len()];
    let stream = begin(ports, &[prepare, wait].map(|line| expand(line, number))).await;
    together.wait().await;
    let mut stream = stream?;
    let produce = async {
        let _start = STARTS.acquire().await;
        begin(ports, &[expand(produce, number)]).await.map(drop)
    };
    let consume = timeout(PATIENCE, read_replies(&mut stream, manner.reads().into(), true));
    tokio::try_join!(produce, async { consume.await? })?;
    Ok(Box::new(stream))
}

/// What all clients of a crowd receive.
#[derive(Clone, Copy)]
pub enum Broadcast {
    Messages,
    MessagesWhileBlocked,
    Entry,
    Commands,
}

/// One of the listeners sends the broadcast, once all have connected.
pub async fn listener(
    broadcast: Broadcast,
    ports: Arc<Ports>,
    number: usize,
    together: &Barrier,
    manner: Manner,
) -> Result<Open> {
    let expand = |lines: &[&str]| Vec::from_iter(lines.iter().map(|line| expand(line, number)));
    let first = match broadcast {
        Broadcast::Messages => expand(&[SUBSCRIBERS[number % SUBSCRIBERS.len()]]),
        Broadcast::MessagesWhileBlocked => expand(&["HELLO 3", SUBSCRIBERS[0], "BLPOP KEY 0"]),
        Broadcast::Entry => expand(&["PING", "XREAD BLOCK 0 STREAMS news 0"]),
        Broadcast::Commands => expand(&["MONITOR"]),
    };
    let mut stream = begin(&ports, &first).await;
    if let (Broadcast::MessagesWhileBlocked, Ok(stream)) = (broadcast, &mut stream) {
        read_replies(stream, 1, true).await?;
    }
    if together.wait().await.is_leader() {
        let all = match broadcast {
            Broadcast::Messages => expand(&["PUBLISH news VALUE", "SPUBLISH news VALUE"].repeat(2)),
            Broadcast::MessagesWhileBlocked => expand(&["PUBLISH news VALUE"; 2]),
            Broadcast::Entry => expand(&["XADD news * message VALUE"]),
            Broadcast::Commands => {
                vec![command("ECHO", [LARGE.slice(..SHOWN_BYTES)]); SHOWN_COMMANDS]
            }
        };
        tokio::spawn(async move { redis(&ports, all.concat(), all.len(), Manner::Prompt).await });
    }
    let mut stream = stream?;
    if !manner.reads() {
        return Ok(Box::new(stream));
    }
    let receive = async {
        match broadcast {
            Broadcast::Messages | Broadcast::MessagesWhileBlocked => {
                read_replies(&mut stream, 2, true).await
            }
            Broadcast::Entry => read_replies(&mut stream, 1, true).await,
            Broadcast::Commands => {
                let mut shown = 0;
                while shown < SHOWN_COMMANDS {
                    let bytes = stream.read_line(&mut String::new()).await?;
                    ensure!(bytes > 0, "the node has closed the connection");
                    shown += usize::from(bytes > SHOWN_BYTES);
                }
                Ok(())
            }
        }
    };
    timeout(PATIENCE, receive).await??;
    Ok(Box::new(stream))
}
