//! The attach/detach controller. Keeps a VolumeAttachment for each CSI volume and each node whose Pods need it.
//!
//! ```text
//!   Pod scheduled ─► VolumeAttachment ─ external-attacher ─► attached ─► Node: volumesAttached ─► kubelet mounts
//!   Pod deleted ─ kubelet unmounts ─► Node: not in volumesInUse ─► not in volumesAttached ─► VolumeAttachment deleted
//! ```
//!
//! A kubelet mounts a volume only if its Node lists it as both attached and in use. The controller removes it from
//! `volumesAttached` with the resource version at which it was unused, so a mount never races with a detach.

mod plan;
#[cfg(test)]
mod plan_test;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use component_helpers::attachments::unique_volume_name;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::{CSIDriver, VolumeAttachment},
};
use kube::ResourceExt;
use serde_json::json;
use tokio::{sync::Mutex, time::Instant};

use self::plan::{Action, ClusterView, NodeView, Planner, Volume};
use crate::{
    framework::{CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, spawn_workers},
    nodelifecycle::{BY_NODE, index_by_node},
    pods,
    pvcprotection::{
        BY_CLAIM, index_by_claim,
        plan::{claim_names, is_shut_down, uses},
    },
};

const NAME: &str = "attachdetach-controller";

struct Controller {
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    drivers: Informer<CSIDriver>,
    nodes: CachedApi<Node>,
    attachments: CachedApi<VolumeAttachment>,
    recorder: Recorder,
    planner: Planner,
    /// The Pod UID and message of the current warnings, each of which is recorded once.
    warnings: BTreeSet<(Option<String>, String)>,
}

/// Starts the attach/detach controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let controller = Controller {
        pods: context.informers.of(),
        claims: context.informers.of(),
        volumes: context.informers.of(),
        drivers: context.informers.of(),
        nodes: CachedApi::new(client.clone(), context.informers.of(), context.clock.clone()),
        attachments: CachedApi::new(client, context.informers.of(), context.clock.clone()),
        recorder,
        planner: Planner::default(),
        warnings: BTreeSet::new(),
    };
    index_by_claim(&controller.pods);

    // There is one key, because several PVs can name the same volume and several volumes share a Node's status.
    let queue = Queue::new(context.clock.clone());
    enqueue_on(&controller.pods, &queue, |pod| {
        claim_names(pod).next().filter(|_| needs_volumes(pod)).and_then(|_| pod.uid())
    });
    enqueue_on(&controller.claims, &queue, |claim| claim.spec.as_ref()?.volume_name.clone());
    enqueue_on(&controller.volumes, &queue, |volume| volume.spec.clone().filter(|spec| spec.csi.is_some()));
    enqueue_on(&controller.drivers, &queue, |driver| driver.spec.attach_required);
    enqueue_on_node_change(controller.nodes.cache(), &controller.pods, &queue);
    enqueue_on(controller.attachments.cache(), &queue, ResourceExt::resource_version);

    let controller = Arc::new(Mutex::new(controller));
    spawn_workers(context, NAME, 1, &queue, move |()| {
        let controller = controller.clone();
        async move { controller.lock().await.reconcile().await }
    });
}

/// Triggers a reconcile whenever the `relevant` part of an object changes.
fn enqueue_on<K: api_client::Object<DynamicType = ()>, T: PartialEq + 'static>(
    informer: &Informer<K>,
    queue: &Queue<()>,
    relevant: fn(&K) -> Option<T>,
) {
    let queue = queue.clone();
    informer.on_change(move |change| {
        if change.old.as_deref().and_then(relevant) != change.new.as_deref().and_then(relevant) {
            queue.add(());
        }
    });
}

/// Ignores nodes that neither have nor need a volume, because a reconcile reads every Pod that has one.
fn enqueue_on_node_change(nodes: &Informer<Node>, pods: &Informer<Pod>, queue: &Queue<()>) {
    index_by_node(pods);
    let pods = pods.clone();
    let queue = queue.clone();
    nodes.on_change(move |change| {
        let old = change.old.as_deref().map(NodeView::of);
        let new = change.new.as_deref().map(NodeView::of);
        if old == new {
            return;
        }

        let own_pods = pods.by_index(BY_NODE, &change.object().name_any());
        let has_claims = own_pods.iter().any(|pod| claim_names(pod).next().is_some());
        if has_claims || old.iter().chain(&new).any(NodeView::has_volumes) {
            queue.add(());
        }
    });
}

fn needs_volumes(pod: &Pod) -> bool {
    !pods::node_name(pod).is_empty() && !pods::is_finished(pod) && !is_shut_down(pod)
}

impl Controller {
    async fn reconcile(&mut self) -> Result<Outcome, SyncError> {
        let view = ClusterView {
            volumes: self.csi_volumes(),
            nodes: self.nodes.cache().list().into_iter().map(|node| (node.name_any(), node)).collect(),
            attachments: self.attachments.cache().list(),
        };
        let plan = self.planner.plan(&view, Instant::now());

        let recorded = std::mem::take(&mut self.warnings);
        for (pod, message) in plan.warnings {
            let key = (pod.uid(), message.clone());
            if !recorded.contains(&key) {
                self.recorder.warning(&*pod, "FailedAttachVolume", message);
            }
            self.warnings.insert(key);
        }

        // One volume's failure must not block the others.
        let mut result = Ok(());
        for action in plan.actions {
            result = result.and(self.apply(action).await);
        }
        result?;
        Ok(plan.requeue_after.into())
    }

    fn csi_volumes(&self) -> BTreeMap<String, Volume> {
        let mut volumes = BTreeMap::new();
        for pv in self.volumes.list() {
            let Some((spec, csi)) = pv.spec.as_ref().and_then(|spec| Some((spec, spec.csi.as_ref()?))) else {
                continue;
            };
            let volume = volumes.entry(unique_volume_name(&csi.driver, &csi.volume_handle)).or_insert_with(|| Volume {
                driver: csi.driver.clone(),
                handle: csi.volume_handle.clone(),
                ..Volume::default()
            });
            volume.pv_names.push(pv.name_any());

            let driver = self.drivers.get(&Key::new("", csi.driver.as_str()));
            if driver.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
                continue;
            }

            let is_shared =
                spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
            for pod in self.pods_using(&pv).unwrap_or_default() {
                volume.is_exclusive |= !is_shared;
                volume.users.push((pod, pv.name_any()));
            }
        }
        volumes
    }

    fn pods_using(&self, pv: &PersistentVolume) -> Option<Vec<Arc<Pod>>> {
        let reference = pv.spec.as_ref()?.claim_ref.as_ref()?;
        let key = Key::new(reference.namespace.as_deref()?, reference.name.as_deref()?);
        let claim = self.claims.get(&key)?;
        if claim.metadata.uid != reference.uid || claim.spec.as_ref()?.volume_name != pv.metadata.name {
            return None;
        }

        let mut pods = self.pods.by_index(BY_CLAIM, &key.to_string());
        pods.retain(|pod| needs_volumes(pod) && uses(pod, &claim));
        Some(pods)
    }

    async fn apply(&self, action: Action) -> kube::Result<()> {
        match action {
            Action::Attach(attachment) => self.attachments.create("", &attachment).await.map(drop),
            Action::Detach(attachment) => self.attachments.delete(&attachment).await,
            Action::UpdateNode { node, attached, unblocked } => {
                let attached: Vec<_> = attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
                let patch = json!({
                    "metadata": {"resourceVersion": node.metadata.resource_version},
                    "status": {"volumesAttached": Some(attached).filter(|attached| !attached.is_empty())},
                });
                self.nodes.patch_status(&Key::of(&*node), &patch).await?;

                for (pod, pv) in unblocked {
                    let message = format!("AttachVolume.Attach succeeded for volume {pv:?} ");
                    self.recorder.normal(&*pod, "SuccessfulAttachVolume", message);
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use component_base::SystemClock;
    use serde_json::from_value;

    use super::*;

    #[test]
    fn join_triggers_a_reconcile_only_if_the_node_has_or_needs_a_volume() {
        for (pod_node, in_use, is_triggered) in [("old", None, false), ("new", None, true), ("old", Some(["v"]), true)]
        {
            let nodes = Informer::new();
            let pods = Informer::new();
            let queue = Queue::new(Arc::new(SystemClock));
            enqueue_on_node_change(&nodes, &pods, &queue);

            let metadata = json!({"name": "new", "resourceVersion": "1"});
            let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
            let spec = json!({"nodeName": pod_node, "containers": [], "volumes": [volume]});
            let status = json!({"volumesInUse": in_use});
            pods.observe_write(from_value::<Pod>(json!({"metadata": metadata, "spec": spec})).unwrap());
            nodes.observe_write(from_value::<Node>(json!({"metadata": metadata, "status": status})).unwrap());

            assert_eq!(!queue.is_empty(), is_triggered, "{pod_node} {in_use:?}");
        }
    }
}
