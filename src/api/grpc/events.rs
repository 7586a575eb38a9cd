//! Events: the merged histories of the members as a stream. The next events are fetched when the
//! client takes them.

use std::sync::Arc;

use tonic::Request;

use super::{
    context::Api,
    paced::Caller,
    streams::{AnswerStream, Answers},
};
use crate::{
    admission::Permit,
    error::{Error, Result},
    history::Event,
    proto::v1 as pb,
    service::events::{Chunk, EventQuery, MergedEvents},
    time::UnixMillis,
};

/// The most positions in a request. A cluster has far fewer members.
const MAX_POSITIONS: usize = 256;

pub(super) async fn start(
    caller: Caller,
    request: Request<pb::EventsRequest>,
) -> Result<AnswerStream<pb::EventsResponse>> {
    let (query, api) = (query(request.into_inner())?, Arc::clone(&caller.api));
    let permit = api.admission.events()?;
    let merged = MergedEvents::new(Arc::clone(&api.cluster), query);
    Ok(caller.stream(Events { api, merged, _permit: permit }))
}

/// The events of a client's call.
struct Events {
    api: Arc<Api>,
    merged: MergedEvents,
    _permit: Permit,
}

impl Answers for Events {
    type Answer = pb::EventsResponse;

    async fn next(&mut self) -> Result<Option<pb::EventsResponse>> {
        Ok(self.merged.next().await.map(|chunk| response(&self.api, chunk)))
    }
}

fn query(request: pb::EventsRequest) -> Result<EventQuery> {
    if request.after.len() > MAX_POSITIONS {
        return Err(Error::Invalid(format!(
            "the request has {} positions; send at most {MAX_POSITIONS}, one for each node",
            request.after.len()
        )));
    }
    let after = request.after.into_iter().map(|position| (position.node, position.sequence));
    Ok(EventQuery {
        since: UnixMillis(request.since_ms),
        after: after.collect(),
        follow: request.follow,
        all_members: request.all_members,
    })
}

fn event(event: Event) -> pb::Event {
    pb::Event {
        time_ms: event.time_ms,
        node: event.node,
        incarnation: event.incarnation,
        boot_counter: event.boot,
        sequence: event.sequence,
        kind: event.kind,
        message: event.message,
        details: serde_json::Value::Object(event.details).to_string(),
    }
}

fn response(api: &Api, chunk: Chunk) -> pb::EventsResponse {
    let unanswered = chunk.unanswered.into_iter();
    pb::EventsResponse {
        header: api.current_header(),
        events: chunk.events.into_iter().map(event).collect(),
        unanswered: unanswered
            .map(|(node, message)| pb::UnansweredMember { node, message })
            .collect(),
    }
}
