//! Runs the probes that the kubelet sends over `runtime_ipc::probe`.

use std::sync::Arc;

use runtime_ipc::protocol::{Probe, ProbeOutcome, ProbeResponse};

use super::{Pods, containers::running};

impl Pods {
    /// Probes the port of an HTTP component. Any other port is [`ProbeOutcome::Unsupported`].
    pub(crate) async fn probe(self: Arc<Self>, request: Probe) -> ProbeResponse {
        let container = self.table.lock().containers.get(request.container_id.as_str()).cloned();
        match container.and_then(|container| running(&container).ok()?.wasm().cloned()) {
            Some(wasm) => wasm.probe(request).await,
            None => ProbeOutcome::Unsupported.into(),
        }
    }
}
