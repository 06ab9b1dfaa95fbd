//! `wasi:otel/tracing`.

use telemetry::{
    Scope, SpanContext, SpanKind,
    otlp::trace::v1::{ScopeSpans, Span, Status, span, status::StatusCode},
};

use super::{attributes, bindings::wasi::otel::tracing as wit, id, instrumentation_scope, nanoseconds};
use crate::CapabilitiesCtxView;

impl wit::Host for CapabilitiesCtxView<'_> {
    fn on_start(&mut self, context: wit::SpanContext) {
        if let Some((scope, context)) = Scope::current().zip(parse(&context)) {
            scope.enter(context);
        }
    }

    fn on_end(&mut self, span: wit::SpanData) {
        if let Some((scope, context)) = Scope::current().zip(parse(&span.span_context)) {
            scope.exit(context);
            if context.is_sampled {
                scope.tracer.export_spans(convert(span));
            }
        }
    }

    fn outer_span_context(&mut self) -> wit::SpanContext {
        let root = Scope::current().map(|scope| scope.root).unwrap_or_default();
        wit::SpanContext {
            trace_id: hex::encode(root.trace_id),
            span_id: hex::encode(root.span_id),
            trace_flags: if root.is_sampled { wit::TraceFlags::SAMPLED } else { wit::TraceFlags::empty() },
            is_remote: false,
            trace_state: Vec::new(),
        }
    }
}

fn parse(context: &wit::SpanContext) -> Option<SpanContext> {
    SpanContext::from_hex(&context.trace_id, &context.span_id, context.trace_flags.contains(wit::TraceFlags::SAMPLED))
}

fn trace_state(context: &wit::SpanContext) -> String {
    context.trace_state.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

fn convert(data: wit::SpanData) -> ScopeSpans {
    let kind = match data.span_kind {
        wit::SpanKind::Client => SpanKind::Client,
        wit::SpanKind::Server => SpanKind::Server,
        wit::SpanKind::Producer => SpanKind::Producer,
        wit::SpanKind::Consumer => SpanKind::Consumer,
        wit::SpanKind::Internal => SpanKind::Internal,
    };
    let status = match data.status {
        wit::Status::Unset => None,
        wit::Status::Ok => Some(Status { code: StatusCode::Ok.into(), message: String::new() }),
        wit::Status::Error(message) => Some(Status { code: StatusCode::Error.into(), message }),
    };
    let events = data.events.into_iter().map(|event| span::Event {
        time_unix_nano: nanoseconds(event.time),
        name: event.name,
        attributes: attributes(event.attributes),
        dropped_attributes_count: 0,
    });
    let links = data.links.into_iter().map(|link| span::Link {
        trace_id: id(&link.span_context.trace_id),
        span_id: id(&link.span_context.span_id),
        trace_state: trace_state(&link.span_context),
        attributes: attributes(link.attributes),
        ..span::Link::default()
    });

    let span = Span {
        trace_id: id(&data.span_context.trace_id),
        span_id: id(&data.span_context.span_id),
        trace_state: trace_state(&data.span_context),
        parent_span_id: id(&data.parent_span_id),
        flags: 0,
        name: data.name,
        kind: kind.into(),
        start_time_unix_nano: nanoseconds(data.start_time),
        end_time_unix_nano: nanoseconds(data.end_time),
        attributes: attributes(data.attributes),
        dropped_attributes_count: data.dropped_attributes,
        events: events.collect(),
        dropped_events_count: data.dropped_events,
        links: links.collect(),
        dropped_links_count: data.dropped_links,
        status,
    };
    let (scope, schema_url) = instrumentation_scope(data.instrumentation_scope);
    ScopeSpans { scope, spans: vec![span], schema_url }
}
