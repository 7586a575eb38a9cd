//! The judge of gRPC pipelines. Each operation is applied after all earlier ones of its stream,
//! also if the node defers some reads.

use std::collections::BTreeMap;

use larder::proto::v1::{
    self as pb, pipeline_request::Operation, pipeline_response::Result as Reply,
};

use super::judges::{ATTEMPT, Step};
use crate::{
    harness::{Rpc, within},
    shards::support::{ensure, get, increment, text},
};

/// What each operation adds to a counter; 0 reads it. The last reads have no write to join.
const DELTAS: [i64; 8] = [1, 0, 0, 1, 0, 0, 0, 0];

fn request((id, delta): (u64, i64)) -> pb::PipelineRequest {
    let operation = match delta {
        0 => Operation::Get(get("1", "piped")),
        _ => Operation::Increment(increment("1", "piped", None)),
    };
    pb::PipelineRequest { id, operation: Some(operation) }
}

pub async fn judge(client: &Rpc) -> Step {
    let requests: Vec<_> = (1_u64..).zip(DELTAS).map(request).collect();
    let requests = within(ATTEMPT, futures::stream::iter(requests));
    let mut answers = client.cache().pipeline(requests).await.ok()?.into_inner();
    let mut by_id = BTreeMap::<u64, i64>::new();
    while let Some(answer) = answers.message().await.ok()? {
        let value = match answer.result? {
            Reply::Get(reply) => text(&reply.value).parse().unwrap_or(0),
            Reply::Increment(reply) => reply.value,
            _ => return None,
        };
        if by_id.insert(answer.id, value).is_some() {
            return Some(Err(format!("operation {} has two answers", answer.id)));
        }
    }
    let values: Vec<_> = by_id.into_values().collect();
    (values.len() == DELTAS.len()).then_some(())?;
    // Late writes of earlier steps may add more.
    let is_in_order = (1..DELTAS.len()).all(|at| values[at] >= values[at - 1] + DELTAS[at]);
    Some(ensure(is_in_order, format!("adding {DELTAS:?} got {values:?}")))
}
