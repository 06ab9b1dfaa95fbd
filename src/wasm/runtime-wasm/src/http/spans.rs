//! The server span of a request to a component. It ends with the head of the response.

use std::sync::Arc;

use telemetry::{Scope, Span, SpanContext};

use super::{Request, Response, probe::is_probe};
use crate::container::environment::ContainerResources;

/// Returns `None` for a probe, and if tracing is off.
pub(super) fn start(container: &ContainerResources, request: &mut Request) -> Option<Span> {
    Some(Span::http_server(container.tracer.as_ref().filter(|_| !is_probe(request))?, request))
}

pub(super) fn end(span: Option<Span>, response: Response) -> Response {
    if let Some(mut span) = span {
        span.set_status(response.status());
    }
    response
}

/// Returns the scope of the span that [`start`] has put in the request's headers.
pub(super) fn scope(container: &ContainerResources, request: &Request) -> Option<Arc<Scope>> {
    Some(Scope::new(container.tracer.clone()?, SpanContext::extract(request.headers())?))
}
