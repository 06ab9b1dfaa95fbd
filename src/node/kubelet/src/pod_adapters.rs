//! Connects volumes and plugins, which know no Pod workers, to the Pod manager.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kubelet_plugins::ActivePods;
use kubelet_volumes::RequestError;
use runtime_ipc::deferred_files;

use crate::{context::Context, pods::Pods};

/// Serves the runtime's requests for deferred volumes, if the agent has a socket.
pub fn serve_deferred_volumes(context: &Arc<Context>, pods: &Pods) {
    let Some(socket) = &context.config.agent_socket else { return };
    let context = context.clone();
    let pods = pods.clone();
    deferred_files::serve(socket, move |uid| write_deferred_volumes(context.clone(), pods.clone(), uid));
}

async fn write_deferred_volumes(context: Arc<Context>, pods: Pods, uid: String) -> Result<(), RequestError> {
    let (pod, mailbox) = pods.by_uid(&uid).ok_or(RequestError::UnknownPod(uid))?;
    context.volumes.write_deferred(&pod).await?;
    // The worker now has to renew the tokens.
    mailbox.objects_changed();
    Ok(())
}

/// Makes the Pods with devices report their status after each change, until the task is cancelled.
pub async fn wake_on_device_change(context: Arc<Context>, pods: Pods) {
    let devices = &context.plugins.devices;
    let mut changes = devices.subscribe();
    while changes.changed().await.is_ok() {
        for (_, mailbox) in devices.pods().iter().filter_map(|uid| pods.by_uid(uid)) {
            mailbox.wake();
        }
    }
}

impl ActivePods for Pods {
    fn active(&self) -> Vec<Arc<Pod>> {
        self.all().into_iter().filter(|snapshot| !snapshot.is_terminal()).map(|snapshot| snapshot.pod).collect()
    }

    fn find_active(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let snapshot = self.find(namespace, name)?.borrow().clone();
        (!snapshot.is_terminal()).then_some(snapshot.pod)
    }
}
