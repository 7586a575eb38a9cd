//! What only a cluster with nodes of release 0.3 needs.
//!
//! That release has a protobuf encoding for the commands that it forwards to another shard, and its
//! leader knows a part of today's message.

use super::message::{RemoteCommand, RemoteStep, decode_watched, encode_reply, encode_watched};
use crate::{
    node::script_cache::Script,
    proto::link::{self as pb, redis_command::Work as Wanted, redis_step},
    protocol::reply::{Reply, Version},
};

/// Whether a leader of release 0.3 would read a command correctly. It ignores watched keys.
pub(super) fn leader_understands(command: &RemoteCommand) -> bool {
    command.watched().is_empty()
        && command.steps().iter().all(|step| matches!(step, RemoteStep::Words(_)))
}

pub(super) fn encode(command: &RemoteCommand, version: Version) -> Wanted {
    let encode_step = |step: &RemoteStep| {
        let step = match step.clone() {
            RemoteStep::Words(words) => {
                redis_step::Step::Command(pb::Words { tags: Default::default(), from: 0, words })
            }
            RemoteStep::Script(Script { text, keys, arguments, only_reads }) => {
                redis_step::Step::Script(pb::RedisScript { text, keys, arguments, only_reads })
            }
            RemoteStep::Replied(reply) => redis_step::Step::Reply(encode_reply(reply, version)),
            // That release takes no such transaction, and refuses a step without a content.
            RemoteStep::Packed(_) => return pb::RedisStep { step: None },
        };
        pb::RedisStep { step: Some(step) }
    };
    match command {
        RemoteCommand::One(step) => Wanted::One(encode_step(step)),
        RemoteCommand::Transaction { steps, watched } => {
            Wanted::Transaction(pb::RedisTransaction {
                steps: steps.iter().map(encode_step).collect(),
                conditions: encode_watched(watched),
            })
        }
    }
}

pub(super) fn decode(wanted: Wanted) -> Option<RemoteCommand> {
    let decode_step = |step: pb::RedisStep| {
        Some(match step.step? {
            redis_step::Step::Command(command) => RemoteStep::Words(command.words),
            redis_step::Step::Script(pb::RedisScript { text, keys, arguments, only_reads }) => {
                RemoteStep::Script(Script { text, keys, arguments, only_reads })
            }
            redis_step::Step::Reply(reply) => RemoteStep::Replied(Reply::Encoded(reply)),
        })
    };
    match wanted {
        Wanted::One(step) => decode_step(step).map(RemoteCommand::One),
        Wanted::Transaction(pb::RedisTransaction { steps, conditions }) => {
            let steps = steps.into_iter().map(decode_step).collect::<Option<_>>()?;
            Some(RemoteCommand::Transaction { steps, watched: decode_watched(conditions)? })
        }
        _ => None,
    }
}
