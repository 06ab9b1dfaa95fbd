//! Tracing of a container, as its `OTEL_*` variables configure it. Telemetry leaves through the Pod's network.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use cri::log::CriLog;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use telemetry::{Config, ConfigError, Scope, Span, SpanContext, SpanKind, Transport};

use super::{
    environment::{ContainerResources, report_to},
    spec::ContainerSpec,
};
use crate::network::PodNetwork;

const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// How long an unreachable collector can delay a container's exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct PodTransport {
    pub network: Arc<PodNetwork>,
    pub log: Arc<CriLog>,
}

pub(crate) fn config(spec: &ContainerSpec) -> Result<Option<Config>, ConfigError> {
    let resource = [
        ("service.name", spec.pod.workload.as_str()),
        ("k8s.namespace.name", &spec.pod.namespace),
        ("k8s.pod.name", &spec.pod.name),
        ("k8s.container.name", &spec.name),
    ];
    Config::from_env(&spec.env, &resource)
}

impl Transport for PodTransport {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        self.network.fetch(request, RESPONSE_BYTES_MAX, None).boxed()
    }

    fn report(&self, problem: &str) {
        report_to(&self.log, problem);
    }
}

impl ContainerResources {
    /// Starts the span of a call of the guest, and returns the scope to run it in.
    pub fn start_span(&self, parent: Option<SpanContext>, kind: SpanKind, name: &str) -> Option<(Span, Arc<Scope>)> {
        let tracer = self.tracer.as_ref()?;
        let span = Span::start(tracer, parent, kind, name);
        let scope = Scope::new(tracer.clone(), span.context());
        Some((span, scope))
    }

    /// Exports what is queued, before the Pod loses its network.
    pub async fn flush_telemetry(&self) {
        if let Some(tracer) = &self.tracer {
            // Boxed, because this future is a part of every idle container's task.
            let _ = Box::pin(tokio::time::timeout(FLUSH_TIMEOUT, tracer.flush())).await;
        }
    }
}
