//! `wasi:otel`.

use crate::wasi::otel::{
    logs::{self, LogRecord},
    metrics::{
        self, Metric, MetricData, MetricNumber, NumberDataPoint, ResourceMetrics, ScopeMetrics, Sum, Temporality,
    },
    tracing::{self, SpanContext, SpanData, SpanKind, Status},
    types::{Datetime, InstrumentationScope, KeyValue, Resource},
};

const TIME: Datetime = Datetime { seconds: 1, nanoseconds: 0 };

/// Emits a span, a log record in that span, and a counter. Returns the trace ID.
pub fn emit() -> Result<String, String> {
    let scope =
        InstrumentationScope { name: "probe".to_owned(), version: None, schema_url: None, attributes: Vec::new() };
    let outer = tracing::outer_span_context();
    let context = SpanContext { span_id: "0102030405060708".to_owned(), ..outer.clone() };

    tracing::on_start(&context);
    tracing::on_end(&SpanData {
        span_context: context.clone(),
        parent_span_id: outer.span_id,
        span_kind: SpanKind::Internal,
        name: "checkout".to_owned(),
        start_time: TIME,
        end_time: TIME,
        attributes: vec![KeyValue { key: "items".to_owned(), value: "3".to_owned() }],
        events: Vec::new(),
        links: Vec::new(),
        status: Status::Ok,
        instrumentation_scope: scope.clone(),
        dropped_attributes: 0,
        dropped_events: 0,
        dropped_links: 0,
    });

    logs::on_emit(&LogRecord {
        timestamp: Some(TIME),
        observed_timestamp: None,
        severity_text: None,
        severity_number: None,
        body: Some(r#""paid""#.to_owned()),
        attributes: None,
        event_name: None,
        resource: None,
        instrumentation_scope: None,
        trace_id: Some(context.trace_id),
        span_id: Some(context.span_id),
        trace_flags: None,
    });

    let point = NumberDataPoint { attributes: Vec::new(), value: MetricNumber::U64(7), exemplars: Vec::new() };
    let sum = Sum {
        data_points: vec![point],
        start_time: TIME,
        time: TIME,
        temporality: Temporality::Delta,
        is_monotonic: true,
    };
    let metric = Metric {
        name: "orders".to_owned(),
        description: String::new(),
        unit: String::new(),
        data: MetricData::U64Sum(sum),
    };
    metrics::export(&ResourceMetrics {
        resource: Resource { attributes: Vec::new(), schema_url: None },
        scope_metrics: vec![ScopeMetrics { scope, metrics: vec![metric] }],
    })?;
    Ok(outer.trace_id)
}
