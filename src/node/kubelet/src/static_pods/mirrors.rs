//! Mirror Pods, which represent static Pods in the API server.
//!
//! A mirror Pod has its static Pod's name and spec, and the static Pod's UID in an annotation. It is re-created if it
//! is deleted, and deleted if its static Pod no longer exists. Failures here never stop a static Pod from running.

use std::{collections::HashMap, sync::Arc, time::Duration};

use k8s_openapi::{
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::{
    Api, Client,
    api::{DeleteParams, PostParams, Preconditions},
};
use kubelet_base::{pod::PodExt, retry::API_BACKOFF};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::Context;

/// The annotation that holds the UID of a mirror Pod's static Pod.
pub const CONFIG_MIRROR: &str = "kubernetes.io/config.mirror";

/// Reconciles the mirror Pods of this node's static Pods.
#[derive(Default)]
pub struct Mirrors {
    state: Mutex<State>,
    changed: Notify,
}

/// Pods by namespace and name.
type PodsByName = HashMap<(String, String), Arc<Pod>>;

#[derive(Default)]
struct State {
    desired: PodsByName,
    observed: PodsByName,
    /// Reconciliation waits until both the manifests and the mirror Pods have been listed.
    are_files_read: bool,
    is_api_listed: bool,
}

#[derive(Debug, PartialEq)]
enum Action {
    Create(Arc<Pod>),
    Delete(Arc<Pod>),
}

/// Returns the UID of the static Pod if `pod` is a mirror Pod.
pub fn mirrored_uid(pod: &Pod) -> Option<&str> {
    pod.metadata.annotations.as_ref()?.get(CONFIG_MIRROR).map(String::as_str)
}

fn key(pod: &Pod) -> (String, String) {
    (pod.namespace().to_owned(), pod.name().to_owned())
}

impl State {
    /// Returns the API calls that make the mirror Pods match the static Pods.
    fn plan(&self) -> Vec<Action> {
        if !self.are_files_read || !self.is_api_listed {
            return Vec::new();
        }
        let is_mirror_of = |mirror: &Pod, pod: &Pod| mirrored_uid(mirror) == Some(pod.uid()) && !mirror.is_deleted();
        let stale = self
            .observed
            .iter()
            .filter(|(key, mirror)| self.desired.get(*key).is_none_or(|pod| !is_mirror_of(mirror, pod)));
        let missing = self.desired.iter().filter(|(key, _)| !self.observed.contains_key(*key));
        let delete = stale.map(|(_, mirror)| Action::Delete(mirror.clone()));
        delete.chain(missing.map(|(_, pod)| Action::Create(pod.clone()))).collect()
    }
}

impl Mirrors {
    /// Adds or updates static Pods. Others keep their mirror Pods until [`Self::forget`] is called.
    pub fn add_desired(&self, pods: &[Arc<Pod>]) {
        let mut state = self.state.lock();
        state.are_files_read = true;
        state.desired.extend(pods.iter().map(|pod| (key(pod), pod.clone())));
        self.changed.notify_one();
    }

    /// Drops a static Pod that has been fully cleaned up.
    pub fn forget(&self, uid: &str) {
        self.state.lock().desired.retain(|_, pod| pod.uid() != uid);
        self.changed.notify_one();
    }

    /// Replaces the observed mirror Pods with a full list.
    pub fn replace_observed(&self, mirrors: impl Iterator<Item = Arc<Pod>>) {
        let mut state = self.state.lock();
        state.observed = mirrors.map(|mirror| (key(&mirror), mirror)).collect();
        state.is_api_listed = true;
        self.changed.notify_one();
    }

    /// Records a mirror Pod from a watch event.
    pub fn observe(&self, mirror: Arc<Pod>) {
        self.state.lock().observed.insert(key(&mirror), mirror);
        self.changed.notify_one();
    }

    /// Records a mirror Pod from an API response, unless the watch has delivered a newer version.
    pub fn update_from_response(&self, mirror: Arc<Pod>) {
        let version = |pod: &Pod| pod.metadata.resource_version.as_deref().and_then(|text| text.parse::<u64>().ok());
        let mut state = self.state.lock();
        if let Some(observed) = state.observed.get_mut(&key(&mirror))
            && observed.uid() == mirror.uid()
            && version(observed) < version(&mirror)
        {
            *observed = mirror;
        }
    }

    /// Records the deletion of a mirror Pod.
    pub fn remove_observed(&self, mirror: &Pod) {
        let mut state = self.state.lock();
        if state.observed.get(&key(mirror)).is_some_and(|observed| observed.uid() == mirror.uid()) {
            state.observed.remove(&key(mirror));
        }
        self.changed.notify_one();
    }

    /// Returns the live mirror Pod of a static Pod, if it exists.
    pub fn of(&self, pod: &Pod) -> Option<Arc<Pod>> {
        let state = self.state.lock();
        state
            .observed
            .get(&key(pod))
            .filter(|mirror| mirrored_uid(mirror) == Some(pod.uid()) && !mirror.is_deleted())
            .cloned()
    }

    /// Reconciles mirror Pods until the task is cancelled.
    pub async fn reconcile(context: Arc<Context>) {
        let mirrors = &context.mirrors;
        let client = &context.config.client;
        let mut backoff = API_BACKOFF;
        loop {
            let actions = mirrors.state.lock().plan();
            let mut delay = None;
            for action in actions {
                let (pod, result) = match &action {
                    // Let the watch record the new Pod, so that a quick deletion is seen in order.
                    Action::Create(pod) => (pod, create(client, &context, pod).await),
                    Action::Delete(mirror) => {
                        (mirror, delete(client, mirror).await.map(|()| mirrors.remove_observed(mirror)))
                    }
                };
                if let Err(error) = result {
                    tracing::warn!(%error, pod = pod.display(), "failed to reconcile mirror pod");
                    delay = Some(backoff.next_delay());
                }
            }

            match delay {
                Some(delay) => tokio::time::sleep(delay.max(Duration::from_millis(100))).await,
                None => {
                    backoff.reset();
                    mirrors.changed.notified().await;
                }
            }
        }
    }
}

async fn create(client: &Client, context: &Context, pod: &Pod) -> Result<(), kube::Error> {
    let mut annotations = pod.metadata.annotations.clone().unwrap_or_default();
    annotations.insert(CONFIG_MIRROR.to_owned(), pod.uid().to_owned());

    let node = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: context.config.node_name.clone(),
        uid: context.allocations.node_uid(),
        controller: Some(true),
        ..OwnerReference::default()
    };

    let mirror = Pod {
        metadata: ObjectMeta {
            name: pod.metadata.name.clone(),
            namespace: pod.metadata.namespace.clone(),
            labels: pod.metadata.labels.clone(),
            annotations: Some(annotations),
            owner_references: Some(vec![node]),
            ..ObjectMeta::default()
        },
        spec: pod.spec.clone(),
        status: None,
    };

    let api: Api<Pod> = Api::namespaced(client.clone(), pod.namespace());
    match api.create(&PostParams::default(), &mirror).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {
            tracing::info!(pod = pod.display(), "a pod with the static pod's name already exists");
            Ok(())
        }
        result => result.map(drop),
    }
}

async fn delete(client: &Client, mirror: &Pod) -> Result<(), kube::Error> {
    let api: Api<Pod> = Api::namespaced(client.clone(), mirror.namespace());
    let preconditions = Preconditions { uid: mirror.metadata.uid.clone(), ..Preconditions::default() };
    match api.delete(mirror.name(), &DeleteParams::default().grace_period(0).preconditions(preconditions)).await {
        // The Pod is already deleted, or another Pod has its name and the watch will report it.
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, mirrors: Option<&str>) -> Arc<Pod> {
        let annotations = mirrors.map(|uid| json!({CONFIG_MIRROR: uid}));
        let metadata = json!({"name": "web-n", "namespace": "default", "uid": uid, "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).expect("a pod"))
    }

    #[test]
    fn mirror_pod_exists_as_long_as_static_pod() {
        let mirrors = Mirrors::default();
        let plan = || mirrors.state.lock().plan();
        let web = pod("web", None);
        let old = pod("m1", Some("before"));
        mirrors.replace_observed([old.clone()].into_iter());
        assert_eq!(plan(), [], "the manifests have not been read yet");

        mirrors.add_desired(std::slice::from_ref(&web));
        assert_eq!(plan(), [Action::Delete(old.clone())], "it mirrors a different static Pod");
        mirrors.remove_observed(&old);
        assert_eq!(plan(), [Action::Create(web.clone())]);

        let mirror = pod("m2", Some("web"));
        mirrors.observe(mirror.clone());
        assert_eq!((plan(), mirrors.of(&web)), (Vec::new(), Some(mirror.clone())));
        mirrors.forget("web");
        assert_eq!(plan(), [Action::Delete(mirror)]);
    }
}
