//! `wasi:otel/logs`.

use telemetry::{
    Scope,
    otlp::logs::v1::{LogRecord, ResourceLogs, ScopeLogs},
};

use super::{attributes, bindings::wasi::otel::logs as wit, id, instrumentation_scope, nanoseconds, resource, value};
use crate::CapabilitiesCtxView;

impl wit::Host for CapabilitiesCtxView<'_> {
    fn on_emit(&mut self, data: wit::LogRecord) {
        let Some(current) = Scope::current() else { return };
        let record = LogRecord {
            time_unix_nano: data.timestamp.map_or(0, nanoseconds),
            observed_time_unix_nano: data.observed_timestamp.map_or(0, nanoseconds),
            severity_number: data.severity_number.map_or(0, i32::from),
            severity_text: data.severity_text.unwrap_or_default(),
            body: data.body.map(value),
            attributes: attributes(data.attributes.unwrap_or_default()),
            dropped_attributes_count: 0,
            flags: (data.trace_flags == Some(wit::TraceFlags::SAMPLED)).into(),
            trace_id: id(&data.trace_id.unwrap_or_default()),
            span_id: id(&data.span_id.unwrap_or_default()),
            event_name: data.event_name.unwrap_or_default(),
        };

        let (scope, schema_url) = data.instrumentation_scope.map(instrumentation_scope).unwrap_or_default();
        let scope_logs = vec![ScopeLogs { scope, log_records: vec![record], schema_url }];
        let (resource, schema_url) = resource(&current.tracer, data.resource);
        current.tracer.export_logs(ResourceLogs { resource, scope_logs, schema_url });
    }
}
