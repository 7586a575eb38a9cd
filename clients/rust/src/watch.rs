//! Watch: the changes of keys as a stream, which resumes on another node if its node fails.
//!
//! Each response has a *position* in the history of changes, from which the client reconnects. A
//! watch may begin with the *present entries*, the keys that exist already. During these it has no
//! position, and cannot resume.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    str::FromStr,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt, Stream, StreamExt,
    stream::{BoxStream, try_unfold},
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Streaming};

use super::{
    Applied, Client, ClientError, Entry, Refusal,
    error::{Failure, classify, may_resume},
    ops::stub,
    pool::Prefer,
    scan::entry_of,
};
use crate::{
    proto::v1::{self as pb, ChangeReason},
    terms::Position,
};

/// Pause before reconnecting.
const PAUSE: Duration = Duration::from_millis(100);

/// What to watch, and from where. An empty bound is no bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Only keys from this one on, inclusive.
    pub start: Bytes,
    /// Only keys before this one, exclusive.
    pub end: Bytes,
    /// Only changes after this position; `None` for those from now on.
    pub after: Option<Position>,
    /// The [`Change::origin`] that came with `after`. Without it, a position of another cluster
    /// goes unnoticed.
    pub origin: Origin,
    /// Begin with all present entries. Excludes `after`.
    pub present: bool,
    /// Report also what each key had before.
    pub previous: bool,
    /// Omit the values.
    pub keys_only: bool,
    /// Report sets, sorted sets, lists, streams, and hashes above 1 MiB, without their elements.
    /// This is the default. Otherwise each of their changes is [`Reason::Deleted`].
    pub collections: bool,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            prefix: Bytes::new(),
            start: Bytes::new(),
            end: Bytes::new(),
            after: None,
            origin: Origin::default(),
            present: false,
            previous: false,
            keys_only: false,
            collections: true,
        }
    }
}

/// Names the cluster and the keyspace to which a position belongs. The default names none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Origin {
    cluster: u64,
    keyspaces: u64,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:013x}-{:013x}", self.cluster, self.keyspaces)
    }
}

impl FromStr for Origin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Each hash has 13 hex digits. A truncated one would look like that of other keyspaces.
        let number =
            |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 13);
        let both = text.split_once('-').and_then(|(one, other)| number(one).zip(number(other)));
        let (cluster, keyspaces) = both.ok_or("write an origin as a watch has reported it")?;
        Ok(Self { cluster, keyspaces })
    }
}

/// Why a watch reports a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The key was there when the watch began.
    Present,
    /// A write gave it a value.
    Set,
    /// Only its time to live changed.
    Touched,
    /// A client deleted it.
    Deleted,
    /// Its time to live ran out.
    Expired,
    /// It made room for others.
    Evicted,
}

impl Reason {
    /// As a word.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Present => "present",
            Self::Set => "set",
            Self::Touched => "touched",
            Self::Deleted => "deleted",
            Self::Expired => "expired",
            Self::Evicted => "evicted",
        }
    }

    fn leaves_value(self) -> bool {
        matches!(self, Self::Present | Self::Set | Self::Touched)
    }
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Why it is reported.
    pub reason: Reason,
    /// The key.
    pub key: Bytes,
    /// What the key has now; `None` if it is gone.
    pub entry: Option<Entry>,
    /// What it had before, if requested.
    pub previous: Option<Entry>,
    /// Watch from here to get the changes that follow. `None` while the present entries come.
    pub position: Option<Position>,
    /// Keep this with the position: see [`WatchOptions::origin`].
    pub origin: Origin,
    /// Whether the key is a collection, whose entry has no value: see
    /// [`WatchOptions::collections`].
    pub is_collection: bool,
}

/// A stream of changes in order, each of them once.
pub struct Watch {
    changes: BoxStream<'static, Result<Change, ClientError>>,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Stream for Watch {
    type Item = Result<Change, ClientError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().changes.poll_next_unpin(cx)
    }
}

impl Client {
    /// Watches the changes of keys. When this returns, the watch has begun: it reports every later
    /// write.
    ///
    /// The stream survives the loss of nodes and never ends by itself. It ends with an error if
    /// the cluster no longer keeps the changes that follow or another cluster has replaced it
    /// ([`ClientError::is_compacted`]), or if its node fails while it sends the present entries.
    /// Watch again with [`WatchOptions::present`] then.
    ///
    /// # Errors
    /// As [`Client::get`]. In a spread keyspace, [`ClientError::is_cross_slot`] unless the watch
    /// has one key, or a prefix with a whole hash tag. A running watch ends with that error when
    /// its keyspace is spread.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        if options.present && options.after.is_some() {
            let why = "a watch begins with the existing keys or after a position, not both";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        let progress = Progress::begin(self, options, Duration::ZERO).await?;
        Ok(Watch { changes: try_unfold(progress, Progress::next).boxed() })
    }
}

/// A watch in progress.
pub(super) struct Progress {
    client: Client,
    options: WatchOptions,
    /// How often the node reports its position; zero for its default.
    report_every: Duration,
    /// The position from which to resume. `None` while the present entries come.
    position: Option<pb::WatchPosition>,
    /// The cluster id in the first response. The client compares later ones with it, because a
    /// watch has no position for the node to check while the present entries come.
    cluster_id: Option<String>,
    stream: Option<Streaming<pb::WatchResponse>>,
    /// Received, but not returned yet.
    changes: VecDeque<Change>,
}

impl Progress {
    /// Opens a watch, and waits for its first response. From then on, it misses no change.
    pub(super) async fn begin(
        client: &Client,
        options: WatchOptions,
        report_every: Duration,
    ) -> Result<Self, ClientError> {
        let Origin { cluster, keyspaces } = options.origin;
        let position = |after: Position| pb::WatchPosition { cluster, keyspaces, ..after.into() };
        let mut progress = Self {
            client: client.clone(),
            position: options.after.map(position),
            cluster_id: None,
            options,
            report_every,
            stream: None,
            changes: VecDeque::new(),
        };
        progress.connect().await?;
        let begun = async {
            loop {
                match progress.receive().await {
                    // Not a node's error, which would be `Refused`: a proxy has ended the stream.
                    Err(ClientError::Broken(_)) => sleep(PAUSE).await,
                    done => return done,
                }
                progress.connect().await?;
            }
        };
        timeout(client.timeout, begun).await.map_err(|_| {
            ClientError::DeadlineExceeded("the watch did not begin in time".into())
        })??;
        Ok(progress)
    }

    async fn next(mut self) -> Result<Option<(Change, Self)>, ClientError> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Ok(Some((change, self)));
            }
            self.next_response().await?;
        }
    }

    /// Waits for the next response, and reconnects as needed. The response may have only a
    /// position.
    pub(super) async fn next_response(&mut self) -> Result<(), ClientError> {
        loop {
            let done = match self.stream {
                Some(_) => self.receive().await.map(|()| true),
                None => self.connect().await.map(|()| false),
            };
            match done {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => {
                    let was_open = self.stream.take().is_some();
                    if self.position.is_none() || !may_resume(&error, was_open) {
                        return Err(error);
                    }
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// The changes received since the last call.
    pub(super) fn take(&mut self) -> VecDeque<Change> {
        std::mem::take(&mut self.changes)
    }

    /// The highest revision whose changes were all received.
    pub(super) fn complete_revision(&self) -> u64 {
        self.position.map(Position::from).map_or(0, |position| match position.changes {
            // The position is after all changes of its revision.
            u32::MAX => position.revision,
            _ => position.revision.saturating_sub(1),
        })
    }

    async fn connect(&mut self) -> Result<(), ClientError> {
        let WatchOptions { prefix, start, end, present, previous, keys_only, collections, .. } =
            self.options.clone();
        let keyspace = self.client.keyspace.to_string();
        let request = pb::WatchRequest {
            ranges: vec![pb::WatchRange { keyspace, prefix, start, end, ..Default::default() }],
            after: self.position,
            present: present && self.position.is_none(),
            previous,
            keys_only,
            collections,
            report_ms: self.report_every.as_millis() as i64,
        };
        let send = |channel| {
            let request = request.clone();
            async move { stub(channel).watch(request).await }.boxed()
        };
        self.stream = Some(self.client.open(Prefer::First, send).await?);
        Ok(())
    }

    /// Receives the next response. A silent stream is fine: the connection notices a dead node.
    async fn receive(&mut self) -> Result<(), ClientError> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let response = match stream.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Err(ClientError::Broken("the node ended the watch".into())),
            Err(status) => {
                return Err(match classify(&status) {
                    Failure::Answered(refusal) => ClientError::Refused(Box::new(refusal)),
                    Failure::NotSent(why) | Failure::Broken(why) => ClientError::Broken(why),
                    Failure::TimedOut => ClientError::Broken("the watch ran out of time".into()),
                });
            }
        };
        let pb::ResponseHeader { revision, cluster_id, .. } = response.header.unwrap_or_default();
        if *self.cluster_id.get_or_insert_with(|| cluster_id.clone()) != cluster_id {
            return Err(other_cluster());
        }
        self.changes.extend(response.changes.into_iter().map(|change| change_of(change, revision)));
        self.position = response.position.or(self.position);
        Ok(())
    }
}

fn other_cluster() -> ClientError {
    let message =
        "the endpoints now belong to another cluster; watch again with the existing keys first"
            .into();
    let (code, reason, applied) = (Code::OutOfRange, "COMPACTED".into(), Applied::No);
    let refusal = Refusal { code, reason, applied, message, leader: None, retry_after: None };
    ClientError::Refused(Box::new(refusal))
}

fn change_of(change: pb::WatchedChange, revision: u64) -> Change {
    let reason = match change.reason() {
        ChangeReason::Present => Reason::Present,
        ChangeReason::Touched => Reason::Touched,
        ChangeReason::Deleted => Reason::Deleted,
        ChangeReason::Expired => Reason::Expired,
        ChangeReason::Evicted => Reason::Evicted,
        ChangeReason::Set | ChangeReason::Elements | ChangeReason::Unspecified => Reason::Set,
    };
    let pb::WatchPosition { cluster, keyspaces, .. } = change.position.unwrap_or_default();
    let position = change.position.map(Position::from);
    let revision = position.map_or(revision, |position| position.revision);
    let entry = entry_of(change.entry.unwrap_or_default(), revision);
    Change {
        reason,
        key: entry.key.clone(),
        entry: reason.leaves_value().then_some(entry),
        previous: change.previous.map(|previous| entry_of(previous, revision)),
        position,
        origin: Origin { cluster, keyspaces },
        is_collection: change.is_collection,
    }
}

/// The server uses these conversions, too. On the wire, 0 means all changes of a revision.
impl From<pb::WatchPosition> for Position {
    fn from(pb::WatchPosition { revision, changes, .. }: pb::WatchPosition) -> Self {
        if changes == 0 { Self::after(revision) } else { Self { revision, changes } }
    }
}

impl From<Position> for pb::WatchPosition {
    fn from(position: Position) -> Self {
        let Position { revision, changes } = position;
        let changes = if position == Position::after(revision) { 0 } else { changes };
        Self { revision, changes, ..Self::default() }
    }
}
