//! The handler that a trigger calls.

use std::sync::Arc;

use spin_app::EventSource;
use telemetry::{Scope, SpanKind};
use wasm_capabilities::handlers::{Event, Handler, HandlerError};

use super::Declared;
use crate::{
    container::guest::Guest,
    loader::HandlerCode,
    trigger::invocation::{Callee, FailureReason, Invoker},
};

/// Tells a handler with several schedules which one a tick belongs to.
const CRON_VARIABLE: &str = "CORACLE_CRON_EXPRESSION";

pub(super) struct Target {
    pub callee: Callee,
    code: Arc<HandlerCode>,
    handler: Handler,
    trigger_type: &'static str,
    span_name: String,
}

/// A failed call, which has been counted and logged.
pub(super) struct Failure {
    pub reason: FailureReason,
    /// The handler's own error, unless it trapped or did not run.
    pub returned: Option<HandlerError>,
}

#[derive(Debug, thiserror::Error)]
#[error("the component does not export {}", .0.iter().map(|handler| handler.export()).collect::<Vec<_>>().join(" or "))]
pub(super) struct NoHandler(&'static [Handler]);

pub(super) fn select_handler(guest: &Guest, source: &EventSource) -> Result<(Arc<HandlerCode>, Handler), NoHandler> {
    let candidates = Handler::for_source(source);
    let code = guest.program.handler().ok_or(NoHandler(candidates))?;
    let handler = candidates.iter().find(|handler| code.exports(handler.export())).ok_or(NoHandler(candidates))?;
    Ok((code.clone(), *handler))
}

impl Target {
    pub fn new(invoker: Arc<Invoker>, Declared { source, guest, component }: &Declared<'_>) -> Result<Self, NoHandler> {
        let (code, handler) = select_handler(guest, source)?;
        let trigger_type = source.type_name();
        let span_name = format!("{trigger_type} process {component}").trim_end().to_owned();

        let mut callee = Callee::new(invoker, guest);
        if let EventSource::Cron { cron_expression } = source {
            callee.set_variable(CRON_VARIABLE, cron_expression.clone());
        }
        Ok(Self { callee, code, handler, trigger_type, span_name })
    }

    pub async fn call(&self, event: Event<'_>) -> Result<(), Failure> {
        let message = if let Event::Message(message) = event { Some(message) } else { None };
        let parent = message.and_then(|message| message.parent);
        let (mut span, scope) =
            self.callee.invoker.container.start_span(parent, SpanKind::Consumer, &self.span_name).unzip();
        if let Some((span, message)) = span.as_mut().zip(message) {
            span.set("messaging.system", self.trigger_type);
            span.set("messaging.destination.name", &message.topic);
        }

        let mut returned = None;
        let verdict = &mut returned;
        let invocation = self.callee.invoke(&self.code, async move |store, instance| {
            let result = self.handler.call(store, instance, event).await?;
            *verdict = result.as_ref().err().cloned();
            Ok(result)
        });

        // Boxed, because messages that wait for their turn hold this future.
        let result = Scope::run(scope, Box::pin(invocation)).await;
        if let (Some(mut span), Err(reason)) = (span, result) {
            span.fail(&reason.label());
        }
        result.map_err(|reason| Failure { reason, returned })
    }
}
