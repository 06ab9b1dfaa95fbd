//! A timed operation, with attributes from OpenTelemetry's semantic conventions.

use std::{fmt::Display, mem, sync::Arc};

use http::{Request, StatusCode};

use crate::{
    SpanContext, SpanKind, Tracer,
    otlp::{
        common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value},
        trace::v1::{self, ScopeSpans, Status, status},
    },
};

/// Longer strings are truncated.
const STRING_BYTES_MAX: usize = 1024;

/// A span, which ends when it is dropped. It is one pointer, so an untraced request pays little for its `Option`.
pub struct Span(Box<Inner>);

struct Inner {
    tracer: Arc<Tracer>,
    context: SpanContext,
    data: v1::Span,
}

impl Span {
    /// Starts a span, in a new trace if it has no parent.
    pub fn start(tracer: &Arc<Tracer>, parent: Option<SpanContext>, kind: SpanKind, name: &str) -> Self {
        let trace_id = parent.map_or_else(|| tracer.new_id(), |parent| parent.trace_id);
        let is_sampled = tracer.config.sampler.is_sampled(trace_id, parent);
        let context = SpanContext { trace_id, span_id: tracer.new_id(), is_sampled };

        let data = v1::Span {
            trace_id: trace_id.into(),
            span_id: context.span_id.into(),
            parent_span_id: parent.map(|parent| parent.span_id.into()).unwrap_or_default(),
            name: truncated(name),
            kind: kind.into(),
            start_time_unix_nano: tracer.now(),
            ..v1::Span::default()
        };
        Self(Box::new(Inner { tracer: tracer.clone(), context, data }))
    }

    /// Starts the span of a received request, and makes it the request's `traceparent`.
    pub fn http_server<B>(tracer: &Arc<Tracer>, request: &mut Request<B>) -> Self {
        let parent = SpanContext::extract(request.headers());
        Self::start(tracer, parent, SpanKind::Server, request.method().as_str()).with_request(request)
    }

    /// Leaves out the query, which may hold credentials.
    pub(crate) fn with_request<B>(mut self, request: &mut Request<B>) -> Self {
        self.set("http.request.method", request.method().as_str());
        self.set("url.path", request.uri().path());
        if let Some(host) = request.uri().host() {
            self.set("server.address", host);
        }
        self.context().inject(request.headers_mut());
        self
    }

    /// Returns the parent for its children.
    pub fn context(&self) -> SpanContext {
        self.0.context
    }

    /// Adds an attribute.
    pub fn set(&mut self, key: &str, value: &str) {
        self.0.data.attributes.push(attribute(key, Value::StringValue(truncated(value))));
    }

    /// Records the status of a response. A 4xx is an error only for the client.
    pub fn set_status(&mut self, status: StatusCode) {
        self.0.data.attributes.push(attribute("http.response.status_code", Value::IntValue(status.as_u16().into())));
        if status.is_server_error() || status.is_client_error() && self.0.data.kind() == SpanKind::Client {
            self.fail(&"");
        }
    }

    /// Marks the operation as failed.
    pub fn fail(&mut self, error: &dyn Display) {
        self.0.data.status =
            Some(Status { message: truncated(&error.to_string()), code: status::StatusCode::Error.into() });
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if self.0.context.is_sampled {
            let span = v1::Span { end_time_unix_nano: self.0.tracer.now(), ..mem::take(&mut self.0.data) };
            let scope = InstrumentationScope { name: "coracle".to_owned(), ..InstrumentationScope::default() };
            self.0.tracer.export_spans(ScopeSpans { scope: Some(scope), spans: vec![span], schema_url: String::new() });
        }
    }
}

/// Builds an attribute.
pub fn attribute(key: impl Into<String>, value: Value) -> KeyValue {
    KeyValue { key: key.into(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(STRING_BYTES_MAX)].to_owned()
}
