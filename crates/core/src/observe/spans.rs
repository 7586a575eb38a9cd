//! The OpenTelemetry spans of a request, which show where the request has waited.
//!
//! A protocol begins a trace with [`StepSpans::request`]. The layers below add a [`step`] wherever
//! they wait. Many requests share a message to the leader and a log entry, so such work has several
//! [`Parents`], and adds a span to the trace of each.
//!
//! A span link would be cheaper, but most viewers omit links from the timeline.
//!
//! # Invariants
//! - A span has no key and no value: names are constants, and attributes are constants or numbers.
//! - Without an exporter, or for a request that is not sampled, nothing is allocated below the
//!   request's own step.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures::future::Either;
use hyper::HeaderMap;
use opentelemetry::{
    Context,
    propagation::TextMapPropagator,
    trace::{SpanContext, Status, TraceContextExt, TracerProvider},
};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_sdk::{propagation::TraceContextPropagator, trace::SdkTracerProvider};
use tracing::{Span, Subscriber, level_filters::LevelFilter, trace_span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{Layer, filter::Targets, registry::LookupSpan};

/// Only spans with this target are exported. Those of libraries could contain anything.
const TARGET: &str = "larder_request";
const TRACEPARENT: &str = "traceparent";

/// Whether the process exports spans.
static IS_ON: AtomicBool = AtomicBool::new(false);

tokio::task_local! {
    /// The parents of the steps that the current task begins.
    static CURRENT: Parents;
}

/// Switches spans on, and returns the layer that gives them to `provider`.
pub(super) fn layer<S>(provider: &SdkTracerProvider) -> impl Layer<S> + use<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    IS_ON.store(true, Relaxed);
    tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("larder"))
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_tracked_inactivity(false)
        .with_filter(Targets::new().with_target(TARGET, LevelFilter::TRACE))
}

/// The spans of the sampled requests that wait for one piece of work. The work's steps become their
/// children. Usually there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parents(Option<Arc<Vec<SpanContext>>>);

impl Parents {
    /// The parents that [`Self::scope`] has set for the current task.
    pub fn current() -> Self {
        if !IS_ON.load(Relaxed) {
            return Self::default();
        }
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// The span on another node that a W3C `traceparent` names. An invalid one names none.
    pub fn of_traceparent(traceparent: String) -> Self {
        if traceparent.is_empty() || !IS_ON.load(Relaxed) {
            return Self::default();
        }
        let fields = HashMap::from([(TRACEPARENT.to_owned(), traceparent)]);
        Self::sampled([TraceContextPropagator::new().extract(&fields)])
    }

    /// The union of `all`, for work that several requests share.
    pub fn join<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        if !IS_ON.load(Relaxed) {
            return Self::default();
        }
        Self::of(all.into_iter().flat_map(Self::spans).cloned().collect())
    }

    fn sampled(contexts: impl IntoIterator<Item = Context>) -> Self {
        let spans = contexts.into_iter().map(|context| context.span().span_context().clone());
        Self::of(spans.filter(SpanContext::is_sampled).collect())
    }

    fn of(spans: Vec<SpanContext>) -> Self {
        Self((!spans.is_empty()).then(|| Arc::new(spans)))
    }

    fn spans(&self) -> &[SpanContext] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    /// The `traceparent` of the first span, for another node; empty if there is no span.
    pub fn traceparent(&self) -> String {
        let Some(span) = self.spans().first() else { return String::new() };
        let (context, mut fields) = (context_of(span), HashMap::new());
        TraceContextPropagator::new().inject_context(&context, &mut fields);
        fields.remove(TRACEPARENT).unwrap_or_default()
    }

    /// Begins a span below each parent.
    pub fn step(&self, name: &'static str) -> StepSpans {
        let Some(spans) = &self.0 else { return StepSpans::default() };
        let spans = spans.iter().map(|parent| begin(name, "internal", context_of(parent)));
        StepSpans(Some(spans.collect()))
    }

    /// Makes these the [current](Self::current) parents while `work` runs.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        match self.0 {
            None => Either::Left(work),
            Some(_) => Either::Right(Box::pin(CURRENT.scope(self, work))),
        }
    }

    /// Whether there is no parent span, so the work is not traced.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

fn context_of(span: &SpanContext) -> Context {
    Context::new().with_remote_span_context(span.clone())
}

fn begin(name: &'static str, kind: &'static str, parent: Context) -> Span {
    let span =
        trace_span!(target: TARGET, parent: None, "step", otel.name = name, otel.kind = kind);
    // This only fails for a span that has been used.
    let _ = span.set_parent(parent);
    span
}

/// Begins a step of the present request.
pub fn step(name: &'static str) -> StepSpans {
    Parents::current().step(name)
}

/// One step of work, as a span in the trace of each parent. The spans end when this is dropped.
#[derive(Debug, Default)]
#[must_use = "the spans end when the step is dropped"]
pub struct StepSpans(Option<Box<[Span]>>);

impl StepSpans {
    /// Begins a request, if the sampler chooses it. It continues the `traceparent` in `headers`.
    pub fn request(name: &'static str, headers: Option<&HeaderMap>) -> Self {
        if !IS_ON.load(Relaxed) {
            return Self::default();
        }
        let caller = |headers| TraceContextPropagator::new().extract(&HeaderExtractor(headers));
        let span = begin(name, "server", headers.map(caller).unwrap_or_default());
        let is_sampled = span.context().span().span_context().is_sampled();
        Self(is_sampled.then(|| [span].into()))
    }

    /// The parents of the steps within this one.
    pub fn parents(&self) -> Parents {
        let contexts = |spans: &[Span]| Parents::sampled(spans.iter().map(Span::context));
        self.0.as_deref().map(contexts).unwrap_or_default()
    }

    fn spans(&self) -> impl Iterator<Item = &Span> {
        self.0.iter().flatten()
    }

    /// Renames the step's spans.
    pub fn rename(&self, name: &'static str) {
        self.spans().for_each(|span| span.context().span().update_name(name));
    }

    /// Adds an attribute that is a constant.
    pub fn set_text(&self, attribute: &'static str, value: &'static str) {
        self.spans().for_each(|span| span.set_attribute(attribute, value));
    }

    /// Adds an attribute that is a number.
    pub fn set_number(&self, attribute: &'static str, value: impl TryInto<i64>) {
        let value = value.try_into().unwrap_or(i64::MAX);
        self.spans().for_each(|span| span.set_attribute(attribute, value));
    }

    /// Marks the step as failed. The error's message stays out, because it may name a key.
    pub fn fail(&self) {
        self.spans().for_each(|span| span.set_status(Status::error("")));
    }
}
