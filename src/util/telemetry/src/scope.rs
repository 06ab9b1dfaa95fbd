//! The current span of a task.

use std::{cell::RefCell, fmt::Display, sync::Arc};

use futures::FutureExt;
use http::Request;
use parking_lot::Mutex;

use crate::{Span, SpanContext, SpanKind, Tracer};

/// A guest's spans beyond this many do not become parents of the host's.
const OPEN_SPANS_MAX: usize = 256;

tokio::task_local! {
    static CURRENT: RefCell<Option<Arc<Scope>>>;
}

/// The tracing state of one request or message.
pub struct Scope {
    /// The service's tracer.
    pub tracer: Arc<Tracer>,
    /// The span of the request.
    pub root: SpanContext,
    /// The spans that the guest has started and not ended, innermost last.
    open: Mutex<Vec<SpanContext>>,
}

impl Scope {
    /// Creates the scope of the span `root`.
    pub fn new(tracer: Arc<Tracer>, root: SpanContext) -> Arc<Self> {
        Arc::new(Self { tracer, root, open: Mutex::default() })
    }

    /// Makes `scope` current while `work` is polled.
    pub fn run<F: Future>(scope: Option<Arc<Self>>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(RefCell::new(scope), work)
    }

    /// Replaces the scope of the enclosing [`Self::run`], whose work switches between requests.
    pub fn switch_to(scope: Option<Arc<Self>>) {
        let _ = CURRENT.try_with(|current| current.replace(scope));
    }

    /// Returns `None` if the task is not traced.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
    }

    /// Makes a guest's span the parent of new ones.
    pub fn enter(&self, span: SpanContext) {
        let mut open = self.open.lock();
        if open.len() < OPEN_SPANS_MAX {
            open.push(span);
        }
    }

    /// Reverts [`Self::enter`]. Spans can end in any order.
    pub fn exit(&self, span: SpanContext) {
        self.open.lock().retain(|open| open.span_id != span.span_id);
    }

    /// Starts a child of the innermost span.
    pub fn child(&self, kind: SpanKind, name: &str) -> Span {
        let parent = self.open.lock().last().copied().unwrap_or(self.root);
        Span::start(&self.tracer, Some(parent), kind, name)
    }

    /// Starts the span of an outgoing request, and makes it the request's `traceparent`.
    pub fn http_client<B>(&self, request: &mut Request<B>) -> Span {
        self.child(SpanKind::Client, request.method().as_str()).with_request(request)
    }
}

/// Runs a call to another system in a client span, if the task is traced.
pub fn in_span<T, E: Display, F: Future<Output = Result<T, E>>>(
    name: &str,
    attributes: &[(&str, &str)],
    call: F,
) -> impl Future<Output = Result<T, E>> + use<T, E, F> {
    let span = Scope::current().map(|scope| {
        let mut span = scope.child(SpanKind::Client, name);
        attributes.iter().for_each(|(key, value)| span.set(key, value));
        span
    });
    call.map(move |result| {
        if let (Some(mut span), Err(error)) = (span, &result) {
            span.fail(error);
        }
        result
    })
}
