//! The server span of a request to a component. It ends with the head of the response.

use std::{collections::HashMap, sync::Arc};

use telemetry::{Scope, Span, SpanContext};
use wasmtime::component::{TaskGroupHook, TaskGroupId};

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

/// Attributes the host calls of an instance that serves several requests at once. Each request is a task group of wasmtime, which
/// gets the scope that is current at its start.
#[derive(Default)]
pub(super) struct ScopeSwitcher(HashMap<TaskGroupId, Option<Arc<Scope>>>);

impl TaskGroupHook for ScopeSwitcher {
    fn handle_start(&mut self, id: TaskGroupId) -> wasmtime::Result<()> {
        self.0.insert(id, Scope::current());
        Ok(())
    }

    fn handle_enter(&mut self, id: TaskGroupId) -> wasmtime::Result<()> {
        Scope::switch_to(self.0.get(&id).cloned().flatten());
        Ok(())
    }

    fn handle_exit(&mut self, _: TaskGroupId) -> wasmtime::Result<()> {
        Ok(())
    }

    fn handle_finish(&mut self, id: TaskGroupId) -> wasmtime::Result<()> {
        self.0.remove(&id);
        Ok(())
    }
}
