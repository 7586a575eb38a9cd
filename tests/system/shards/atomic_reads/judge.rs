//! A writer switches pairs of keys between two states, atomically. A read during a switch must get
//! the reply of one of these states.

use std::cell::Cell;

use crate::harness::{Node, PATIENCE, Redis, eventually, timed_out};

/// For each kind of pair, the command that gives the key `#` the element `$`.
pub const KINDS: [(&str, &str); 8] = [
    ("string", "APPEND # $"),
    ("present", "SET # $"),
    ("set", "SADD # $"),
    ("zset", "ZADD # $ $"),
    ("hyperloglog", "PFADD # $"),
    ("stream", "XADD # $-0 field $"),
    ("list", "RPUSH # $"),
    ("hash", "HSET # $ $"),
];

/// The elements of both keys in each state. Unions, intersections and differences of a mixed state
/// differ from those of both states, even in size.
const ELEMENTS: [[&str; 2]; 2] = [["12", "23"], ["456", "567"]];

/// The keys of a pair. All pairs are in one slot, which shard 1 has if there are two.
pub fn pair(kind: &str) -> [String; 2] {
    ["a", "b"].map(|name| format!("{{foo}}{kind}:{name}"))
}

/// A Redis client for commands that are separated by semicolons.
pub struct Client(Redis);

impl Client {
    pub async fn connect(node: &Node) -> Self {
        let connect = async || Redis::connect(&node.socket(3)).await;
        Self(eventually("a connection", PATIENCE, connect).await)
    }

    /// Sends a pipeline, and again while the node is too busy for it.
    pub async fn replies(&mut self, commands: &str) -> Vec<Result<String, String>> {
        let words: Vec<Vec<_>> =
            commands.split(';').map(|one| one.split_whitespace().collect()).collect();
        let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
        let is_busy = |error: &&String| {
            ["TRYAGAIN", "MASTERDOWN", "OUTCOMEUNKNOWN", "LOADING", "ERR the request takes longer"]
                .iter()
                .any(|code| error.starts_with(code))
        };
        let mut ask = async || {
            let replies = self.0.ask_all(&words).await.unwrap_or_else(|why| timed_out(why));
            let busy = replies.iter().filter_map(|reply| reply.as_ref().err()).find(is_busy);
            busy.cloned().map_or(Ok(replies), Err)
        };
        match ask().await {
            Ok(replies) => replies,
            Err(_) => eventually(&format!("replies to {commands:.200}"), PATIENCE, ask).await,
        }
    }

    /// The same for commands that must succeed.
    pub async fn ask(&mut self, commands: &str) -> Vec<String> {
        let replies: Result<_, _> = self.replies(commands).await.into_iter().collect();
        replies.unwrap_or_else(|error| panic!("{commands:.200}: {error}"))
    }

    /// Puts the first and the second key of a pair into these states, in one transaction.
    pub async fn switch(&mut self, kind: &str, states: [usize; 2]) {
        let (_, add) = KINDS.iter().find(|(name, _)| *name == kind).unwrap();
        let mut commands = "MULTI;".to_owned();
        for (index, (key, state)) in pair(kind).iter().zip(states).enumerate() {
            commands += &format!("DEL {key};");
            let elements =
                if (kind, state) == ("present", 1) { "" } else { ELEMENTS[state][index] };
            for element in elements.chars() {
                commands += &(add.replace('#', key).replace('$', &element.to_string()) + ";");
            }
        }
        self.ask(&(commands + "EXEC")).await;
    }

    /// Repeats `read` during so many switches of a pair. Fails at a reply of neither state.
    pub async fn judge(
        &mut self,
        kind: &str,
        switches: usize,
        mut read: impl AsyncFnMut() -> Vec<String>,
    ) -> Result<(), String> {
        let mut expected = Vec::new();
        for state in 0..2 {
            self.switch(kind, [state; 2]).await;
            expected.push(read().await);
        }
        assert!(expected[0] != expected[1], "both states have the reply {:?}", expected[0]);
        let is_done = Cell::new(false);
        let write = async {
            for switch in 0..switches {
                self.switch(kind, [switch % 2; 2]).await;
            }
            is_done.set(true);
        };
        let check = async {
            while !is_done.get() {
                for (index, reply) in read().await.iter().enumerate() {
                    if expected.iter().all(|replies| replies[index] != *reply) {
                        return Err(format!("no state has the reply {reply:.60}"));
                    }
                }
            }
            Ok(())
        };
        tokio::join!(write, check).1
    }
}
