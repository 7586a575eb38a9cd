//! Reads the calls from nodes of other shards, within this node's memory limits.
//!
//! Without credentials, any client of the port can make calls. So all streams share two budgets.
//! Every call counts in the first one until its reply is written, and waits for capacity there. The
//! bytes of a large call count in the second one, so that they never keep out the steps of a move.

use std::{sync::Arc, time::Duration};

use prost::Message;
use tokio::time::timeout;
use tonic::body::Body;

use super::frames::Inbox;
use crate::{
    admission::{Connection, MEDIUM_BYTES, ResponseBudget, ResponsePermit, pool::Permit},
    error::{Error, Result},
    memory,
    proto::{link::Call, parts::has_more_parts},
    state::ValueLimit,
};

/// The longest call: the largest write of any cluster, with room to spare.
pub(crate) const MAX_CALL_BYTES: usize = 192 * 1024 * 1024;
/// Every node takes a call of this size, whatever its memory limit is.
pub(super) const USUAL_CALL_BYTES: usize = 32 * 1024 * 1024;
/// The most parts (nested messages and list elements) of a call. A transaction with that many has
/// up to half as many arguments.
const MAX_PARTS: usize = 512 * 1024;
/// What a call counts besides its bytes. It includes a reply of this size.
pub(crate) const CALL_BYTES: usize = 1024;
/// The longest encoding of a call's id, which is its first field.
pub(super) const ID_BYTES: usize = 11;
/// How long a large call waits for its budget before it is refused. All later calls wait too.
const ROOM_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a call may take from its length to its last byte.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The two budgets for the calls of all other nodes.
#[derive(Clone)]
pub(crate) struct Capacity {
    all: ResponseBudget,
    large: ResponseBudget,
}

impl Capacity {
    /// The budget of large calls gets `bytes`. That of all calls gets twice as much, because many
    /// calls only wait for changes.
    pub(crate) fn new(bytes: usize) -> Self {
        Self { all: ResponseBudget::new(2 * bytes), large: ResponseBudget::new(bytes) }
    }
}

/// A call that has arrived.
pub(crate) struct InboundCall {
    pub(crate) id: u64,
    /// The call, or why it is refused.
    pub(crate) call: Result<Call>,
    /// The call's part of the first budget. The reply must hold it until it is written.
    pub(crate) permit: ResponsePermit,
    pub(crate) length: usize,
}

/// The calls on one stream.
pub(crate) struct Inbound {
    inbox: Inbox,
    room: Capacity,
    connection: Arc<Connection>,
}

impl Inbound {
    pub(crate) fn new(body: Body, room: Capacity, connection: Arc<Connection>) -> Self {
        Self { inbox: Inbox::new(body), room, connection }
    }

    /// The next call; `None` once the stream has ended, is broken, or stalls within a call.
    pub(crate) async fn next(&mut self) -> Option<InboundCall> {
        let length = self.inbox.length().await.filter(|length| *length <= MAX_CALL_BYTES)?;
        let is_large = ResponsePermit::is_needed(length);
        let counted = CALL_BYTES + if is_large { 0 } else { length };
        let permit = self.room.all.reserve_any(counted, Some(&self.connection)).await?;
        let (id, call) = if !is_large && self.inbox.has(length) {
            let call = Call::decode(self.inbox.take(length).await?).ok()?;
            (call.id, Ok(call))
        } else {
            Box::pin(timeout(ARRIVAL_TIMEOUT, self.await_call(length))).await.ok()??
        };
        Some(InboundCall { id, call, permit, length })
    }

    /// Reads a call that is large or has not fully arrived. Returns its id, and the call or why it
    /// is refused. `None` if the stream is broken.
    async fn await_call(&mut self, length: usize) -> Option<(u64, Result<Call>)> {
        let own = ValueLimit::of_memory(memory::watermarks().map_or(0, |marks| marks.limit));
        let is_too_large = length > own.message_bytes().max(USUAL_CALL_BYTES);
        let room = async {
            let permit = self.room.large.reserve(length, None).await;
            (permit, Permit::take(if length > MEDIUM_BYTES { length } else { 0 }).await)
        };
        let room = match is_too_large {
            true => None,
            false => timeout(ROOM_TIMEOUT, room).await.ok(),
        };
        // From here on the node waits for the sender, and may close the connection if it stalls.
        let _client_wait = self.connection.wait();
        // A refused call is skipped, except for the id that its reply needs.
        let Some((permit, _arriving)) = room else {
            let id = id_of(&self.inbox.take(ID_BYTES).await?);
            self.inbox.skip(length - ID_BYTES).await?;
            if is_too_large {
                return Some((id, Err(own.exceeded_by("the request for another shard", length))));
            }
            let why = "too many large requests of other shards are in progress; try again";
            return Some((id, Err(Error::Unavailable(why.into()))));
        };
        let bytes = self.inbox.take(length).await?;
        if has_more_parts::<Call>(&bytes, MAX_PARTS) {
            let why = format!("the request has more than {MAX_PARTS} parts; split it");
            return Some((id_of(&bytes[..ID_BYTES]), Err(Error::Invalid(why))));
        }
        let call =
            Call::decode(permit.into_iter().fold(bytes, |bytes, one| one.hold(bytes))).ok()?;
        Some((call.id, Ok(call)))
    }
}

/// The id of the call that begins with these bytes.
fn id_of(beginning: &[u8]) -> u64 {
    let mut call = Call::default();
    // It fails where the bytes end, after the id.
    drop(call.merge(beginning));
    call.id
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;
    use crate::{
        proto::link::{Words, call::Request},
        service::routing::frames::Outbox,
    };

    const ROOM: usize = 100 * 1024;

    fn write(id: u64, bytes: usize) -> Call {
        Call { id, request: Some(Request::Write(vec![7; bytes].into())), ..Call::default() }
    }

    fn stream(room: &Capacity, calls: impl IntoIterator<Item = Call>) -> Inbound {
        let outbox = Arc::<Outbox>::default();
        calls.into_iter().for_each(|call| outbox.push(&call, None));
        Inbound::new(outbox.body(), room.clone(), Connection::alone())
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_call_without_room_is_refused_and_does_not_stop_the_others() {
        let calls = [write(1, ROOM), write(u64::MAX, ROOM), write(3, 10), write(4, ROOM)];
        let mut arrivals = stream(&Capacity::new(ROOM), calls.clone());
        let (kept, begun) = (arrivals.next().await.unwrap(), Instant::now());
        let refused = arrivals.next().await.unwrap();
        assert!(matches!(
            refused,
            InboundCall { id: u64::MAX, call: Err(Error::Unavailable(_)), .. }
        ));
        assert_eq!(arrivals.next().await.unwrap().call.as_ref(), Ok(&calls[2]));
        assert_eq!(begun.elapsed(), ROOM_TIMEOUT);
        drop(kept);
        assert_eq!(arrivals.next().await.unwrap().call.as_ref(), Ok(&calls[3]));
    }

    #[tokio::test(start_paused = true)]
    async fn small_calls_of_all_streams_wait_for_replies() {
        let (room, mut kept) = (Capacity::new(ROOM), Vec::new());
        let mut first = stream(&room, (1..1000).map(|id| write(id, 10)));
        kept.extend(std::iter::from_fn(|| first.next().now_or_never()));
        assert_eq!(kept.len(), ROOM / CALL_BYTES);
        let mut second = stream(&room, [write(1, 10)]);
        let mut next = Box::pin(second.next());
        assert!(futures::poll!(&mut next).is_pending());
        kept.pop();
        assert!(next.await.is_some());
    }

    #[tokio::test]
    async fn a_call_with_too_many_parts_is_refused() {
        let words = Words { tags: Bytes::new(), from: 0, words: vec![Bytes::new(); MAX_PARTS] };
        let call = Call { id: 5, request: Some(Request::Publish(words)), ..Call::default() };
        let refused = stream(&Capacity::new(ROOM), [call]).next().await.unwrap();
        assert!(matches!(refused, InboundCall { id: 5, call: Err(Error::Invalid(_)), .. }));
    }
}
