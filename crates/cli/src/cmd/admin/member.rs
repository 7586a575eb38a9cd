//! `member`: shows and changes the members of the cluster.

use clap::{Args, Subcommand};
use futures::future::join_all;
use serde_json::{Value, json};

use super::shard_choice::{self, Chosen};
use crate::{
    client::{Client, ClientError, Header, Member},
    cmd::{Failure, Printer, output::table},
};

/// Show and change the members of the cluster.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
A stopped node stays a member. To remove it, scale down, start a new node with its name, or use
this command.

Examples:
  larder member list
  larder member retire 4          remove a member whose node is gone for good
  larder member promote 3         make a learner a voter, in place of one that is down
  larder member retire 4 --shard 1")]
pub struct MemberArgs {
    /// What to do.
    #[command(subcommand)]
    pub verb: MemberVerb,
    /// The shard of the members. Required for a change if there are several shards.
    #[arg(long, global = true, value_name = "N")]
    pub shard: Option<u32>,
}

/// The subcommands of `member`.
#[derive(Debug, Clone, Subcommand)]
pub enum MemberVerb {
    /// List the members.
    List,
    /// Remove a member whose node is gone for good.
    #[command(after_help = "\
The command refuses to remove a member that is still reachable: stop it first, or scale down. It
also refuses a removal that would leave no majority (quorum). The other members keep their data.
If the node comes back with its old data directory, it joins as a new member.

Examples:
  larder member retire 4
  larder member retire 4 --timeout 30s      wait longer for the change")]
    Retire {
        /// The name of the member.
        name: String,
    },
    /// Make a learner a voter, in place of an unreachable voter.
    #[command(after_help = "\
Normally the leader chooses the voters: the lowest names first, up to --max-voters. Use this
command if a voter is down and a learner is available.

Examples:
  larder member promote 3")]
    Promote {
        /// The name of the member.
        name: String,
    },
}

/// Runs `member`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: MemberArgs,
) -> Result<(), Failure> {
    match args.verb {
        MemberVerb::List => list(client, printer, args.shard).await,
        MemberVerb::Retire { name } => {
            let client = shard_choice::one(client, args.shard).await?;
            changed(client.retire_member(&name).await)?;
            done(printer, "retired", &name, "has left the cluster")?;
            if !printer.is_json() && has_one_voter(&client, &name).await {
                printer.note(
                    "fewer than three nodes can vote now, so only one does, and the cluster \
                     survives no failure; add a node",
                );
            }
            Ok(())
        }
        MemberVerb::Promote { name } => {
            let client = shard_choice::one(client, args.shard).await?;
            changed(client.promote_member(&name).await)?;
            done(printer, "promoted", &name, "is now a voter")
        }
    }
}

/// Whether too few members remain for three voters. Two would tolerate no more failures than one.
async fn has_one_voter(client: &Client, retired: &str) -> bool {
    let may_vote = |member: &&Member| !member.read_replica && member.node.name != retired;
    client.members().await.is_ok_and(|all| all.members.iter().filter(may_vote).count() < 3)
}

/// Checks the result of a change. For an unknown outcome, suggests listing the members, because
/// reading a key would not help.
fn changed(result: Result<Header, ClientError>) -> Result<(), Failure> {
    match result {
        Ok(_) => Ok(()),
        Err(ClientError::OutcomeUnknown(why)) => {
            let message = format!(
                "the outcome of the change is unknown: {why}; check with larder member list"
            );
            Err(Failure::Stopped { cause: ClientError::OutcomeUnknown(why), message })
        }
        Err(error) => Err(error.into()),
    }
}

fn done(printer: Printer, verb: &str, name: &str, what: &str) -> Result<(), Failure> {
    if printer.is_json() {
        return printer.json(&json!({ verb: name }));
    }
    printer.note(&format!("node {name} {what}"));
    Ok(())
}

const COLUMNS: [&str; 7] = ["NAME", "ID", "VOTER", "LEADER", "MATCHED", "PEERS AT", "CLIENTS AT"];

async fn list(client: &Client, printer: Printer, shard: Option<u32>) -> Result<(), Failure> {
    if let Chosen::Among(shards) = shard_choice::choose(client, shard).await? {
        return list_shards(&shards, printer).await;
    }
    let answer = client.members().await?;
    if printer.is_json() {
        let members: Vec<_> = answer.members.iter().map(member_json).collect();
        return printer
            .json(&json!({ "cluster_id": answer.header.cluster_id, "members": members }));
    }
    if answer.members.is_empty() {
        printer.note(
            "the cluster has no members yet: the node waits for the others; see larder status",
        );
    }
    let mut table = table(&COLUMNS, &["MATCHED"]);
    answer.members.iter().for_each(|member| table.add_row(row(member)));
    printer.bytes(table.to_string().as_bytes())
}

/// Lists the members of these shards. Fails only if none of them answers.
async fn list_shards(shards: &[(u32, Client)], printer: Printer) -> Result<(), Failure> {
    let answers = join_all(shards.iter().map(|(_, client)| client.members())).await;
    let (mut cluster_id, mut members, mut unanswered) = (String::new(), Vec::new(), Vec::new());
    for ((shard, _), answer) in shards.iter().zip(answers) {
        match answer {
            Ok(answer) => {
                // A new node does not know the id yet.
                cluster_id = cluster_id.max(answer.header.cluster_id);
                members.extend(answer.members.into_iter().map(|member| (*shard, member)));
            }
            Err(error) if unanswered.len() + 1 == shards.len() => return Err(error.into()),
            Err(error) => {
                printer.note(&format!("the members of shard {shard} are missing: {error}"));
                unanswered.push(*shard);
            }
        }
    }
    if printer.is_json() {
        let members = members.iter().map(|(shard, member)| {
            let mut value = member_json(member);
            value["shard"] = (*shard).into();
            value
        });
        return printer.json(&json!({
            "cluster_id": cluster_id,
            "members": Value::from_iter(members),
            "unanswered_shards": unanswered,
        }));
    }
    let mut table = table(&[&["SHARD"][..], &COLUMNS].concat(), &["MATCHED"]);
    for (shard, member) in &members {
        table.add_row([shard.to_string()].into_iter().chain(row(member)));
    }
    printer.bytes(table.to_string().as_bytes())
}

/// A member, for programs.
pub(crate) fn member_json(member: &Member) -> Value {
    json!({
        "name": member.node.name,
        "id": member.node.id,
        "voter": member.voter,
        "read_replica": member.read_replica,
        "leader": member.leader,
        "peer_address": member.peer_address,
        "client_address": member.client_address,
        "matched_index": member.matched_index,
    })
}

fn row(member: &Member) -> [String; 7] {
    let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
    [
        member.node.name.clone(),
        member.node.id.to_string(),
        if member.read_replica { "replica".into() } else { yes(member.voter) },
        yes(member.leader),
        member.matched_index.map_or_else(|| "-".to_owned(), |index| index.to_string()),
        member.peer_address.clone(),
        if member.client_address.is_empty() {
            "unknown".into()
        } else {
            member.client_address.clone()
        },
    ]
}
