//! Stops the Pods of a host that may no longer run as its Node.

use std::path::Path;

use cri::v1;
use futures::future::join_all;
use kubelet_base::rpc::rpc_error;

use crate::pod::operations::ignore_not_found;

/// Another host already runs the same Pods, so their own grace periods do not apply.
const GRACE_SECONDS: i64 = 2;

/// Stops every container and sandbox of the runtime at `cri_socket`, if it is running. Volumes are kept. The kubelet
/// must have stopped, or it would restart them.
pub async fn stop_all_pods(cri_socket: &Path) {
    if !cri::client::is_listening(cri_socket).await {
        return;
    }
    if let Err(status) = stop_all(&cri::client::connect(cri_socket)).await {
        tracing::error!(error = rpc_error(&status), "failed to stop the node's Pods");
    }
}

async fn stop_all(cri: &cri::Clients) -> Result<(), tonic::Status> {
    let containers = cri.runtime.clone().list_containers(v1::ListContainersRequest::default()).await?;
    let stops = containers.into_inner().containers.into_iter().map(|container| async move {
        let request = v1::StopContainerRequest { container_id: container.id, timeout: GRACE_SECONDS };
        cri.runtime.clone().stop_container(request).await
    });
    // Stopping a sandbox kills the containers that have failed to stop.
    join_all(stops).await;

    let sandboxes = cri.runtime.clone().list_pod_sandbox(v1::ListPodSandboxRequest::default()).await?;
    let stops = sandboxes.into_inner().items.into_iter().map(|sandbox| async move {
        let request = v1::StopPodSandboxRequest { pod_sandbox_id: sandbox.id };
        ignore_not_found(cri.runtime.clone().stop_pod_sandbox(request).await)
    });
    join_all(stops).await.into_iter().collect()
}
