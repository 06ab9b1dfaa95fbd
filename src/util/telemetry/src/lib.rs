//! Distributed tracing: W3C Trace Context, spans, and their export over OTLP.
//!
//! OpenTelemetry's SDK reads its settings from the process and runs a thread per exporter. One runtime process has a [`Tracer`] for
//! each traced container, with that container's variables and network, and an idle one has no task or timer.
//!
//! A request's handler starts a [`Span`] and runs the work in its [`Scope`]. Code below it calls [`in_span`], which only reads a
//! task-local variable while tracing is off.

#![forbid(unsafe_code)]

mod config;
mod context;
mod exporter;
mod scope;
mod span;
#[cfg(test)]
mod tests;

pub use opentelemetry_proto::tonic::{self as otlp, trace::v1::span::SpanKind};

pub use self::{
    config::{Config, ConfigError, Protocol},
    context::{SpanContext, TRACEPARENT},
    exporter::{Tracer, Transport},
    scope::{Scope, in_span},
    span::{Span, attribute},
};
