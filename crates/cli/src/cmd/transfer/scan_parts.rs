//! Scans keys, and returns a large collection in *parts* of a few megabytes.
//!
//! [`Client::scan_any`] joins all parts of a key in memory. So this file sends the Scan request on
//! a connection of its own. After a failure, it lets the client wait for the cluster, find the
//! members, and name the error.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{HeaderMap, header::AUTHORIZATION, header::HeaderValue};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::{Request, Streaming, metadata::MetadataMap, transport};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::bulk_key::{element_bytes, memory_bytes};
use crate::{
    client::{
        self, AnyEntry, AnyValue, Client, ClientError, Element, ElementsType, Endpoint, Options,
        ScanOptions,
        proto::v1::{self as pb, cache_client::CacheClient},
    },
    net::Connector,
    proto::LARGE_VALUES_HEADER,
    state::LARGEST_ELEMENT_BYTES,
};

/// A part ends once its elements take this much memory. A smaller collection has only one part.
const PART_BYTES: usize = 4 * 1024 * 1024;
/// The HTTP/2 window, which bounds the responses that wait in this process.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// How often a scan begins again without getting further.
const MAX_RESUMES: u32 = 8;

/// A key with all of its value, or with the next elements of its collection.
pub(crate) struct KeyPart {
    pub(crate) entry: AnyEntry,
    /// Whether the next part has further elements of this key.
    pub(crate) continues: bool,
}

/// A client that can also scan in parts. Clones share their connection.
#[derive(Clone)]
pub(crate) struct Scanner {
    pub(crate) client: Client,
    options: Options,
    keyspace: String,
    connection: Arc<Mutex<Option<(Endpoint, transport::Channel)>>>,
}

impl Scanner {
    /// `options` are those of the client.
    pub(crate) fn new(client: Client, options: Options) -> Self {
        Self { client, options, keyspace: String::new(), connection: Arc::default() }
    }

    /// The same in another keyspace.
    pub(crate) fn keyspace(&self, name: &str) -> Self {
        Self { client: self.client.keyspace(name), keyspace: name.to_owned(), ..self.clone() }
    }

    /// Scans the keys with a prefix in byte order. A `limit` of 0 means all keys.
    pub(crate) fn scan(&self, prefix: Bytes, keys_only: bool, limit: u64) -> PartScan {
        let keyspace = self.keyspace.clone();
        let request =
            pb::ScanRequest { keyspace, prefix, keys_only, limit, ..pb::ScanRequest::default() };
        PartScan {
            scanner: self.clone(),
            request: pb::ScanRequest { elements: true, ..request },
            stream: None,
            received: VecDeque::new(),
            revision: 0,
            is_done: false,
            resumes: 0,
            returned: None,
            repeated: Returned::default(),
        }
    }

    /// The parts of one key; none if it is missing.
    pub(crate) fn parts_of(&self, key: &Bytes) -> PartScan {
        let mut scan = self.scan(key.clone(), false, 1);
        // The longest key begins no other one, and its successor would be too long for a bound.
        if key.len() < crate::state::MAX_KEY_BYTES {
            scan.request.end = [&key[..], &[0]].concat().into();
        }
        scan
    }

    /// Reads a key. A collection is cut off once it takes more than `most` bytes of memory.
    pub(crate) async fn get_at_most(
        &self,
        key: &Bytes,
        most: usize,
    ) -> Result<Option<AnyEntry>, ClientError> {
        let mut parts = self.parts_of(key);
        let Some(KeyPart { mut entry, .. }) = parts.next().await? else { return Ok(None) };
        while memory_bytes(&entry.value) <= most
            && let Some(next) = parts.next().await?
        {
            if let (AnyValue::Elements(_, all), AnyValue::Elements(_, more)) =
                (&mut entry.value, next.entry.value)
            {
                all.extend(more);
            }
        }
        if let AnyValue::Elements(ElementsType::Hash, fields) = &mut entry.value
            && fields.iter().all(|field| field.score == 0.0)
        {
            entry.value = AnyValue::Hash(fields.drain(..).map(|it| (it.name, it.value)).collect());
        }
        Ok(Some(entry))
    }

    /// Sends a request to the node that answered last, or else to the first one that answers.
    async fn open(&self, request: &pb::ScanRequest) -> Result<Responses, ClientError> {
        let last = self.connection.lock().clone().map(|(at, channel)| (at, Some(channel)));
        let configured = self.client.endpoints().into_iter().map(|at| (at, None));
        let mut why = String::new();
        for (endpoint, channel) in last.into_iter().chain(configured) {
            match self.open_at(endpoint, channel, request).await {
                Ok(responses) => return Ok(responses),
                Err(error) => why = error,
            }
        }
        let prefix = request.prefix.clone();
        let probe = ScanOptions { prefix, keys_only: true, limit: 1, ..ScanOptions::default() };
        self.client.scan_page(&probe, None).await?;
        let all = self.client.status_all().await;
        let alive = all.iter().filter(|one| one.result.is_ok());
        for endpoint in alive.filter_map(|one| one.endpoint.parse().ok()) {
            match self.open_at(endpoint, None, request).await {
                Ok(responses) => return Ok(responses),
                Err(error) => why = error,
            }
        }
        Err(ClientError::Broken(format!("no node begins the scan ({why}); try again")))
    }

    async fn open_at(
        &self,
        endpoint: Endpoint,
        channel: Option<transport::Channel>,
        request: &pb::ScanRequest,
    ) -> Result<Responses, String> {
        let failed = |why: &dyn std::fmt::Display| format!("{endpoint}: {why}");
        let keys = self.options.keys.as_ref();
        if keys.is_some_and(|keys| keys.stay_here()) && !endpoint.is_local() {
            return Err(failed(&"a token without TLS is only for nodes on this host"));
        }
        let (tls, token) = client::credentials(keys).map_err(|error| failed(&error))?;
        let channel = match channel {
            Some(channel) => channel,
            None => transport::Endpoint::from_shared(format!("http://{endpoint}"))
                .map_err(|error| failed(&error))?
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(i32::MAX.unsigned_abs())
                .connect_with_connector_lazy(
                    Connector::system(&endpoint.to_string()).with_tls(tls),
                ),
        };
        let mut headers = HeaderMap::from_iter(token.map(|token| (AUTHORIZATION, token)));
        headers.insert(LARGE_VALUES_HEADER, HeaderValue::from_static("1"));
        let mut request = Request::new(request.clone());
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        let mut stub =
            CacheClient::new(channel.clone()).max_decoding_message_size(2 * LARGEST_ELEMENT_BYTES);
        let responses = timeout(self.options.timeout, stub.scan(request)).await;
        let responses = responses.map_err(|_| failed(&"no response in time"))?;
        let responses = responses.map_err(|status| failed(&status.message()))?.into_inner();
        *self.connection.lock() = Some((endpoint, channel));
        Ok(responses)
    }
}

type Responses = Streaming<pb::ScanResponse>;

/// Identifies the first elements of a collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Returned {
    elements: u64,
    /// Of their names and values, in order.
    hash: u64,
}

impl Returned {
    fn add(&mut self, element: &Element) {
        self.elements += 1;
        self.hash = xxh3_64_with_seed(&element.value, xxh3_64_with_seed(&element.name, self.hash));
    }
}

/// A scan in progress. If its connection breaks, it continues at a later revision.
pub(crate) struct PartScan {
    scanner: Scanner,
    /// The request for the keys that have not been returned completely.
    request: pb::ScanRequest,
    stream: Option<Responses>,
    received: VecDeque<pb::Entry>,
    /// The revision of `received`.
    revision: u64,
    /// Whether `received` has the last entries.
    is_done: bool,
    resumes: u32,
    /// If only some parts of a key were returned: the key, its version, and their elements.
    returned: Option<(Bytes, u64, Returned)>,
    /// Those of these elements that the present stream has passed.
    repeated: Returned,
}

impl PartScan {
    /// The next part; `None` after the last one.
    ///
    /// # Errors
    /// If the cluster fails, or a collection has changed between its parts.
    pub(crate) async fn next(&mut self) -> Result<Option<KeyPart>, ClientError> {
        let (mut part, mut bytes) = (None::<AnyEntry>, 0);
        loop {
            let Some(wire) = self.received.pop_front() else {
                if self.is_done {
                    return self.returned.as_ref().map_or(Ok(None), |_| Err(changed()));
                }
                if !self.receive().await? {
                    (part, bytes) = (None, 0);
                }
                continue;
            };
            let continues = wire.continues;
            let mut entry = convert(wire, self.revision);
            if !self.skip_returned(&mut entry, continues)? {
                continue;
            }
            if let AnyValue::Elements(_, more) = &mut entry.value {
                bytes += more.iter().map(element_bytes).sum::<usize>();
                if let Some(AnyEntry { value: AnyValue::Elements(_, all), .. }) = &mut part {
                    all.append(more);
                }
            }
            let entry = part.take().unwrap_or(entry);
            if continues && bytes < PART_BYTES {
                part = Some(entry);
                continue;
            }
            self.note_returned(&entry, continues);
            return Ok(Some(KeyPart { entry, continues }));
        }
    }

    /// Removes the elements that were returned before the connection broke. Returns whether the
    /// stream is past them.
    fn skip_returned(
        &mut self,
        entry: &mut AnyEntry,
        continues: bool,
    ) -> Result<bool, ClientError> {
        let Some((key, version, returned)) = &self.returned else { return Ok(true) };
        if self.repeated == *returned {
            return Ok(true);
        }
        let is_same_key = (key, *version) == (&entry.key, entry.version);
        let (AnyValue::Elements(_, elements), true) = (&mut entry.value, is_same_key) else {
            return Err(changed());
        };
        let left =
            usize::try_from(returned.elements - self.repeated.elements).unwrap_or(usize::MAX);
        elements.drain(..left.min(elements.len())).for_each(|one| self.repeated.add(&one));
        match self.repeated == *returned {
            false if !continues || self.repeated.elements == returned.elements => Err(changed()),
            is_past => Ok(is_past),
        }
    }

    fn note_returned(&mut self, entry: &AnyEntry, continues: bool) {
        self.resumes = 0;
        if let (AnyValue::Elements(_, elements), true) = (&entry.value, continues) {
            elements.iter().for_each(|one| self.repeated.add(one));
            self.returned = Some((entry.key.clone(), entry.version, self.repeated));
            return;
        }
        (self.returned, self.repeated) = (None, Returned::default());
        self.request.start_after = entry.key.clone();
        // In a request, a limit of 0 means all keys.
        if self.request.limit == 1 {
            self.received.clear();
            self.is_done = true;
        }
        self.request.limit = self.request.limit.saturating_sub(1);
    }

    /// Waits for the next response. Returns false if the stream has broken: the next one begins
    /// after the last complete key.
    async fn receive(&mut self) -> Result<bool, ClientError> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.scanner.open(&self.request).await?,
        };
        let why = match timeout(self.scanner.options.timeout, stream.message()).await {
            Ok(Ok(Some(response))) => {
                self.revision = response.header.map_or(0, |header| header.revision);
                (self.received, self.is_done) = (response.entries.into(), response.done);
                self.stream = Some(stream);
                return Ok(true);
            }
            Ok(Ok(None)) => "the stream ended early".to_owned(),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "no response in time".to_owned(),
        };
        (self.resumes, self.repeated) = (self.resumes + 1, Returned::default());
        *self.scanner.connection.lock() = None;
        if self.resumes > MAX_RESUMES {
            return Err(ClientError::Broken(format!(
                "the scan was cut off ({why}) and is incomplete; try again"
            )));
        }
        Ok(false)
    }
}

fn changed() -> ClientError {
    ClientError::Broken(
        "the connection broke within a large collection, which has changed since; try again".into(),
    )
}

fn convert(entry: pb::Entry, revision: u64) -> AnyEntry {
    let value = match (entry.elements, entry.hash) {
        (Some(all), _) => {
            let kind = all.r#type().into();
            AnyValue::Elements(kind, all.elements.into_iter().map(Element::from).collect())
        }
        (None, Some(hash)) => {
            AnyValue::Hash(hash.fields.into_iter().map(|it| (it.name, it.value)).collect())
        }
        (None, None) => AnyValue::String(entry.value),
    };
    let ttl = entry.ttl_ms.map(|ms| Duration::from_millis(ms.max(0).unsigned_abs()));
    AnyEntry { key: entry.key, value, version: entry.version, ttl, revision }
}
