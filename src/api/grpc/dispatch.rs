//! Routes each request to its method, admits or refuses it, and counts and times it.
//!
//! The gRPC library makes some errors without Larder's details: for a message that it cannot decode
//! or that is too long, and for an unknown path. They are translated here, so that every error has
//! the same form.
//!
//! `Dispatch` authenticates the caller and makes a `Route`. The route authorizes the call and
//! starts it as a `Call`. Streams and the standard services take *places*: an `AddressPlace`
//! counts toward the limit of requests from one IP address, and a `StreamPlace` toward the limit
//! of long-lived calls on one connection.

use std::{
    convert::Infallible,
    future::ready,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt, Stream, future::BoxFuture};
use hyper::{Request, Response};
use prost::{Message, Name};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Status, body::Body, codec::CompressionEncoding, codegen::Service, metadata::MetadataMap,
};
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::{v1, v1alpha};

use super::{
    Deps,
    context::Api,
    errors,
    health::Health,
    lazy::Respond,
    methods::{self, Method, SERVICES},
    paced::{Caller, StreamPermits},
    parts,
    requests::{Requests, check_encoding},
    streams::{Encoded, Start},
    unary::{self, Answer, Reply},
};
use crate::{
    admission::{AddressPlace, Connection, StreamPlace},
    error::{Error, Result},
    net::{Handler, RequestBody},
    observe::StepSpans,
    proto::{LARGE_VALUES_HEADER, v1::DESCRIPTORS},
    service::{Answering, Ctx, LINK_PATH, Login, record_command},
};

/// The largest request to health and reflection. tonic keeps a buffer of that size for each stream.
const STANDARD_REQUEST_BYTES: usize = 16 * 1024;

/// The status code and the response of a call in progress.
type Pending = BoxFuture<'static, Answer>;
type TonicAnswer = Result<Response<Body>, Infallible>;
type Reflection =
    Arc<dyn Fn(Request<RequestBody>) -> BoxFuture<'static, TonicAnswer> + Send + Sync>;

/// All services of the client port.
pub(super) struct Dispatch {
    api: Arc<Api>,
    /// Answers the nodes of other shards.
    link: Option<Arc<Answering>>,
    health: HealthServer<Health>,
    reflection: Reflection,
    reflection_alpha: Reflection,
}

impl Dispatch {
    /// # Errors
    /// `Invalid` if the compiled-in descriptors cannot be read.
    pub(super) fn new(deps: Deps, stopping: CancellationToken) -> Result<Self> {
        let health = Health { cluster: Arc::clone(&deps.cluster), stopping: stopping.clone() };
        let broken =
            |error| Error::Invalid(format!("cannot read the descriptors for reflection: {error}"));
        Ok(Self {
            link: Answering::new(&deps.cluster, &deps.metrics, &deps.admission, stopping.clone()),
            api: Arc::new(Api::new(deps, stopping)),
            health: HealthServer::new(health)
                .accept_compressed(CompressionEncoding::Gzip)
                .max_decoding_message_size(STANDARD_REQUEST_BYTES),
            reflection: reflection(descriptors().build_v1().map_err(broken)?),
            reflection_alpha: reflection_alpha(descriptors().build_v1alpha().map_err(broken)?),
        })
    }
}

impl Handler<RequestBody> for Dispatch {
    type Body = Reply;
    type Answer = Call;

    fn opened(&self) -> Box<dyn Send + Sync> {
        Box::new(self.api.metrics.grpc_connection())
    }

    fn max_age(&self) -> Option<Duration> {
        self.api.limits.connection_age
    }

    fn answer(&self, request: Request<RequestBody>, connection: &Arc<Connection>) -> Call {
        self.route(request, connection)
    }
}

impl Dispatch {
    fn route(&self, request: Request<RequestBody>, connection: &Arc<Connection>) -> Call {
        let path = request.uri().path();
        let api = &self.api;
        let takes_large_values = request.headers().contains_key(LARGE_VALUES_HEADER);
        let route = |login| Route {
            caller: Caller {
                api: api.clone(),
                connection: connection.clone(),
                login,
                takes_large_values,
                permits: StreamPermits::default(),
            },
        };
        if path.starts_with("/larder.v1.") {
            return match api.identify(request.headers(), connection) {
                Ok(login) => methods::call(&route(login), request),
                Err(error) => route(Login::STRANGER).refuse(Method::Unknown, &error),
            };
        }
        // The standard services need no role: probes and tools use them.
        let route = route(Login::STRANGER);
        if path.starts_with("/grpc.health.v1.Health/") {
            // A client that watches the health sends nothing to an unready node, so none of its
            // calls would fail.
            if path.ends_with("/Watch") {
                connection.needs_quorum(Instant::now);
            }
            route.standard(request, |request| self.health.clone().call(request))
        } else if path.starts_with("/grpc.reflection.v1.ServerReflection/") {
            route.standard(request, |request| (self.reflection)(request))
        } else if path.starts_with("/grpc.reflection.v1alpha.ServerReflection/") {
            route.standard(request, |request| (self.reflection_alpha)(request))
        } else if let Some(link) = self.link.as_ref().filter(|_| path == LINK_PATH) {
            route.link(link, request)
        } else {
            route.unknown_method(path)
        }
    }
}

/// An identified request that has not started. Each row in the table of [`methods`] starts it
/// through `unary`, `waiting`, `audited`, `stream` or `stream_both_ways`. `Q` is the type of the
/// request message, and `A` that of the response message.
pub(super) struct Route {
    caller: Caller,
}

impl Route {
    /// Calls a method with one message each way.
    pub(super) fn unary<Q, A, F>(
        &self,
        method: Method,
        request: Request<RequestBody>,
        run: impl FnOnce(Arc<Api>, Q, Ctx) -> F + Send + 'static,
    ) -> Call
    where
        Q: Name + Default + 'static,
        A: Respond,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        match self.caller.authorize(method) {
            Ok(()) => {
                let step = StepSpans::request(method.path(), Some(request.headers()));
                let call = unary::call(self.caller.clone(), request, method.needs_permit(), run);
                self.traced(method, Box::pin(call), step)
            }
            Err(error) => self.refuse(method, &error),
        }
    }

    /// As [`Route::unary`], for a method that may block, such as Lock. `run` also gets the
    /// connection, to take a `StreamPlace` before it waits.
    pub(super) fn waiting<Q, A, F>(
        &self,
        method: Method,
        request: Request<RequestBody>,
        run: impl FnOnce(Arc<Api>, Q, Ctx, Arc<Connection>) -> F + Send + 'static,
    ) -> Call
    where
        Q: Name + Default + 'static,
        A: Respond,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        let connection = Arc::clone(&self.caller.connection);
        self.unary(method, request, move |api, message, ctx| run(api, message, ctx, connection))
    }

    /// As [`Route::unary`], for an administrative command. Records it in the node's history.
    /// `subject` returns what the command changes, such as "keyspace sessions".
    pub(super) fn audited<Q, A, F>(
        &self,
        method: Method,
        request: Request<RequestBody>,
        run: impl FnOnce(Arc<Api>, Q, Ctx) -> F + Send + 'static,
        subject: impl FnOnce(&Q) -> String + Send + 'static,
    ) -> Call
    where
        Q: Name + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        self.unary(method, request, move |api: Arc<Api>, message: Q, ctx| async move {
            let subject = subject(&message);
            let done = run(Arc::clone(&api), message, ctx).await;
            record_command(method.name(), subject, ctx, &done, &api.access, &*api.cluster);
            done
        })
    }

    /// Calls a method that answers with a stream.
    pub(super) fn stream<Q, A, F, S>(
        &self,
        method: Method,
        request: Request<RequestBody>,
        start: Start<Q, F>,
    ) -> Call
    where
        Q: Name + Default + Send + 'static,
        A: Message + 'static,
        F: Future<Output = Result<S>> + Send + 'static,
        S: Stream<Item = Result<A, Status>> + Send + 'static,
    {
        self.stream_both_ways(method, request, move |caller, request| async move {
            let (metadata, extensions, mut requests) = request.into_parts();
            let received =
                requests.read_single(&caller, &mut caller.ctx(&metadata)?.timeout).await?;
            let message = parts::decode(received.message)?;
            // This context only serves the size check below, which ignores the timeout.
            let (api, ctx) = (Arc::clone(&caller.api), caller.ctx_within(Duration::ZERO));
            let answers = start(caller, tonic::Request::from_parts(metadata, extensions, message));
            Ok(futures::StreamExt::map(answers.await?, move |answer| {
                let answer = answer?;
                let checked = super::large_values::check_read(
                    super::pieces::least_sent(answer.encoded_len()),
                    ctx,
                );
                checked.map(|()| answer).map_err(|error| api.status(&error))
            }))
        })
    }

    /// As [`Route::stream`], for a method that also receives a stream.
    pub(super) fn stream_both_ways<A, F, S>(
        &self,
        method: Method,
        request: Request<RequestBody>,
        start: impl FnOnce(Caller, tonic::Request<Requests>) -> F,
    ) -> Call
    where
        A: Message + 'static,
        F: Future<Output = Result<S>> + Send + 'static,
        S: Stream<Item = Result<A, Status>> + Send + 'static,
    {
        let caller = &self.caller;
        if caller.is_node() {
            caller.connection.mark_as_link();
        }
        let placed = caller
            .authorize(method)
            .and_then(|()| check_encoding(request.headers()))
            .and_then(|()| caller.api.admission.place(&caller.connection));
        match placed.and_then(|place| Ok((place, caller.api.stay_open(&caller.connection)?))) {
            Ok((place, stream)) => {
                let step = StepSpans::request(method.path(), Some(request.headers()));
                let caller = Caller { permits: StreamPermits::of_stream(), ..caller.clone() };
                let (head, body) = request.into_parts();
                let metadata = MetadataMap::from_headers(head.headers);
                let requests = Requests::new(body, &metadata);
                let request = tonic::Request::from_parts(metadata, head.extensions, requests);
                let call = start(caller.clone(), request).map(move |started| match started {
                    Ok(answers) => unary::response(Body::new(Encoded::new(answers, caller))),
                    Err(error) => caller.api.status(&error).into_http(),
                });
                self.traced(method, self.tonic(call, place, Some(stream)), step)
            }
            Err(error) => self.refuse(method, &error),
        }
    }

    /// Serves the link on which a node of another shard forwards calls. The metrics of that node
    /// count the calls.
    fn link(&self, link: &Arc<Answering>, request: Request<RequestBody>) -> Call {
        let Caller { api, connection, .. } = &self.caller;
        let admitted = api.access.admit_node(connection, &api.metrics);
        match admitted.and_then(|_| api.admission.place(connection)) {
            Ok(place) => {
                let response = link.serve(request.map(Body::new), Arc::clone(connection));
                let response =
                    response.map(|body| Reply::Tonic { body, _place: Some((place, None)) });
                let pending = Box::pin(ready((Code::Ok, response)));
                Call { caller: self.caller.clone(), pending, counted: None }
            }
            Err(error) => self.refuse(Method::Unknown, &error),
        }
    }

    /// Calls a method of health or reflection. The metrics do not count the call.
    fn standard(
        &self,
        request: Request<RequestBody>,
        call: impl FnOnce(Request<RequestBody>) -> BoxFuture<'static, TonicAnswer>,
    ) -> Call {
        match self.caller.api.admission.place(&self.caller.connection) {
            Ok(place) => {
                let call =
                    call(request).map(|answer| answer.unwrap_or_else(|never| match never {}));
                let pending = self.tonic(call, place, None);
                Call { caller: self.caller.clone(), pending, counted: None }
            }
            Err(error) => self.refuse(Method::Unknown, &error),
        }
    }

    /// Drives a call whose response has tonic's body type, and translates tonic's own errors. The
    /// body holds the places until it is dropped.
    fn tonic(
        &self,
        call: impl Future<Output = Response<Body>> + Send + 'static,
        place: AddressPlace,
        stream: Option<StreamPlace>,
    ) -> Pending {
        let api = Arc::clone(&self.caller.api);
        Box::pin(async move {
            let response = call.await;
            let (code, response) = match (code(&response), errors::of_library(&response)) {
                (Code::Ok, _) => (Code::Ok, response),
                (_, Some(error)) => (errors::code(&error), api.status(&error).into_http()),
                (code, None) => (code, response),
            };
            (code, response.map(|body| Reply::Tonic { body, _place: Some((place, stream)) }))
        })
    }

    /// Makes a call that the metrics count. The spans of its work become children of `step`.
    fn traced(&self, method: Method, pending: Pending, step: StepSpans) -> Call {
        let parents = step.parents();
        let pending = if parents.is_empty() { pending } else { parents.scope(pending).boxed() };
        let counted = Some(Counted { method, begun: Instant::now(), step });
        Call { caller: self.caller.clone(), pending, counted }
    }

    fn refuse(&self, method: Method, error: &Error) -> Call {
        let response = self.caller.api.status(error).into_http().map(Reply::tonic);
        self.traced(method, Box::pin(ready((errors::code(error), response))), StepSpans::default())
    }

    pub(super) fn unknown_method(&self, path: &str) -> Call {
        let path: String = path.chars().take(128).collect();
        let error = Error::Unimplemented(format!(
            "unknown method {path}; this release serves {}, which gRPC reflection describes",
            SERVICES.join(", ")
        ));
        self.refuse(Method::Unknown, &error)
    }
}

/// The services that reflection shows: the client API and health, but not the peer protocol.
fn descriptors() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // Lets tools decode the details of errors.
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
}

fn reflection<T: v1::ServerReflection>(server: v1::ServerReflectionServer<T>) -> Reflection {
    let server = server
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(STANDARD_REQUEST_BYTES);
    Arc::new(move |request| server.clone().call(request))
}

fn reflection_alpha<T: v1alpha::ServerReflection>(
    server: v1alpha::ServerReflectionServer<T>,
) -> Reflection {
    let server = server
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(STANDARD_REQUEST_BYTES);
    Arc::new(move |request| server.clone().call(request))
}

/// A request's label in the metrics, its start time, and its span.
struct Counted {
    method: Method,
    begun: Instant,
    step: StepSpans,
}

impl Counted {
    /// Records the call's status code and duration: in its span, the metrics and the slow log.
    fn end(self, caller: &Caller, code: Code) {
        let Self { method, begun, step } = self;
        step.set_text("rpc.system", "grpc");
        step.set_text("rpc.method", method.name());
        step.set_number("rpc.grpc.status_code", code as i32);
        if SERVER_ERRORS.contains(&code) {
            step.fail();
        }
        method.record_quorum_need(&caller.connection, code, begun);
        if method.counts_at_end() && code == Code::Ok {
            return;
        }
        let took = begun.elapsed();
        caller.api.metrics.request(method as usize, code as u8, took);
        if method.is_on_data() {
            caller.api.log_if_slow(method, took, caller.ctx_within(took));
        }
    }
}

/// The codes that make a server's span an error, by the conventions of OpenTelemetry.
const SERVER_ERRORS: [Code; 6] = [
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::Unimplemented,
    Code::Internal,
    Code::Unavailable,
    Code::DataLoss,
];

/// A request in progress, until the head of its response. A unary response is complete by then.
pub(super) struct Call {
    caller: Caller,
    pending: Pending,
    counted: Option<Counted>,
}

impl Future for Call {
    type Output = Response<Reply>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Response<Reply>> {
        let this = self.get_mut();
        let (code, response) = ready!(this.pending.as_mut().poll(cx));
        if let Some(counted) = this.counted.take() {
            counted.end(&this.caller, code);
        }
        Poll::Ready(response)
    }
}

impl Drop for Call {
    /// Counts a request whose client has gone before the response.
    fn drop(&mut self) {
        if let Some(counted) = self.counted.take() {
            counted.end(&self.caller, Code::Cancelled);
        }
    }
}

/// The status code in a response's headers. A stream that starts well has none there yet.
fn code(response: &Response<Body>) -> Code {
    let status = response.headers().get(Status::GRPC_STATUS);
    status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()))
}
