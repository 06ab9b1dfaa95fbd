//! Runs the probes that the kubelet sends over `runtime_ipc::probe`.

use std::{io, sync::Arc};

use runtime_ipc::protocol::{Probe, ProbeOutcome, ProbeResponse};

use super::{Pods, containers::running};
use crate::workload::Workload;

impl Pods {
    /// Probes the port of an HTTP component. Any other port is [`ProbeOutcome::Unsupported`].
    pub(crate) async fn probe(self: Arc<Self>, request: Probe) -> ProbeResponse {
        let container = self.table.lock().containers.get(request.container_id.as_str()).cloned();
        let workload = container.and_then(|container| running(&container).ok());
        let Some(Workload::Wasm(container)) = workload.as_deref() else { return ProbeOutcome::Unsupported.into() };
        if container.http_address().is_none_or(|address| u32::from(address.port()) != request.port) {
            return ProbeOutcome::Unsupported.into();
        }

        let Some(path) = request.path else {
            return if container.is_serving() { ProbeOutcome::Completed } else { ProbeOutcome::Refused }.into();
        };
        let headers = request.headers.into_iter();
        let get = headers.fold(http::Request::get(path), |get, header| get.header(header.name, header.value));
        // The kubelet's own HTTP client reports an invalid path or header.
        let Ok(get) = get.body(()) else { return ProbeOutcome::Unsupported.into() };

        match container.probe_http(get).await {
            Ok(response) => {
                let location = response.headers().get(http::header::LOCATION).and_then(|value| value.to_str().ok());
                let status = response.status().as_u16().into();
                let location = location.map(str::to_owned);
                let body = if response.status().is_redirection() { response.into_body() } else { Vec::new() };
                ProbeResponse { status, location, body, ..ProbeOutcome::Completed.into() }
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => ProbeOutcome::Refused.into(),
            Err(_) => ProbeOutcome::Aborted.into(),
        }
    }
}
