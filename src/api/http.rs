//! Probes, metrics and the status page over HTTP/1.1, for Kubernetes, Prometheus and people.
//!
//! | path | response |
//! |---|---|
//! | `/` | the status page for browsers, a list of the paths for others |
//! | `/status.json`, `/events.json` | what the status page shows |
//! | `/login` | asks a browser for a token |
//! | `/livez` | 200 while the process works, whatever the state of quorum, disk and load |
//! | `/startupz` | 200 once the local state is loaded |
//! | `/readyz` | 200 if every check passes, else 503; one line for each check |
//! | `/metrics` | metrics in Prometheus' text format, or as OpenMetrics if the client asks for it |
//!
//! No path changes the node. The status page needs a token if the node requires authentication
//! (`page`). The other paths are open to all.

mod page;
mod shards;

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::Incoming,
    header::{ACCEPT, ALLOW, CONTENT_TYPE, HeaderValue, VARY},
    server::conn::http1,
};
use hyper_util::rt::TokioTimer;
use tokio::{net::TcpListener, sync::Mutex};

use self::page::StatusPage;
use crate::{
    admission::audit::audited,
    admission::{Connection, Heartbeat, PortGroup, event_loop::blocking},
    net::{self, Handler, Http1},
    observe::{Exposition, KeyspaceSample, Metrics, ReadCount},
    service::{Access, ClusterView, ReadinessCheck, Status},
    state::{KeyspaceInfo, Policy},
    time::Clock,
};

const PROBES: [&str; 3] = ["/livez", "/startupz", "/readyz"];
/// The check that passes once the local state is loaded.
const STARTED: &str = "running";
/// How long a client may take to send the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// What the endpoints report.
#[derive(Clone)]
pub struct Deps {
    /// The node.
    pub cluster: Arc<dyn ClusterView>,
    /// Its metrics.
    pub metrics: Arc<Metrics>,
    /// Who may see the status page.
    pub access: Arc<Access>,
    /// The clock of its events.
    pub clock: Arc<dyn Clock>,
    /// The heartbeat of the threads that serve clients, for `/livez`.
    pub heartbeat: Heartbeat,
}

/// What the port serves.
struct Site {
    deps: Deps,
    page: StatusPage,
    /// Held while a thread works on a request that is no probe. So a flood takes only one.
    thread: Mutex<()>,
}

/// Serves the endpoints on a bound socket with up to `connections`, until `shutdown` is ready.
pub async fn serve(
    listener: TcpListener,
    connections: usize,
    deps: Deps,
    shutdown: impl Future<Output = ()>,
) {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    let (drain, group) = (Duration::from_secs(1), PortGroup::default());
    let options = net::PortOptions { tls: None, connections, drain, group };
    let site = Site { page: StatusPage::new(&deps), deps, thread: Mutex::default() };
    let handler = Arc::new(SharedSite(Arc::new(site)));
    net::serve(listener, options, Http1 { builder, handler }, shutdown).await;
}

/// The site, which each response in progress holds.
struct SharedSite(Arc<Site>);

impl Handler for SharedSite {
    type Body = Full<Bytes>;
    type Answer = BoxFuture<'static, Response<Full<Bytes>>>;

    fn answer(&self, request: Request<Incoming>, connection: &Arc<Connection>) -> Self::Answer {
        let (site, connection) = (Arc::clone(&self.0), Arc::clone(connection));
        Box::pin(audited(async move {
            let answer = site.respond(&request, &connection);
            match PROBES.contains(&request.uri().path()) {
                true => answer.await,
                false => site.beside_probes(answer).await,
            }
        }))
    }
}

/// Whether the client is a browser that shows a page, and no script.
fn wants_html(headers: &HeaderMap) -> bool {
    let mut accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepted.any(|types| types.contains("text/html"))
}

impl Site {
    /// Awaits work that may wait for the state's lock. Another thread answers the probes meanwhile.
    async fn beside_probes<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let thread = self.thread.lock().await;
            let polled = poll_fn(|cx| Poll::Ready(blocking(|| work.as_mut().poll(cx)))).await;
            drop(thread);
            match polled {
                Poll::Ready(done) => return done,
                Poll::Pending => futures::pending!(),
            }
        }
    }

    async fn respond(
        &self,
        request: &Request<Incoming>,
        connection: &Connection,
    ) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        if path == "/" && !wants_html(request.headers()) {
            let mut index = self.deps.respond(request.method(), path, request.headers());
            index.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
            return index;
        }
        if page::PATHS.contains(&path) && *request.method() == Method::GET {
            return self.page.respond(request, connection).await;
        }
        self.deps.respond(request.method(), path, request.headers())
    }
}

/// A path that is open to all.
struct Open {
    path: &'static str,
    /// What it shows, for the list at `/`.
    shows: &'static str,
    respond: fn(&Deps, &HeaderMap) -> Response<Full<Bytes>>,
}

static OPEN: [Open; 4] = [
    Open {
        path: "/livez",
        shows: "the process works",
        respond: |deps, _| match deps.heartbeat.why_not_alive() {
            None => text(StatusCode::OK, "ok\n".into()),
            Some(why) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
        },
    },
    Open {
        path: "/startupz",
        shows: "the local state is loaded",
        respond: |deps, _| {
            let checks = deps.cluster.checks();
            probe(checks.into_iter().filter(|check| check.name == STARTED).collect())
        },
    },
    Open {
        path: "/readyz",
        shows: "the node accepts client traffic; one line for each check",
        respond: |deps, _| probe(deps.cluster.checks()),
    },
    Open { path: "/metrics", shows: "Prometheus metrics", respond: Deps::metrics },
];

/// The paths that programs may rely on. The others are the status page's own.
pub fn paths() -> impl Iterator<Item = &'static str> {
    std::iter::once("/").chain(OPEN.iter().map(|open| open.path))
}

impl Deps {
    fn respond(&self, method: &Method, path: &str, headers: &HeaderMap) -> Response<Full<Bytes>> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n".into());
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }
        match OPEN.iter().find(|open| open.path == path) {
            Some(open) => (open.respond)(self, headers),
            None if path == "/" => text(StatusCode::OK, self.index()),
            None => text(StatusCode::NOT_FOUND, "there is no such page; / lists all\n".into()),
        }
    }

    fn index(&self) -> String {
        let (release, node) = (env!("CARGO_PKG_VERSION"), self.cluster.node());
        let mut index = format!("larder {release}, {node}\n\n");
        for (path, shows) in std::iter::once(("/", "the status page, in a browser"))
            .chain(OPEN.iter().map(|open| (open.path, open.shows)))
        {
            index.push_str(&format!("{path:<10} {shows}\n"));
        }
        index
    }

    fn metrics(&self, headers: &HeaderMap) -> Response<Full<Bytes>> {
        refresh(&self.metrics, &self.cluster.status());
        self.metrics.keyspaces.set(keyspaces(self));
        self.metrics.shards.set(shards::sample(&*self.cluster));
        let accept = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        let format = Exposition::accepted(accept);
        let mut response = text(StatusCode::OK, self.metrics.encode_as(format));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(format.content_type()));
        headers.insert(VARY, HeaderValue::from_static("accept"));
        response
    }
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn probe(checks: Vec<ReadinessCheck>) -> Response<Full<Bytes>> {
    let ready = checks.iter().all(|check| check.failing.is_none());
    let mut lines = String::new();
    for ReadinessCheck { name, failing } in checks {
        match failing {
            None => lines.push_str(&format!("[+]{name} ok\n")),
            // An error's text may have line breaks.
            Some(why) => {
                lines.push_str(&format!("[-]{name}: {}\n", why.replace(['\n', '\r'], " ")));
            }
        }
    }
    lines.push_str(if ready { "ready\n" } else { "not ready\n" });
    text(if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, lines)
}

/// Sets the gauges that are updated only at a scrape.
fn refresh(metrics: &Metrics, status: &Status) {
    let (gauges, raft) = (&metrics.raft, &status.raft);
    gauges.set_role(raft.role.as_str());
    gauges.term.set(raft.term);
    gauges.applied_index.set(raft.applied_index);
    gauges.committed_index.set(raft.committed_index);
    gauges.last_log_index.set(raft.last_log_index);
    gauges.lag.set(raft.committed_index.saturating_sub(raft.applied_index));
    gauges.lag_seconds.set(status.replication_lag.as_secs());
    metrics.state.keys.set(status.keys);
    metrics.state.bytes.set(status.bytes);
    metrics.state.revision.set(status.revision);
    metrics.clock_ahead_ms.set(status.clock_ahead_ms);
    metrics.state.cap_bytes.set(status.cap_bytes);
    metrics.state.over_cap_bytes.set(status.over_cap_bytes);
    metrics.state.differing_members.set(status.differing_members);
    metrics.disk_bytes.set(status.disk_bytes);
    metrics.disk_free_bytes.set(status.disk_free_bytes);
    metrics.disk_headroom_bytes.set(status.disk_headroom_bytes);
    metrics.disk_refusals.inner().store(status.disk_refusals, std::sync::atomic::Ordering::Relaxed);
    metrics.memory_resident_bytes.set(crate::observe::resident_bytes().unwrap_or(0));
    metrics.memory_limit_bytes.set(crate::memory::watermarks().map_or(0, |marks| marks.limit));
    // This counter stores the bits of an `f64`, and has no setter.
    let waited = crate::memory::waited().as_secs_f64().to_bits();
    metrics.memory_backpressure.inner().store(waited, std::sync::atomic::Ordering::Relaxed);
    metrics.disk_hung_seconds.set(status.disk_hung_ms / 1000);
}

/// The metrics of each keyspace.
fn keyspaces(deps: &Deps) -> Vec<KeyspaceSample> {
    let sample = |keyspace: KeyspaceInfo| {
        let ReadCount { hits, misses, .. } = deps.metrics.reads.of(keyspace.id);
        KeyspaceSample {
            name: keyspace.name,
            keys: keyspace.keys,
            bytes: keyspace.bytes,
            cap_bytes: keyspace.effective_cap,
            evicts: keyspace.policy != Policy::NoEviction,
            unevictable_ratio: deps.cluster.unevictable_ratio(keyspace.id),
            evictions: keyspace.evictions,
            queue_evictions: deps.cluster.queue_evictions(keyspace.id),
            expirations: keyspace.expirations,
            hits,
            misses,
        }
    };
    deps.cluster.keyspaces().into_iter().map(sample).collect()
}
