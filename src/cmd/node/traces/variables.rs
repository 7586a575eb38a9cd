//! Reads and checks the `OTEL_*` environment variables.
//!
//! The SDK silently takes the default for a value that it cannot read. OpenTelemetry's
//! specification asks for a warning, and for names in any case.

use std::{env, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName};
use opentelemetry::KeyValue;
use opentelemetry_sdk::trace::Sampler;

use crate::cmd::percent_decoded;

/// The time limit of an export in milliseconds, unless a variable has one.
const EXPORT_TIMEOUT_MS: u32 = 10_000;
/// The most spans in the queue or in a batch. The SDK allocates their memory in advance.
const MAX_SPANS: u64 = 65_536;

/// An empty variable counts as an unset one.
pub(super) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// A setting of the exporter: the one for traces, or else the one for all signals.
pub(super) fn otlp(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

pub(super) fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Whether the variables ask for the export of traces. Fails for an unsupported exporter.
pub(super) fn is_wanted() -> Result<bool, String> {
    if is_true(variable("OTEL_SDK_DISABLED")) {
        return Ok(false);
    }
    match variable("OTEL_TRACES_EXPORTER").map(|names| names.to_ascii_lowercase()) {
        None => Ok(otlp("ENDPOINT").is_some()),
        Some(names) if names.split(',').any(|name| name.trim() == "otlp") => Ok(true),
        Some(names) if names == "none" => Ok(false),
        Some(names) => Err(format!("OTEL_TRACES_EXPORTER is {names:?}; give otlp or none")),
    }
}

/// Checks the variables for which the SDK would silently take its default, or abort the process.
pub(super) fn check_queue() -> Result<(), String> {
    for (name, most) in [
        ("OTEL_BSP_MAX_QUEUE_SIZE", MAX_SPANS),
        ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", MAX_SPANS),
        ("OTEL_BSP_SCHEDULE_DELAY", u32::MAX.into()),
    ] {
        let is_valid =
            |text: &String| text.parse().is_ok_and(|number| (1..=most).contains(&number));
        if let Some(text) = variable(name).filter(|text| !is_valid(text)) {
            return Err(format!("{name} is {text:?}; give a number from 1 to {most}"));
        }
    }
    Ok(())
}

fn sampler_name() -> String {
    variable("OTEL_TRACES_SAMPLER").map_or("parentbased_always_on".into(), |it| it.to_lowercase())
}

fn parse_ratio(text: &str) -> Option<f64> {
    text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio))
}

pub(super) fn sampler() -> Result<Sampler, String> {
    let name = sampler_name();
    let ratio = variable("OTEL_TRACES_SAMPLER_ARG").and_then(|text| parse_ratio(&text));
    let of_roots = name.strip_prefix("parentbased_");
    let sampler = match of_roots.unwrap_or(&name) {
        "always_on" => Sampler::AlwaysOn,
        "always_off" => Sampler::AlwaysOff,
        "traceidratio" => Sampler::TraceIdRatioBased(ratio.unwrap_or(1.0)),
        _ => {
            return Err(format!(
                "OTEL_TRACES_SAMPLER is {name:?}; give one such as parentbased_traceidratio"
            ));
        }
    };
    Ok(if of_roots.is_some() { Sampler::ParentBased(Box::new(sampler)) } else { sampler })
}

fn number(name: &str) -> Option<u32> {
    variable(name)?.parse().ok()
}

/// The timeout of an export: the lower of the exporter's and the batch processor's. In each
/// variable, 0 means no limit.
pub(super) fn export_timeout() -> Duration {
    let of_exporter = number("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT")
        .or_else(|| number("OTEL_EXPORTER_OTLP_TIMEOUT"))
        .or(Some(EXPORT_TIMEOUT_MS));
    let limits = [of_exporter, number("OTEL_BSP_EXPORT_TIMEOUT")].into_iter().flatten();
    Duration::from_millis(limits.filter(|ms| *ms > 0).min().unwrap_or(u32::MAX).into())
}

/// The most attributes of a span.
pub(super) fn attribute_limit() -> u32 {
    let limit = number("OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT");
    limit.or_else(|| number("OTEL_ATTRIBUTE_COUNT_LIMIT")).unwrap_or(128)
}

/// The items of a list such as `a=1,b=two%20words`. `None` stands for an invalid item.
fn pairs(list: &str) -> impl Iterator<Item = Option<(String, String)>> {
    list.split_terminator(',').map(|item| {
        let (name, value) = item.split_once('=')?;
        Some((percent_decoded(name.trim()), percent_decoded(value.trim())))
    })
}

pub(super) fn resource_attributes() -> Vec<KeyValue> {
    let list = variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    pairs(&list).flatten().map(|(name, value)| KeyValue::new(name, value)).collect()
}

/// The headers of each export. The library reads them too, but takes an empty variable for a set
/// one. `user` is the `name:password` of the endpoint's URL, for HTTP Basic authentication.
pub(super) fn headers(user: Option<&str>) -> HeaderMap {
    let basic = user.map(|user| {
        let user = if user.contains(':') { user.to_owned() } else { format!("{user}:") };
        (AUTHORIZATION.to_string(), format!("Basic {}", STANDARD.encode(percent_decoded(&user))))
    });
    let (list, mut headers) = (otlp("HEADERS").unwrap_or_default(), HeaderMap::new());
    for (name, value) in basic.into_iter().chain(pairs(&list).flatten()) {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse()) {
            headers.insert(name, value);
        }
    }
    headers
}

/// A warning for each variable that is ignored. The warning omits the variable's value, which may
/// be a secret.
pub(super) fn warnings() -> Vec<String> {
    let warning = |name: String| {
        let advice = advice(name.strip_prefix("OTEL_")?, &variable(&name)?.to_lowercase())?;
        Some(format!("{name} {advice}"))
    };
    env::vars_os().filter_map(|(name, _)| warning(name.into_string().ok()?)).collect()
}

/// The warning's text for the variable `OTEL_{name}`; `None` if its value is valid, or is not
/// checked here.
fn advice(name: &str, value: &str) -> Option<&'static str> {
    let of_exporter = name.strip_prefix("EXPORTER_OTLP_");
    let name = of_exporter.map_or(name, |name| name.trim_start_matches("TRACES_"));
    let (is_valid, advice) = match name {
        "TRACES_SAMPLER_ARG" if sampler_name().ends_with("traceidratio") => (
            parse_ratio(value).is_some(),
            "is ignored, so every request is traced; give a number from 0 to 1, such as 0.01",
        ),
        "TRACES_SAMPLER_ARG" => {
            (false, "is ignored; set OTEL_TRACES_SAMPLER to parentbased_traceidratio")
        }
        "SDK_DISABLED" | "INSECURE" => {
            (matches!(value, "true" | "false"), "is ignored; give true or false")
        }
        "TIMEOUT" | "BSP_EXPORT_TIMEOUT" => {
            (value.parse::<u32>().is_ok(), "is ignored; give a number of milliseconds")
        }
        "COMPRESSION" => (matches!(value, "gzip" | "none"), "is ignored; give gzip or none"),
        "HEADERS" | "RESOURCE_ATTRIBUTES" => (
            pairs(value).all(|pair| pair.is_some()),
            "has an item that is ignored; give name=value pairs, separated by commas",
        ),
        "PROPAGATORS" => (value.contains("tracecontext"), "is ignored; nodes use tracecontext"),
        "CLIENT_KEY"
        | "CLIENT_CERTIFICATE"
        | "ATTRIBUTE_VALUE_LENGTH_LIMIT"
        | "SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT" => (false, "is not supported; remove it"),
        _ if name.ends_with("_COUNT_LIMIT") => {
            (value.parse::<u32>().is_ok(), "is ignored; give a whole number")
        }
        _ => return None,
    };
    (!is_valid).then_some(advice)
}
