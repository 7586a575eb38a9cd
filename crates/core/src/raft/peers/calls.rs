//! The receiving half of the stream `Calls`, which frequent calls share (`connection`).
//!
//! Each call gets exactly one result, also if it is cancelled. A failure becomes that call's
//! result, and does not end the stream.

use std::{collections::BTreeMap, future::ready, sync::Arc};

use futures::{
    Stream, TryStreamExt,
    future::{AbortHandle, Abortable},
};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Request, Status};

use super::{MAX_MESSAGE_BYTES, connection::MAX_CALLS};
use crate::proto::raft::{
    self as pb, call::Request as Asked, call_result::Response as Answer, peer_server::Peer,
};

/// Runs the calls at the same time, and returns their results as they come.
pub(crate) fn answer(
    service: impl Peer + Clone,
    calls: impl Stream<Item = Result<pb::Call, Status>>,
) -> impl Stream<Item = Result<pb::CallResult, Status>> {
    answer_with(move |request| run(service.clone(), request), calls)
}

fn answer_with<F: Future<Output = Result<Answer, Status>>>(
    run: impl Fn(Option<Asked>) -> F + Clone,
    calls: impl Stream<Item = Result<pb::Call, Status>>,
) -> impl Stream<Item = Result<pb::CallResult, Status>> {
    let writes = Arc::new(Mutex::new(BTreeMap::<u64, AbortHandle>::new()));
    let running = calls.try_filter_map(move |pb::Call { id, request }| {
        let registration = match request {
            Some(Asked::Cancel(_)) => {
                writes.lock().remove(&id).iter().for_each(AbortHandle::abort);
                return ready(Ok(None));
            }
            Some(Asked::Forward(_) | Asked::Run(_)) => {
                let (handle, registration) = AbortHandle::new_pair();
                writes.lock().insert(id, handle);
                Some((registration, Arc::clone(&writes)))
            }
            _ => None,
        };
        let run = run.clone();
        ready(Ok(Some(async move {
            let response = match registration {
                None => run(request).await,
                Some((registration, writes)) => {
                    let done = Abortable::new(run(request), registration).await;
                    writes.lock().remove(&id);
                    done.unwrap_or_else(|_| Err(Status::cancelled("the sender has given up")))
                }
            };
            Ok(pb::CallResult { id, response: Some(response.unwrap_or_else(failure)) })
        })))
    });
    // One more, so that a full stream still reads cancellations.
    running.try_buffer_unordered(MAX_CALLS + 1)
}

async fn run(service: impl Peer, request: Option<Asked>) -> Result<Answer, Status> {
    Ok(match request {
        Some(Asked::ReadIndex(request)) => {
            Answer::ReadIndex(service.read_index(Request::new(request)).await?.into_inner())
        }
        Some(Asked::Term(request)) => {
            Answer::Term(service.term(Request::new(request)).await?.into_inner())
        }
        Some(Asked::Forward(request)) => {
            Answer::Forward(sendable(service.forward(Request::new(request)).await?.into_inner())?)
        }
        Some(Asked::Run(request)) => {
            Answer::Run(sendable(service.run(Request::new(request)).await?.into_inner())?)
        }
        Some(Asked::Cancel(_)) | None => {
            return Err(Status::unimplemented("this node does not know the call"));
        }
    })
}

/// Fails a response that would end the stream. The sender then finds the outcomes in its log.
fn sendable<A: Message>(answer: A) -> Result<A, Status> {
    /// The most bytes of a result besides its response.
    const FRAMING_BYTES: usize = 32;
    match answer.encoded_len() + FRAMING_BYTES > MAX_MESSAGE_BYTES {
        true => Err(Status::out_of_range("the response is too large")),
        false => Ok(answer),
    }
}

fn failure(status: Status) -> Answer {
    let (message, details) = (status.message().into(), status.details().to_vec().into());
    Answer::Failure(pb::Failure { code: status.code().into(), message, details })
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::{StreamExt, stream};
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_full_stream_ends_the_writes_that_their_sender_gives_up() {
        let ids = 1..=MAX_CALLS as u64;
        let call = |id, request| Ok(pb::Call { id, request: Some(request) });
        let writes = ids.clone().map(|id| call(id, Asked::Forward(pb::ForwardRequest::default())));
        // The second cancellation of each call comes too late.
        let cancels = ids.clone().chain(ids.clone()).map(|id| call(id, Asked::Cancel(true)));
        let results = answer_with(|_| pending(), stream::iter(writes.chain(cancels)));
        let cancelled = results.map(|result| match result.unwrap() {
            pb::CallResult { id, response: Some(Answer::Failure(failure)) } => {
                assert_eq!(Code::from(failure.code), Code::Cancelled);
                id
            }
            other => panic!("{other:?}"),
        });
        let mut cancelled: Vec<_> = cancelled.collect().await;
        cancelled.sort_unstable();
        assert_eq!(cancelled, Vec::from_iter(ids));
    }
}
