//! OpenTelemetry's standard environment variables.

use std::{collections::BTreeMap, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;

use crate::SpanContext;

const DELAY_DEFAULT: Duration = Duration::from_secs(5);

/// A kind of telemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    Traces,
    Metrics,
    Logs,
}

/// A transport of OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// `http/protobuf`.
    Http,
    /// `grpc`.
    Grpc,
}

/// The settings of a [`Tracer`](crate::Tracer).
pub struct Config {
    /// Indexed by [`Signal`].
    pub(crate) endpoints: [Option<Endpoint>; 3],
    pub(crate) resource: BTreeMap<String, String>,
    pub(crate) sampler: Sampler,
    /// How long data waits for more to export with it.
    pub(crate) delay: Duration,
}

pub(crate) struct Endpoint {
    pub uri: Uri,
    pub protocol: Protocol,
    pub headers: HeaderMap,
}

pub(crate) struct Sampler {
    is_parent_based: bool,
    ratio: f64,
}

/// A variable with an unusable value. The message omits the value, which may hold a token.
#[derive(Debug, thiserror::Error)]
#[error("{variable} must be {expected}")]
pub struct ConfigError {
    variable: String,
    expected: &'static str,
}

/// The variables that start with `OTEL_` and are not empty.
struct Variables<'a>(BTreeMap<&'a str, &'a str>);

impl Signal {
    pub const ALL: [Self; 3] = [Self::Traces, Self::Metrics, Self::Logs];

    /// Returns its name in variables, and its gRPC service.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Traces => ("TRACES", "trace.v1.TraceService"),
            Self::Metrics => ("METRICS", "metrics.v1.MetricsService"),
            Self::Logs => ("LOGS", "logs.v1.LogsService"),
        }
    }
}

impl Config {
    /// Reads `env`, whose resource attributes override those in `resource`. Returns `None` if it names no endpoint.
    ///
    /// # Errors
    /// Fails if a variable has an invalid or unsupported value.
    pub fn from_env(env: &[(String, String)], resource: &[(&str, &str)]) -> Result<Option<Self>, ConfigError> {
        let pairs = env.iter().map(|(name, value)| (name.as_str(), value.trim()));
        let env = Variables(pairs.filter(|(name, value)| name.starts_with("OTEL_") && !value.is_empty()).collect());
        if env.0.is_empty() || env.0.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Ok(None);
        }

        let endpoints = [env.endpoint(Signal::Traces)?, env.endpoint(Signal::Metrics)?, env.endpoint(Signal::Logs)?];
        if endpoints.iter().all(Option::is_none) {
            return Ok(None);
        }

        let mut resource: BTreeMap<_, _> =
            resource.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        resource.extend(env.parse("OTEL_RESOURCE_ATTRIBUTES", "a list of KEY=VALUE", key_values)?.unwrap_or_default());
        resource.extend(env.0.get("OTEL_SERVICE_NAME").map(|&name| ("service.name".to_owned(), name.to_owned())));

        let delay =
            env.parse("OTEL_BSP_SCHEDULE_DELAY", "a number of milliseconds", |value| value.parse::<u32>().ok())?;
        let delay = delay.map_or(DELAY_DEFAULT, |delay| Duration::from_millis(delay.into()));
        Ok(Some(Self { endpoints, resource, sampler: env.sampler()?, delay }))
    }

    /// Returns the protocol for spans, unless they are not exported.
    pub fn traces_protocol(&self) -> Option<Protocol> {
        Some(self.endpoints[Signal::Traces as usize].as_ref()?.protocol)
    }
}

impl Variables<'_> {
    fn parse<T>(
        &self,
        variable: &str,
        expected: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let invalid = || ConfigError { variable: variable.to_owned(), expected };
        self.0.get(variable).map(|value| parse(value).ok_or_else(invalid)).transpose()
    }

    fn endpoint(&self, signal: Signal) -> Result<Option<Endpoint>, ConfigError> {
        let (name, service) = signal.names();
        let own = |option: &str| {
            Some(format!("OTEL_EXPORTER_OTLP_{name}_{option}")).filter(|own| self.0.contains_key(own.as_str()))
        };
        let variable = |option: &str| own(option).unwrap_or_else(|| format!("OTEL_EXPORTER_OTLP_{option}"));
        let exporters = self.0.get(format!("OTEL_{name}_EXPORTER").as_str()).unwrap_or(&"otlp");
        if !exporters.split(',').any(|exporter| exporter.trim() == "otlp") {
            return Ok(None);
        }

        let protocol = self.parse(&variable("PROTOCOL"), "http/protobuf or grpc", |value| match value {
            "http/protobuf" => Some(Protocol::Http),
            "grpc" => Some(Protocol::Grpc),
            _ => None,
        })?;
        let protocol = protocol.unwrap_or(Protocol::Http);

        let uri = self.parse(&variable("ENDPOINT"), "an http or https URL", |url| {
            let base = url.trim_end_matches('/');
            let url = match protocol {
                Protocol::Grpc => format!("{base}/opentelemetry.proto.collector.{service}/Export"),
                Protocol::Http if own("ENDPOINT").is_some() => url.to_owned(),
                Protocol::Http => format!("{base}/v1/{}", name.to_ascii_lowercase()),
            };
            url.parse().ok().filter(|uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")))
        })?;
        let headers = self.parse(&variable("HEADERS"), "a list of NAME=VALUE", |list| {
            let mut headers = HeaderMap::new();
            for (name, value) in key_values(list)? {
                headers
                    .try_append(HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?)
                    .ok()?;
            }
            Some(headers)
        })?;
        Ok(uri.map(|uri| Endpoint { uri, protocol, headers: headers.unwrap_or_default() }))
    }

    fn sampler(&self) -> Result<Sampler, ConfigError> {
        let ratio = self.parse("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", |value| {
            value.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio))
        })?;
        let expected = "always_on, always_off or traceidratio, optionally after parentbased_";
        let sampler = self.parse("OTEL_TRACES_SAMPLER", expected, |name| {
            let root = name.strip_prefix("parentbased_");
            let ratio = match root.unwrap_or(name) {
                "always_on" => 1.0,
                "always_off" => 0.0,
                "traceidratio" => ratio.unwrap_or(1.0),
                _ => return None,
            };
            Some(Sampler { is_parent_based: root.is_some(), ratio })
        })?;
        Ok(sampler.unwrap_or(Sampler { is_parent_based: true, ratio: 1.0 }))
    }
}

impl Sampler {
    /// The decision depends only on the trace, so services with equal settings agree.
    pub fn is_sampled(&self, trace_id: [u8; 16], parent: Option<SpanContext>) -> bool {
        match parent.filter(|_| self.is_parent_based) {
            Some(parent) => parent.is_sampled,
            None => f64::from(u128::from_be_bytes(trace_id) as u32) < self.ratio * (f64::from(u32::MAX) + 1.0),
        }
    }
}

fn key_values(list: &str) -> Option<Vec<(String, String)>> {
    let pair = |pair: &str| {
        let (key, value) = pair.split_once('=')?;
        Some((key.trim().to_owned(), percent_decode_str(value.trim()).decode_utf8().ok()?.into_owned()))
    };
    list.split(',').filter(|pair| !pair.trim().is_empty()).map(pair).collect()
}
