//! The kubelet's side of the enforcer.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::channel::mpsc;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use tokio::{sync::oneshot, time::timeout};

use crate::{
    Config, Error,
    consistent_read::{ConsistentReader, PolicyVersions},
    enforcer::{Input, Waiter},
    pod::PodInfo,
    pod_index::Source,
    watch::Update,
};

/// How long a new Pod waits for a server before the cached policies are used.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new Pod waits for the watches before the failure is reported.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Reports the node's own Pods to the enforcer, and waits for their policies.
pub struct Handle {
    inputs: mpsc::UnboundedSender<Input>,
    reader: ConsistentReader,
    is_offline: Arc<dyn Fn() -> bool + Send + Sync>,
    sandboxes: AtomicU64,
}

impl Handle {
    pub(crate) fn new(config: &Config, inputs: mpsc::UnboundedSender<Input>) -> Self {
        let reader = ConsistentReader::new(config.client.clone());
        Self { inputs, reader, is_offline: config.is_offline.clone(), sandboxes: AtomicU64::default() }
    }

    /// Records the labels of a local Pod and the IPs of its sandbox. They take precedence over any Pod status in the API.
    pub fn update_pod(&self, pod: &Pod, ips: &[IpAddr]) {
        let sequence = self.sandboxes.fetch_add(1, Ordering::Relaxed);
        self.set_pod(pod, Some(PodInfo::from_sandbox(pod, ips, sequence)));
    }

    /// Undoes [`Self::update_pod`].
    pub fn remove_pod(&self, pod: &Pod) {
        self.set_pod(pod, None);
    }

    fn set_pod(&self, pod: &Pod, info: Option<PodInfo>) {
        self.send(Input::Pods(Source::Kubelet, Update::Changed(pod.uid().unwrap_or_default(), info)));
    }

    /// Waits until the kernel applies the policies of `namespace`, as they are at the time of the call, to a new sandbox that
    /// [`Self::update_pod`] has recorded. If no server is reachable, the cached policies count. Connections of an earlier Pod with
    /// the same `ips` are deleted from conntrack if the new one is isolated.
    ///
    /// # Errors
    /// If the policies are not in force. The Pod must not start then.
    pub async fn wait_until_enforced(&self, namespace: String, ips: Vec<IpAddr>) -> Result<(), Error> {
        let read = self.read(&namespace).await?;

        let (reply, outcome) = oneshot::channel();
        self.send(Input::Wait(Waiter { namespace, ips, read, reply }));
        let outcome = timeout(SYNC_TIMEOUT, outcome).await.map_err(|_| Error::NotSynced)?;
        outcome.unwrap_or(Err(Error::Stopped))
    }

    async fn read(&self, namespace: &str) -> Result<Option<Arc<PolicyVersions>>, Error> {
        if (self.is_offline)() {
            return Ok(None);
        }

        let Ok(read) = timeout(READ_TIMEOUT, self.reader.read(namespace)).await else {
            tracing::warn!(namespace, "failed to reach a server; starting the Pod under the cached network policies");
            return Ok(None);
        };
        read.map(Some).map_err(|error| Error::Read(Arc::new(error)))
    }

    /// The enforcer stops only with the agent. A waiter notices that by its dropped reply channel.
    fn send(&self, input: Input) {
        let _ = self.inputs.unbounded_send(input);
    }
}
