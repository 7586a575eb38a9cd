//! Scans of keys: page by page (`scan_page`), or as one stream (`scan`).
//!
//! A stream that is cut off resumes after its last key if the options allow it, and else ends with
//! an error. A large collection arrives in several parts, which the client joins into one entry.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    stream::{BoxStream, try_unfold},
};
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, Status, Streaming};

use super::{
    Client, ClientError, Element, Entry, Header, ScanOptions,
    error::{Failure, classify},
    ops::stub,
    pool::Prefer,
    remote::Channel,
    retry::Kind,
    types::{from_wire, left, read_options},
};
use crate::proto::v1 as pb;

/// The most reconnects without a new key in between.
const MAX_RESUMES: u32 = 8;

/// The keys of a scan in byte order. The stream ends only after the last key; if it is cut off, it
/// ends with an error.
pub struct Scan {
    entries: BoxStream<'static, Result<Entry, ClientError>>,
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}

impl Stream for Scan {
    type Item = Result<Entry, ClientError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().entries.poll_next_unpin(cx)
    }
}

/// Where the next page of a scan starts. Valid for 60 seconds, on the node that issued it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageToken {
    node: u64,
    token: Bytes,
}

impl PageToken {
    /// Converts the token to bytes, to store it or pass it on.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.node.to_be_bytes()[..], &self.token].concat()
    }

    /// Restores a token from [`PageToken::to_bytes`].
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if there are too few bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ClientError> {
        match bytes.split_first_chunk() {
            Some((node, token)) if !token.is_empty() => {
                Ok(Self { node: u64::from_be_bytes(*node), token: Bytes::copy_from_slice(token) })
            }
            _ => Err(ClientError::Invalid("this is not a page token; restart the scan".into())),
        }
    }
}

/// A page of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The revision and node of the answer. All pages have the same revision, except in a spread
    /// keyspace.
    pub header: Header,
    /// The keys of this page.
    pub entries: Vec<Entry>,
    /// The token for the next page; `None` on the last one.
    pub next: Option<PageToken>,
}

/// Reads all messages of a page: its entries, and the last message.
async fn whole_page(
    channel: Channel,
    request: Request<pb::ScanRequest>,
) -> Result<(Vec<pb::Entry>, pb::ScanResponse), Status> {
    let mut chunks = stub(channel).scan(request).await?.into_inner();
    let (mut entries, mut begun) = (Vec::new(), None);
    let mut last = pb::ScanResponse::default();
    while let Some(chunk) = chunks.message().await? {
        entries.extend(chunk.entries.iter().filter_map(|part| join(&mut begun, part.clone())));
        last = chunk;
    }
    // Without its end marker, the page is incomplete: treat it like a broken connection.
    if last.done { Ok((entries, last)) } else { Err(Status::unavailable("the page was cut off")) }
}

impl Client {
    /// Reads one page of a scan: [`ScanOptions::limit`] keys, 1 to 10,000.
    ///
    /// Pass no token for the first page, then the same options and the previous page's token. All
    /// pages show the revision of the first one. In a spread keyspace, each page reads each shard
    /// at its own moment.
    ///
    /// # Errors
    /// As [`Client::get`], and [`ClientError::is_page_expired`] if that revision is gone: restart
    /// the scan.
    pub async fn scan_page(
        &self,
        options: &ScanOptions,
        token: Option<&PageToken>,
    ) -> Result<Page, ClientError> {
        let mut request = scan_request(&self.keyspace, options)?;
        request.start_after = options.start_after.clone();
        request.limit = options.limit;
        request.page = true;
        request.elements = !options.keys_only;
        request.page_token = token.map(|token| token.token.clone()).unwrap_or_default();
        let prefer = token.map_or(self.prefer(options.consistency, Prefer::Leader), |token| {
            Prefer::Node(token.node)
        });
        let send = |channel, left| {
            let mut request = Request::new(request.clone());
            request.set_timeout(left);
            whole_page(channel, request).boxed()
        };
        let deadline = Instant::now() + self.timeout;
        let (entries, last) = self.attempt(deadline, Kind::Read, prefer, &send).await?;
        let header = Header::from(last.header);
        let next = (!last.next_page_token.is_empty())
            .then(|| PageToken { node: header.node.id, token: last.next_page_token });
        let entries = entries.into_iter().map(|entry| entry_of(entry, header.revision)).collect();
        Ok(Page { header, entries, next })
    }

    /// Streams keys in byte order, all at one revision, or at one of each shard if the keyspace is
    /// spread. The request is sent when the stream is first polled.
    ///
    /// The stream ends with an error if it cannot start, or if it is cut off and cannot resume.
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let entry = |(entry, revision)| entry_of(entry, revision);
        let elements = !options.keys_only;
        Scan { entries: self.entries(options, elements).map_ok(entry).boxed() }
    }

    /// The entries of a scan, each with its revision. `elements` also requests collections.
    pub(super) fn entries(
        &self,
        options: ScanOptions,
        elements: bool,
    ) -> impl Stream<Item = Result<(pb::Entry, u64), ClientError>> + Send + 'static {
        let progress = Progress {
            client: self.clone(),
            after: options.start_after.clone(),
            left: options.limit,
            options,
            elements,
            stream: None,
            entries: VecDeque::new(),
            begun: None,
            done: false,
            resumes: 0,
            count: 0,
        };
        try_unfold(progress, Progress::next)
    }
}

/// The fields that all requests of a scan share.
fn scan_request(keyspace: &str, options: &ScanOptions) -> Result<pb::ScanRequest, ClientError> {
    Ok(pb::ScanRequest {
        keyspace: keyspace.to_owned(),
        prefix: options.prefix.clone(),
        keys_only: options.keys_only,
        read: read_options(options.consistency)?,
        start: options.start.clone(),
        end: options.end.clone(),
        reverse: options.reverse,
        ..pb::ScanRequest::default()
    })
}

pub(super) fn entry_of(entry: pb::Entry, revision: u64) -> Entry {
    Entry {
        key: entry.key,
        value: entry.value,
        hash: entry.hash.map(from_wire),
        collection: entry.elements.map(|all| {
            (all.r#type().into(), all.elements.into_iter().map(Element::from).collect())
        }),
        version: entry.version,
        ttl: left(entry.ttl_ms),
        revision,
    }
}

/// Joins the parts of an entry. `begun` holds the earlier parts. Returns the entry after its last
/// part.
fn join(begun: &mut Option<pb::Entry>, mut entry: pb::Entry) -> Option<pb::Entry> {
    if let Some(mut earlier) = begun.take() {
        if let (Some(all), Some(more)) = (&mut earlier.elements, entry.elements) {
            all.elements.extend(more.elements);
        }
        earlier.continues = entry.continues;
        entry = earlier;
    }
    if !entry.continues {
        return Some(entry);
    }
    *begun = Some(entry);
    None
}

/// The progress of a scan.
struct Progress {
    client: Client,
    options: ScanOptions,
    /// Whether to return sets, sorted sets and lists, too.
    elements: bool,
    /// The last key received.
    after: Bytes,
    /// Keys left until the limit, if there is one.
    left: u64,
    stream: Option<Streaming<pb::ScanResponse>>,
    /// Received, but not returned yet.
    entries: VecDeque<(pb::Entry, u64)>,
    /// The last entry, if more of its elements are to come.
    begun: Option<pb::Entry>,
    /// Whether `entries` has the last ones.
    done: bool,
    /// Reconnects since the last key.
    resumes: u32,
    /// Entries that were returned.
    count: u64,
}

impl Progress {
    /// Returns the next entry. If the stream is cut off, begins a new one after the last key.
    async fn next(mut self) -> Result<Option<((pb::Entry, u64), Self)>, ClientError> {
        loop {
            if let Some(entry) = self.entries.pop_front() {
                self.count += 1;
                return Ok(Some((entry, self)));
            }
            if self.done {
                return Ok(None);
            }
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None => {
                    self.begun = None;
                    let stream = self.begin().await?;
                    self.stream.insert(stream)
                }
            };
            let cut = match timeout(self.client.timeout, stream.message()).await {
                Ok(Ok(Some(chunk))) => {
                    self.take(chunk);
                    continue;
                }
                Ok(Ok(None)) => "the stream ended early".to_owned(),
                Ok(Err(status)) => match classify(&status) {
                    // A refusal is final, unless another node or a later revision may help.
                    Failure::Answered(refusal)
                        if !(matches!(refusal.code, Code::Unavailable | Code::Unknown)
                            || self.options.resume && refusal.reason == "PAGE_EXPIRED") =>
                    {
                        return Err(ClientError::Refused(Box::new(refusal)));
                    }
                    Failure::Answered(refusal) => refusal.message,
                    Failure::NotSent(why) | Failure::Broken(why) => why,
                    Failure::TimedOut => "no response in time".to_owned(),
                },
                Err(_) => format!("nothing came for {:?}", self.client.timeout),
            };
            self.stream = None;
            self.resumes += 1;
            if !self.options.resume || self.resumes > MAX_RESUMES {
                return Err(ClientError::Broken(format!(
                    "the scan was cut off after {} keys ({cut}) and is incomplete: scan again, or \
                     continue after the \
                     last key",
                    self.count
                )));
            }
        }
    }

    async fn begin(&self) -> Result<Streaming<pb::ScanResponse>, ClientError> {
        let mut request = scan_request(&self.client.keyspace, &self.options)?;
        request.start_after = self.after.clone();
        request.limit = self.left;
        request.elements = self.elements;
        let send = |channel| {
            let request = request.clone();
            async move { stub(channel).scan(request).await }.boxed()
        };
        self.client.open(self.client.prefer(self.options.consistency, Prefer::Leader), send).await
    }

    /// Takes the entries of a message, up to the limit of the scan.
    fn take(&mut self, chunk: pb::ScanResponse) {
        let revision = chunk.header.map_or(0, |header| header.revision);
        for entry in chunk.entries {
            let Some(entry) = join(&mut self.begun, entry) else { continue };
            self.resumes = 0;
            self.after = entry.key.clone();
            self.entries.push_back((entry, revision));
            if self.options.limit > 0 {
                self.left = self.left.saturating_sub(1);
                // On the wire, a limit of 0 means all keys.
                if self.left == 0 {
                    self.done = true;
                    return;
                }
            }
        }
        self.done |= chunk.done;
    }
}
