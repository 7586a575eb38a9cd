//! HTTPS requests to the API server: read an object, create one, change one.
//!
//! Larder sends few requests, so each opens a new connection. A new token, certificate or server
//! address therefore takes effect at once.
//!
//! A busy API server refuses requests with status 429, and one that restarts breaks connections.
//! A [`Client`] has *patience*: for that long, it sends a request that failed in such a way again.
//! All requests may be repeated: creating an object twice, or setting a field twice to the same
//! value, changes nothing.
//!
//! # Invariants
//! - An attempt ends within [`CALL_TIMEOUT`], including the connection. Without patience there is
//!   only one.
//! - Requests follow each other at the pace that the API server asks for (`Retry-After`), or at
//!   growing intervals.
//! - At most [`MAX_ANSWER_BYTES`] of a response are read.
//! - The token is sent only to a server whose certificate an authority of the service account has
//!   signed.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{Either, select};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Method, Request, StatusCode,
    client::conn::http1,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, RETRY_AFTER},
};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{ClientConfig, pki_types::ServerName},
};

use super::{ApiError, CALL_TIMEOUT, account::Account};
use crate::{credentials::provider, net::Connector};

/// The longest response that is read, in bytes. The API server stores no object above 1.5 MiB.
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// The pause before the second attempt, unless the API server names one. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause that this client chooses.
const MAX_PAUSE: Duration = Duration::from_secs(2);

const JSON: &str = "application/json";
/// Only the fields that it names change (RFC 7386).
const MERGE_PATCH: &str = "application/merge-patch+json";

/// The API server's error response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    message: String,
    reason: String,
}

/// Sends requests as a service account.
///
/// It reads the pod's account at every request, not at creation. So in a pod without one every
/// request fails, and the node takes no action that needs an answer.
#[derive(Debug, Clone, Default)]
pub(super) struct Client {
    /// `None`: use the pod's service account.
    pub(super) account: Option<Account>,
    /// How long a request that failed is repeated.
    pub(super) patience: Duration,
}

impl Client {
    /// Reads the object at `path`, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// The API server denied the request or sent no valid object in time.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ApiError> {
        match self.request(Method::GET, path, Bytes::new()).await? {
            (StatusCode::OK, body) => serde_json::from_slice(&body).map(Some).map_err(|error| {
                let why = format!("the response to GET {path} is no such object: {error}");
                ApiError::Unreachable(why)
            }),
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (status, body) => Err(refusal(status, &body)),
        }
    }

    /// Creates `object` in the collection at `path`. Succeeds without a change if an object with
    /// that name exists.
    ///
    /// # Errors
    /// The API server denied the request or did not respond in time. In the latter case the object
    /// may exist.
    pub(super) async fn create(&self, path: &str, object: &impl Serialize) -> Result<(), ApiError> {
        let (status, body) = self.request(Method::POST, path, json(object)?).await?;
        let exists = || {
            serde_json::from_slice(&body).is_ok_and(|said: Status| said.reason == "AlreadyExists")
        };
        if status.is_success() || (status == StatusCode::CONFLICT && exists()) {
            return Ok(());
        }
        Err(refusal(status, &body))
    }

    /// Changes the fields of the object at `path` that are in `change`.
    ///
    /// # Errors
    /// The API server denied the request or did not respond in time. In the latter case the object
    /// may have changed.
    pub(super) async fn patch(&self, path: &str, change: &impl Serialize) -> Result<(), ApiError> {
        match self.request(Method::PATCH, path, json(change)?).await? {
            (status, _) if status.is_success() => Ok(()),
            (status, body) => Err(refusal(status, &body)),
        }
    }

    /// Sends a request, again and again if necessary, and returns the status and body of the last
    /// response.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), ApiError> {
        let account = self.account.clone().map_or_else(Account::from_environment, Ok)?;
        let (end, mut pause) = (Instant::now() + self.patience, FIRST_PAUSE);
        loop {
            // `wait` is `None` if the answer is final. Otherwise it holds the pause that the API
            // server asks for, if any.
            let (answer, wait) = match attempt(&account, &method, path, body.clone()).await {
                Ok(Answer { status, headers, body }) => {
                    let wait = is_transient(status).then(|| retry_after(&headers));
                    (Ok((status, body)), wait)
                }
                Err(Failure::Final(error)) => (Err(error), None),
                Err(Failure::Transient(error)) => (Err(error), Some(None)),
            };
            let left = end.saturating_duration_since(Instant::now());
            let Some(asked) = wait.filter(|_| !left.is_zero()) else { return answer };
            // The last attempt is made at the end, even if the API server asked for a longer pause.
            sleep(asked.unwrap_or(pause).min(left)).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
    }
}

fn json(object: &impl Serialize) -> Result<Bytes, ApiError> {
    serde_json::to_vec(object).map(Bytes::from).map_err(|error| {
        ApiError::Unreachable(format!("the object cannot be written as JSON: {error}"))
    })
}

fn refusal(status: StatusCode, body: &[u8]) -> ApiError {
    let said: Status = serde_json::from_slice(body).unwrap_or_default();
    let message = if said.message.is_empty() { "no reason given" } else { &said.message };
    let message = format!("{message} ({})", status.as_u16());
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ApiError::Denied(message),
        _ => ApiError::Unreachable(message),
    }
}

/// Whether a failure is transient, so that the same request may succeed later.
fn is_transient(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// The pause that the API server asks for. It always gives seconds, not a date.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.trim().parse().ok().map(Duration::from_secs)
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// Why an attempt brought no answer.
enum Failure {
    /// This pod cannot send requests.
    Final(ApiError),
    /// The connection failed or broke.
    Transient(ApiError),
}

/// Sends a request once, within `CALL_TIMEOUT`.
async fn attempt(
    account: &Account,
    method: &Method,
    path: &str,
    body: Bytes,
) -> Result<Answer, Failure> {
    timeout(CALL_TIMEOUT, exchange(account, method, path, body))
        .await
        .unwrap_or_else(|_| Err(format!("no response within {CALL_TIMEOUT:?}").into()))
        // Only the service account's files cause an `ApiError` here.
        .map_err(|error| match error.downcast::<ApiError>() {
            Ok(error) => Failure::Final(*error),
            Err(error) => Failure::Transient(ApiError::Unreachable(format!(
                "{method} {path} at {}: {}",
                account.server,
                with_causes(&*error)
            ))),
        })
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

async fn exchange(
    account: &Account,
    method: &Method,
    path: &str,
    body: Bytes,
) -> Result<Answer, AnyError> {
    let mut bearer = HeaderValue::try_from(format!("Bearer {}", account.token().await?))?;
    bearer.set_sensitive(true);
    let content = if method == Method::PATCH { MERGE_PATCH } else { JSON };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, account.server.to_string())
        .header(AUTHORIZATION, bearer)
        // The public keys of tokens have a type of their own.
        .header(ACCEPT, "application/json, application/jwk-set+json;q=0.9")
        .header(CONTENT_TYPE, content)
        .body(Full::new(body))?;

    let (mut sender, connection) = http1::handshake(TokioIo::new(connect(account).await?)).await?;
    let answer = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await?.to_bytes();
        Ok(Answer { status: head.status, headers: head.headers, body })
    };
    // The connection does the I/O. If it ends first, the response may still hold buffered data.
    match select(pin!(answer), pin!(connection)).await {
        Either::Left((answer, _)) => answer,
        Either::Right((_, answer)) => answer.await,
    }
}

async fn connect(account: &Account) -> Result<TlsStream<TcpStream>, AnyError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(account.authorities().await?)
        .with_no_client_auth();
    let name = ServerName::try_from(account.server.host.clone())?;
    let stream = Connector::system(&account.server.to_string()).dial().await?;
    Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
}

/// Formats an error with its causes, without repetitions.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}
