//! The shards that a command with `--shard` concerns.
//!
//! Members, leaders and events belong to one shard, and the members of all shards have the same
//! names. One address may lead to any shard. So with several shards, these commands use a client
//! that calls only the nodes of the chosen one.

use crate::{
    client::{Client, Shard},
    cmd::Failure,
};

/// The shards to ask.
pub(crate) enum Chosen {
    /// The installation has one shard, which the command's own client reaches.
    Only,
    /// The installation has several shards. These are the chosen ones, each with its client.
    Among(Vec<(u32, Client)>),
}

/// The shard with this number, or all without one.
///
/// # Errors
/// If there is no such shard, or no node answers.
pub(crate) async fn choose(client: &Client, number: Option<u32>) -> Result<Chosen, Failure> {
    if !client.has_several_shards().await? {
        return match number {
            None | Some(0) => Ok(Chosen::Only),
            Some(number) => Err(no_such(number, "only shard 0")),
        };
    }
    let all = client.shards().await?.shards;
    let chosen = all.iter().filter(|shard| number.is_none_or(|number| number == shard.number));
    let chosen: Vec<_> = chosen.map(|shard| (shard.number, client.on_shard(shard))).collect();
    match number {
        Some(number) if chosen.is_empty() => {
            let numbers = all.iter().map(|shard: &Shard| shard.number.to_string());
            Err(no_such(number, &format!("only {}", numbers.collect::<Vec<_>>().join(", "))))
        }
        _ => Ok(Chosen::Among(chosen)),
    }
}

/// The client for a change of one shard.
///
/// # Errors
/// As [`choose`], and if there are several shards and `number` names none.
pub(crate) async fn one(client: &Client, number: Option<u32>) -> Result<Client, Failure> {
    match choose(client, number).await? {
        Chosen::Only => Ok(client.clone()),
        Chosen::Among(mut chosen) => match (number, chosen.pop()) {
            (Some(_), Some((_, client))) => Ok(client),
            _ => Err(Failure::Usage(
                "nothing was changed: there are several shards, and each has its own members; \
                 name one with --shard N (larder member list shows all)"
                    .into(),
            )),
        },
    }
}

fn no_such(number: u32, known: &str) -> Failure {
    Failure::Usage(format!("there is no shard {number}, {known}; see larder shards"))
}
