//! Decides which volumes to attach and detach.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use component_helpers::{
    attachments::{UNIQUE_NAME_PREFIX, attachment_name},
    taints::OUT_OF_SERVICE,
};
use k8s_openapi::api::{
    core::v1::{Node, Pod},
    storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec},
};
use kube::{ResourceExt, api::ObjectMeta};
use tokio::time::Instant;

use crate::{
    nodelifecycle::plan::{is_autonomous, readiness},
    pods::node_name,
};

/// How long a node that is not ready may keep a volume that none of its Pods needs, as in Kubernetes.
pub const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);

/// A Pod, and the name of the PV through which it uses a volume.
pub type User = (Arc<Pod>, String);

/// A CSI volume.
#[derive(Debug, Default)]
pub struct Volume {
    pub driver: String,
    pub handle: String,
    pub pv_names: Vec<String>,
    /// Whether it may be attached to only one node at a time.
    pub is_exclusive: bool,
    /// The Pods that need it attached.
    pub users: Vec<User>,
}

/// The input of a plan.
pub struct ClusterView {
    /// Volumes by unique name.
    pub volumes: BTreeMap<String, Volume>,
    pub nodes: BTreeMap<String, Arc<Node>>,
    pub attachments: Vec<Arc<VolumeAttachment>>,
}

/// The fields of a Node that affect its attachments. The default stands for a deleted Node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    attached: BTreeSet<String>,
    in_use: Vec<String>,
    is_out_of_service: bool,
    /// Whether the node is presumed to run its Pods. An autonomous node does so even when it is unreachable.
    is_running: bool,
}

impl NodeView {
    pub fn of(node: &Node) -> Self {
        let attached = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        Self {
            attached: attached.map(|volume| volume.name.clone()).collect(),
            in_use: node.status.as_ref().and_then(|status| status.volumes_in_use.clone()).unwrap_or_default(),
            is_out_of_service: taints.any(|taint| taint.key == OUT_OF_SERVICE),
            is_running: readiness(node) == "True" || is_autonomous(node),
        }
    }

    pub fn has_volumes(&self) -> bool {
        !self.attached.is_empty() || !self.in_use.is_empty()
    }
}

/// One API write.
#[derive(Debug)]
pub enum Action {
    Attach(Box<VolumeAttachment>),
    Detach(Arc<VolumeAttachment>),
    /// Replaces `volumesAttached`, unless the Node has changed. `unblocked` has the users of the added volumes.
    UpdateNode {
        node: Arc<Node>,
        attached: BTreeSet<String>,
        unblocked: Vec<User>,
    },
}

/// The result of one pass. Its actions are independent of each other.
#[derive(Debug, Default)]
pub struct Plan {
    pub actions: Vec<Action>,
    /// The reasons why Pods are waiting.
    pub warnings: Vec<(Arc<Pod>, String)>,
    pub requeue_after: Option<Duration>,
}

/// Computes plans, and runs the timers of forced detaches. A new leader restarts them.
#[derive(Default)]
pub struct Planner {
    /// Deadlines by the name of the VolumeAttachment.
    force_at: HashMap<String, Instant>,
}

impl Planner {
    pub fn plan(&mut self, view: &ClusterView, now: Instant) -> Plan {
        let mut by_pv: HashMap<&String, Vec<&Arc<VolumeAttachment>>> = HashMap::new();
        for attachment in &view.attachments {
            if let Some(pv) = &attachment.spec.source.persistent_volume_name {
                by_pv.entry(pv).or_default().push(attachment);
            }
        }

        let mut plan = Plan::default();
        let mut mountable: HashMap<&str, BTreeSet<String>> = HashMap::new();
        let timers = std::mem::take(&mut self.force_at);
        for (name, volume) in &view.volumes {
            // VolumeAttachments with other names belong to other clients.
            let attachments = volume.pv_names.iter().filter_map(|pv| by_pv.get(pv)).flatten().copied();
            let attachments: Vec<_> =
                attachments.filter(|own| own.name_any() == volume.attachment_name(&own.spec.node_name)).collect();
            plan.attach(volume, &attachments, view);

            for attachment in attachments.into_iter().filter(|own| own.metadata.deletion_timestamp.is_none()) {
                let node_name = &attachment.spec.node_name;
                let node = view.nodes.get(node_name).map(|node| NodeView::of(node)).unwrap_or_default();
                let is_retained = if volume.users_on(node_name).next().is_some() {
                    true
                } else if !node.in_use.contains(name) || node.is_out_of_service {
                    false
                } else if node.is_running {
                    true
                } else {
                    // The node cannot confirm the unmount.
                    let deadline = timers.get(&attachment.name_any()).copied().unwrap_or(now + FORCE_DETACH_TIMEOUT);
                    self.force_at.insert(attachment.name_any(), deadline);
                    now < deadline
                };

                if is_retained && attachment.status.as_ref().is_some_and(|status| status.attached) {
                    mountable.entry(node_name).or_default().insert(name.clone());
                } else if !is_retained && !node.attached.contains(name) {
                    plan.actions.push(Action::Detach(attachment.clone()));
                }
            }
        }

        for (name, node) in &view.nodes {
            plan.update_node(node, mountable.remove(name.as_str()).unwrap_or_default(), view);
        }
        plan.requeue_after = self.force_at.values().filter(|deadline| **deadline > now).min().map(|next| *next - now);
        plan
    }
}

impl Plan {
    fn attach(&mut self, volume: &Volume, attachments: &[&Arc<VolumeAttachment>], view: &ClusterView) {
        // A VolumeAttachment counts until it is gone, because the attacher's finalizer keeps it during the detach.
        let mut holders: BTreeSet<&str> = attachments.iter().map(|own| own.spec.node_name.as_str()).collect();

        for (pod, pv) in volume.users.iter().filter(|(pod, _)| view.nodes.contains_key(node_name(pod))) {
            let node = node_name(pod);
            if holders.contains(node) {
                let attachment = attachments.iter().find(|own| own.spec.node_name == node);
                if let Some(error) =
                    attachment.and_then(|own| own.status.as_ref()?.attach_error.as_ref()?.message.as_ref())
                {
                    self.warnings
                        .push((pod.clone(), format!("AttachVolume.Attach failed for volume {pv:?} : {error}")));
                }
            } else if let Some(holder) = holders.first().filter(|_| volume.is_exclusive) {
                let cause = volume.conflict(pod, holder);
                self.warnings.push((pod.clone(), format!("Multi-Attach error for volume {pv:?} {cause}")));
            } else {
                holders.insert(node);
                self.actions.push(Action::Attach(Box::new(volume.attachment(pv, node))));
            }
        }
    }

    fn update_node(&mut self, node: &Arc<Node>, mut attached: BTreeSet<String>, view: &ClusterView) {
        let before = NodeView::of(node).attached;
        attached.extend(before.iter().filter(|name| !name.starts_with(UNIQUE_NAME_PREFIX)).cloned());
        if attached == before {
            return;
        }

        let name = node.name_any();
        let added = attached.difference(&before).filter_map(|name| view.volumes.get(name));
        let unblocked = added.flat_map(|volume| volume.users_on(&name)).cloned().collect();
        self.actions.push(Action::UpdateNode { node: node.clone(), attached, unblocked });
    }
}

impl Volume {
    fn users_on(&self, node: &str) -> impl Iterator<Item = &User> {
        self.users.iter().filter(move |(pod, _)| node_name(pod) == node)
    }

    fn attachment_name(&self, node: &str) -> String {
        attachment_name(&self.driver, &self.handle, node)
    }

    fn attachment(&self, pv: &str, node: &str) -> VolumeAttachment {
        VolumeAttachment {
            metadata: ObjectMeta { name: Some(self.attachment_name(node)), ..Default::default() },
            spec: VolumeAttachmentSpec {
                attacher: self.driver.clone(),
                node_name: node.to_owned(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(pv.to_owned()),
                    inline_volume_spec: None,
                },
            },
            status: None,
        }
    }

    /// Describes why the node `holder` blocks `pod`, without naming Pods of other namespaces.
    fn conflict(&self, pod: &Pod, holder: &str) -> String {
        let visible = self.users_on(holder).filter(|(other, _)| other.metadata.namespace == pod.metadata.namespace);
        let names: Vec<_> = visible.map(|(other, _)| other.name_any()).collect();
        if names.is_empty() {
            return "Volume is already exclusively attached to one node and can't be attached to another".to_owned();
        }
        format!("Volume is already used by pod(s) {}", names.join(", "))
    }
}
