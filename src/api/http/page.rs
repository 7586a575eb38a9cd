//! The status page: one file of HTML, and the figures that its script asks for.
//!
//! | path | response | who may see it |
//! |---|---|---|
//! | `/` | the page, which is the same on every node | any role |
//! | `/status.json?after=MS` | members, keyspaces, and the samples that ended after a time | any role |
//! | `/events.json` | the events of the last hour | administrators |
//! | `/login` | asks for a token, and leads back to `/` | anyone |
//!
//! The token is the password of HTTP Basic authentication, which a browser sends only after a 401
//! response. If anyone may see the page, no other path responds with 401, so `/login` does.
//!
//! # Invariants
//! - Nothing shows a key or a value.
//! - A browser runs only the script of this file, and loads nothing from elsewhere
//!   ([`CONTENT_POLICY`]).
//! - An unauthenticated client is refused before the node does any work. Others cost little:
//!   [`Overview`] asks the members at most once a second for all pages together.
//! - This port has no TLS. So an administrator's token is accepted only from the same machine, as
//!   on the client port without TLS.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    header::{
        AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName,
        HeaderValue, LOCATION, REFERRER_POLICY, VARY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
    },
};
use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde_json::{Map, Value};

use super::{
    Deps,
    shards::{ShardJson, shard_json},
    text,
};
use crate::{
    admission::Connection,
    observe::{Denial, Figures, Metrics, SAMPLE_MS},
    service::{Access, ClusterView, Member, MemberFigures, Overview, Refusal, RoleId},
    state::{KeyspaceInfo, Policy, way_back},
    time::Clock,
};

/// The paths of the status page.
pub(super) const PATHS: [&str; 4] = ["/", "/status.json", "/events.json", LOGIN];

const LOGIN: &str = "/login";

const PAGE: &str = include_str!("page.html");

/// Allows this page's own style and script by their hashes, and nothing else.
static CONTENT_POLICY: LazyLock<String> = LazyLock::new(|| {
    format!(
        "default-src 'none'; style-src '{}'; script-src '{}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash_of("style"),
        hash_of("script")
    )
});

/// The hash of the only element with this tag, as a browser computes it.
fn hash_of(tag: &str) -> String {
    let content = PAGE.split_once(&format!("<{tag}>")).map_or("", |(_, rest)| rest);
    let content = content.split_once(&format!("</{tag}>")).map_or("", |(content, _)| content);
    format!("sha256-{}", BASE64_STANDARD.encode(digest(&SHA256, content.as_bytes())))
}

type Answer = Response<Full<Bytes>>;

/// What the page needs of the node.
pub(super) struct StatusPage {
    cluster: Arc<dyn ClusterView>,
    metrics: Arc<Metrics>,
    access: Arc<Access>,
    clock: Arc<dyn Clock>,
    overview: Overview,
}

impl StatusPage {
    pub(super) fn new(deps: &Deps) -> Self {
        let Deps { cluster, metrics, access, clock, .. } = deps.clone();
        Self { overview: Overview::new(Arc::clone(&cluster)), cluster, metrics, access, clock }
    }

    /// Answers a GET of one of [`PATHS`].
    pub(super) async fn respond<B>(&self, request: &Request<B>, connection: &Connection) -> Answer {
        let role = match identify(&self.access, request.headers(), connection, &self.metrics) {
            Ok(role) => role,
            Err(refusal) => return secured(*refusal),
        };
        let is_admin = self.access.is_admin(role);
        // A client that has sent a token is logged in already.
        let can_log_in = !is_admin && !request.headers().contains_key(AUTHORIZATION);
        secured(match request.uri().path() {
            "/status.json" => {
                let status = self.status(role, after(request.uri().query())).await;
                json(&StatusJson { can_log_in, ..status })
            }
            "/events.json" if !is_admin => {
                let (what, from) = ("Events", Some(connection.address()));
                let refusal = Refusal { role, what, from, why: Denial::NoRight };
                self.access.refused(&self.metrics, refusal);
                text(StatusCode::FORBIDDEN, format!("{ONLY_ADMINISTRATORS}\n"))
            }
            "/events.json" => json(&self.events().await),
            LOGIN if can_log_in => challenge(NO_TOKEN),
            LOGIN => {
                let mut back = text(StatusCode::SEE_OTHER, "/\n".into());
                back.headers_mut().insert(LOCATION, HeaderValue::from_static("/"));
                back
            }
            _ => html(),
        })
    }

    async fn status(&self, role: RoleId, after_ms: u64) -> StatusJson {
        let members = self.overview.members(after_ms, self.clock.wall()).await;
        let hosts: BTreeMap<u64, String> = self.cluster.members().into_iter().map(host).collect();
        let (leader, leaderless) = match self.cluster.present_leader() {
            Ok(leader) => (leader, None),
            Err(why) => (None, Some(why)),
        };
        let keyspaces = self.cluster.keyspaces().into_iter();
        let keyspaces = keyspaces.filter(|keyspace| self.access.sees(role, &keyspace.name));
        let own = self.cluster.status();
        let shards = self.cluster.shards().into_iter();
        let shards: Vec<_> =
            shards.map(|shard| shard_json(shard, |name| self.access.sees(role, name))).collect();
        StatusJson {
            node: self.cluster.node().name,
            cluster: self.cluster.cluster_id(),
            time_ms: self.clock.wall().0,
            sample_ms: SAMPLE_MS,
            leader: leader.map(|leader| leader.name),
            leaderless,
            way_back: way_back(own.feature_level, own.feature_level_offered),
            can_log_in: false,
            shard: (!shards.is_empty()).then(|| self.cluster.shard()),
            shards,
            keyspaces: keyspaces
                .map(|keyspace| keyspace_json(keyspace, &members, &*self.cluster))
                .collect(),
            members: members.into_iter().map(|member| member_json(member, &hosts)).collect(),
        }
    }

    async fn events(&self) -> EventsJson {
        let recent = self.overview.events(self.clock.wall()).await;
        let events = recent.events.into_iter().map(|event| EventJson {
            time_ms: event.time_ms,
            node: event.node,
            kind: event.kind,
            message: event.message,
            details: event.details,
        });
        EventsJson { events: events.collect(), silent: recent.silent }
    }
}

const NO_TOKEN: &str = "this node requires authentication: enter a token as the password, with any \
                        user name; see docs/security.md";
const ONLY_ADMINISTRATORS: &str = "the events need an administrator's token, over a connection \
                                   from the node's own host, for example through `kubectl \
                                   port-forward`";
const IN_PLAIN_TEXT: &str = "an administrator's token came in plain text, where others can read \
                             it: replace the token, and open this page from the node's own host, \
                             for example through `kubectl port-forward` or an SSH tunnel; or use a \
                             token without administrator permissions";

/// The role of the token that a browser sends as a password, with any user name; or the refusal.
fn identify(
    access: &Access,
    headers: &HeaderMap,
    connection: &Connection,
    metrics: &Metrics,
) -> Result<RoleId, Box<Answer>> {
    let token = headers.get(AUTHORIZATION).map(|header| password(header.as_bytes()));
    let token = token.as_deref();
    access.admit(token, connection, metrics).map(|login| login.role).map_err(|error| {
        // The node knows the token, but does not take it over this connection.
        if token.is_some_and(|token| access.identify(Some(token)).is_ok()) {
            return Box::new(text(StatusCode::FORBIDDEN, format!("{IN_PLAIN_TEXT}\n")));
        }
        let why = if token.is_some() { error.to_string() } else { NO_TOKEN.to_owned() };
        Box::new(challenge(&why))
    })
}

/// Makes a browser ask its user for a name and a password.
fn challenge(why: &str) -> Answer {
    let mut refusal = text(StatusCode::UNAUTHORIZED, format!("{why}\n"));
    let challenge = HeaderValue::from_static("Basic realm=\"Larder\", charset=\"UTF-8\"");
    refusal.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    refusal
}

/// The password in the header of HTTP Basic. Empty, which no token is, if there is none.
fn password(header: &[u8]) -> Vec<u8> {
    // Schemes are case-insensitive.
    let encoded = header.split_at_checked(6);
    let encoded = encoded.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "));
    let decoded = encoded.and_then(|(_, encoded)| BASE64_STANDARD.decode(encoded).ok());
    let mut user_and_password = decoded.unwrap_or_default();
    match user_and_password.iter().position(|byte| *byte == b':') {
        Some(colon) => user_and_password.split_off(colon + 1),
        None => Vec::new(),
    }
}

/// The time in a query such as `after=1766000000000`; 0 for any other text.
fn after(query: Option<&str>) -> u64 {
    let value = query.and_then(|query| query.strip_prefix("after="));
    value.and_then(|value| value.parse().ok()).unwrap_or_default()
}

fn html() -> Answer {
    let mut response = Response::new(Full::from(PAGE));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(VARY, HeaderValue::from_static("accept"));
    response
}

fn json(body: &impl Serialize) -> Answer {
    // Fails only for maps with keys that are not strings, and these have none.
    let body = serde_json::to_vec(body).unwrap_or_default();
    let mut response = Response::new(Full::from(body));
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Adds the headers that keep other pages and caches away from an answer.
fn secured(mut answer: Answer) -> Answer {
    let headers = answer.headers_mut();
    let fixed: [(HeaderName, &'static str); 4] = [
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    for (name, value) in fixed {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Ok(policy) = HeaderValue::from_str(&CONTENT_POLICY) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    answer
}

#[derive(Serialize)]
struct StatusJson {
    /// The node that answers.
    node: String,
    cluster: String,
    time_ms: i64,
    sample_ms: i64,
    leader: Option<String>,
    /// Why there is no leader.
    leaderless: Option<String>,
    /// A note that a rollback to an earlier release is possible, if it is.
    way_back: Option<String>,
    /// Whether a token may show more.
    can_log_in: bool,
    members: Vec<MemberJson>,
    keyspaces: Vec<KeyspaceJson>,
    /// The shard of the members and keyspaces above, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shards: Vec<ShardJson>,
}

#[derive(Serialize)]
struct MemberJson {
    name: String,
    /// As text, because scripts round large numbers.
    id: String,
    /// Where other nodes reach it; empty if unknown.
    host: String,
    voter: bool,
    /// Why the member has not answered, if it has not.
    silent: Option<String>,
    /// When it stopped answering, if that is known.
    stopped_ms: Option<u64>,
    #[serde(flatten)]
    figures: Figures,
}

#[derive(Serialize)]
struct KeyspaceJson {
    name: String,
    keys: u64,
    bytes: u64,
    /// 0 for none.
    cap_bytes: u64,
    evictions: u64,
    /// The evicted lists, streams and sorted sets without a TTL that this node has seen.
    queue_evictions: u64,
    /// Whether a write fails when the keyspace is full.
    refuses: bool,
    /// The share of the max memory on this shard in keys that the policy cannot evict.
    unevictable_ratio: f64,
    /// On all members, each since its start.
    hits: u64,
    misses: u64,
}

#[derive(Serialize)]
struct EventsJson {
    events: Vec<EventJson>,
    /// The members that have not answered.
    silent: Vec<String>,
}

#[derive(Serialize)]
struct EventJson {
    time_ms: i64,
    node: String,
    kind: String,
    message: String,
    details: Map<String, Value>,
}

/// A member's id, and the host of its address.
fn host(member: Member) -> (u64, String) {
    let host = member.peer_address.rsplit_once(':').map_or("", |(host, _)| host);
    (member.node.id, host.to_owned())
}

fn member_json(member: MemberFigures, hosts: &BTreeMap<u64, String>) -> MemberJson {
    let MemberFigures { node, voter, silent, stopped_ms, mut figures } = member;
    // Already added up by keyspace.
    figures.reads.clear();
    let (id, host) = (node.id.to_string(), hosts.get(&node.id).cloned().unwrap_or_default());
    MemberJson { name: node.name, id, host, voter, silent, stopped_ms, figures }
}

fn keyspace_json(
    keyspace: KeyspaceInfo,
    members: &[MemberFigures],
    cluster: &dyn ClusterView,
) -> KeyspaceJson {
    let reads = members.iter().flat_map(|member| &member.figures.reads);
    let (hits, misses) = reads.filter(|reads| reads.keyspace == keyspace.id).fold(
        (0_u64, 0_u64),
        |(hits, misses), reads| {
            (hits.saturating_add(reads.hits), misses.saturating_add(reads.misses))
        },
    );
    KeyspaceJson {
        name: keyspace.name,
        keys: keyspace.keys,
        bytes: keyspace.bytes,
        cap_bytes: keyspace.effective_cap,
        evictions: keyspace.evictions,
        queue_evictions: cluster.queue_evictions(keyspace.id),
        unevictable_ratio: cluster.unevictable_ratio(keyspace.id),
        refuses: keyspace.policy == Policy::NoEviction,
        hits,
        misses,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_of_any_user_is_the_token() {
        let header = |text: &str| format!("bAsIc {}", BASE64_STANDARD.encode(text));
        for (header, token) in [
            (header("admin:to:ken"), "to:ken"),
            (header(":token"), "token"),
            (header("token"), ""),
            ("Basic ?".to_owned(), ""),
            ("Bearer token".to_owned(), ""),
            (String::new(), ""),
        ] {
            assert_eq!(password(header.as_bytes()), token.as_bytes(), "{header}");
        }
    }

    #[test]
    fn an_administrators_token_is_taken_only_from_the_same_machine() {
        let (access, metrics) = (Access::open(), Metrics::new("test", []));
        access.set_tokens(&["the-token-for-data".into()], &["the-token-for-all".into()]);
        let status = |token: &str, from| {
            let login = format!("Basic {}", BASE64_STANDARD.encode(format!("me:{token}")));
            let headers = HeaderMap::from_iter([(AUTHORIZATION, login.parse().unwrap())]);
            let role = identify(&access, &headers, &Connection::alone_from(from), &metrics);
            role.map_or_else(|refusal| refusal.status().as_u16(), |_| 200)
        };
        let (here, elsewhere) = ([127, 0, 0, 1], [192, 0, 2, 1]);
        for (token, expected) in
            [("the-token-for-data", [200, 200]), ("the-token-for-all", [200, 403]), ("x", [401; 2])]
        {
            assert_eq!([status(token, here), status(token, elsewhere)], expected, "{token}");
        }
    }

    #[test]
    fn the_page_has_one_style_one_script_and_nothing_from_elsewhere() {
        for tag in ["style", "script"] {
            assert_eq!(PAGE.matches(&format!("<{tag}")).count(), 1, "{tag}");
            assert_ne!(hash_of(tag), hash_of("none"), "{tag}");
        }
        for banned in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", " style="]
        {
            assert!(!PAGE.contains(banned), "{banned}");
        }
        // The namespace of SVG is a name, not an address.
        let addresses = PAGE.replace("http://www.w3.org/2000/svg", "");
        assert!(!addresses.contains("http:") && !addresses.contains("https:"));
    }
}
