//! The cluster's event history: one stream for all nodes, which continues on another node if its
//! server fails.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{
    FutureExt, Stream, StreamExt,
    stream::{BoxStream, try_unfold},
};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::{
    Client, ClientError, Event,
    error::{Failure, classify, may_resume},
    pool::Prefer,
    remote::MAX_ANSWER_BYTES,
};
use crate::proto::v1::{self as pb, cluster_client::ClusterClient};

/// The most reconnects without a new event in between. A followed stream has no limit.
const MAX_RESUMES: u32 = 8;
/// Time limit for the next events. The node itself waits for members that do not respond.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before reconnecting.
const PAUSE: Duration = Duration::from_millis(250);

/// Which events to stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EventsOptions {
    /// Only events from this time on, in milliseconds since 1970.
    pub since_ms: i64,
    /// Keep streaming new events.
    pub follow: bool,
}

/// An item in the event stream.
#[derive(Debug, Clone, PartialEq)]
pub enum EventsItem {
    /// An event of a node.
    Event(Box<Event>),
    /// The history of this node is missing. A followed stream delivers it once the node responds
    /// again.
    Unanswered {
        /// The node's name.
        node: String,
        /// The reason.
        message: String,
    },
    /// No node currently serves the followed stream. The client keeps trying.
    Interrupted(ClientError),
}

/// A stream of events, ordered by time.
pub struct Events {
    items: BoxStream<'static, Result<EventsItem, ClientError>>,
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

impl Stream for Events {
    type Item = Result<EventsItem, ClientError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().items.poll_next_unpin(cx)
    }
}

impl Client {
    /// Streams the events of all nodes. One node collects them from the others. If it fails,
    /// another node continues from the same position.
    pub fn events(&self, options: EventsOptions) -> Events {
        let progress = Progress {
            client: self.clone(),
            options,
            after: BTreeMap::new(),
            stream: None,
            received: VecDeque::new(),
            begun: false,
            breaks: 0,
        };
        Events { items: try_unfold(progress, Progress::next).boxed() }
    }
}

/// The state of an event stream, which outlasts its connections.
struct Progress {
    client: Client,
    options: EventsOptions,
    /// The sequence number of the last event from each node, by the node's name.
    after: BTreeMap<String, u64>,
    stream: Option<Streaming<pb::EventsResponse>>,
    /// Received, but not returned yet.
    received: VecDeque<EventsItem>,
    /// Whether any node has served the stream yet.
    begun: bool,
    /// Reconnects since the last event.
    breaks: u32,
}

impl Progress {
    async fn next(mut self) -> Result<Option<(EventsItem, Self)>, ClientError> {
        loop {
            if let Some(item) = self.received.pop_front() {
                return Ok(Some((item, self)));
            }
            let broke = match &mut self.stream {
                None => match self.begin().await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        self.begun = true;
                        continue;
                    }
                    Err(error) => error,
                },
                Some(stream) => match answer(stream, self.options.follow).await {
                    Ok(Some(response)) => {
                        self.take(response);
                        continue;
                    }
                    Ok(None) if !self.options.follow => return Ok(None),
                    Ok(None) => ClientError::Broken("the node ended the stream".into()),
                    Err(error) => error,
                },
            };
            let was_open = self.stream.take().is_some();
            self.breaks += 1;
            let goes_on = self.begun && (self.options.follow || self.breaks <= MAX_RESUMES);
            if !goes_on || !may_resume(&broke, was_open) {
                return Err(broke);
            }
            sleep(PAUSE).await;
            // One failure may be only a restart of the node. So report the second in a row, once.
            if self.options.follow && self.breaks == 2 {
                self.received.push_back(EventsItem::Interrupted(broke));
            }
        }
    }

    /// Opens a gRPC stream that continues after the events received so far.
    async fn begin(&self) -> Result<Streaming<pb::EventsResponse>, ClientError> {
        let position = |(node, sequence): (&String, &u64)| pb::EventPosition {
            node: node.clone(),
            sequence: *sequence,
        };
        let request = pb::EventsRequest {
            since_ms: self.options.since_ms,
            follow: self.options.follow,
            all_members: true,
            after: self.after.iter().map(position).collect(),
        };
        let send = |channel| {
            let request = request.clone();
            let mut stub = ClusterClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
            async move { stub.events(request).await }.boxed()
        };
        self.client.open(Prefer::First, send).await
    }

    fn take(&mut self, response: pb::EventsResponse) {
        for event in response.events {
            self.breaks = 0;
            self.after.insert(event.node.clone(), event.sequence);
            self.received.push_back(EventsItem::Event(Box::new(Event {
                time_ms: event.time_ms,
                node: event.node,
                incarnation: event.incarnation,
                boot: event.boot_counter,
                sequence: event.sequence,
                kind: event.kind,
                message: event.message,
                details: serde_json::from_str(&event.details).unwrap_or_default(),
            })));
        }
        let unanswered = response.unanswered.into_iter();
        self.received.extend(
            unanswered.map(|one| EventsItem::Unanswered { node: one.node, message: one.message }),
        );
    }
}

/// Receives the next message. A followed stream may stay silent for long; the connection's
/// keepalive detects a dead node.
async fn answer(
    stream: &mut Streaming<pb::EventsResponse>,
    follow: bool,
) -> Result<Option<pb::EventsResponse>, ClientError> {
    let answer = match follow {
        true => Ok(stream.message().await),
        false => timeout(EVENTS_TIMEOUT, stream.message()).await,
    };
    match answer {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(match classify(&status) {
            Failure::Answered(refusal) => ClientError::Refused(Box::new(refusal)),
            Failure::NotSent(why) | Failure::Broken(why) => ClientError::Broken(why),
            Failure::TimedOut => ClientError::DeadlineExceeded("no events came in time".into()),
        }),
        Err(_) => {
            Err(ClientError::DeadlineExceeded(format!("no events came for {EVENTS_TIMEOUT:?}")))
        }
    }
}
