//! The planner in a model cluster with one volume.

use std::sync::Arc;

use component_helpers::taints::{AUTONOMOUS, OUT_OF_SERVICE};
use proptest::prelude::*;
use serde_json::{Value, from_value, json};
use tokio::time::Instant;

use super::plan::*;

const VOLUME: &str = "kubernetes.io/csi/d^h";
const NODES: [&str; 2] = ["a", "b"];

struct Model {
    view: ClusterView,
    planner: Planner,
    now: Instant,
}

impl Model {
    fn new(is_exclusive: bool) -> Self {
        let node = |name: &str| {
            let node =
                json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            (name.to_owned(), Arc::new(from_value(node).expect("a node")))
        };
        let volume = Volume {
            driver: "d".into(),
            handle: "h".into(),
            pv_names: vec!["pv".into()],
            is_exclusive,
            users: Vec::new(),
        };
        let view = ClusterView {
            volumes: [(VOLUME.to_owned(), volume)].into(),
            nodes: NODES.map(node).into(),
            attachments: Vec::new(),
        };
        Self { view, planner: Planner::default(), now: Instant::now() }
    }

    /// The volume is mounted on `a`, which is not ready, and its Pod has moved to `b`.
    fn after_node_failure() -> Self {
        let mut model = Self::new(true);
        model.run_pods_on(&["a"]);
        model.settle();
        model.patch_node("a", json!({"status": {"volumesInUse": [VOLUME], "conditions": []}}));
        model.run_pods_on(&["b"]);
        assert_eq!(model.settle(), ["a"]);
        model
    }

    fn run_pods_on(&mut self, nodes: &[&str]) {
        let user = |node| {
            let pod = json!({"metadata": {"name": format!("on-{node}")}, "spec": {"nodeName": node, "containers": []}});
            (Arc::new(from_value(pod).expect("a pod")), "pv".to_owned())
        };
        self.view.volumes.get_mut(VOLUME).expect("the volume").users = nodes.iter().map(user).collect();
    }

    fn patch_node(&mut self, name: &str, patch: Value) {
        let mut node = json!(*self.view.nodes[name]);
        json_patch::merge(&mut node, &patch);
        self.view.nodes.insert(name.to_owned(), Arc::new(from_value(node).expect("a node")));
    }

    fn lists(&self, node: &str, field: &str) -> bool {
        !json!(self.view.nodes[node].status)[field][0].is_null()
    }

    fn plan(&mut self) -> Plan {
        self.planner.plan(&self.view, self.now)
    }

    fn apply(&mut self, plan: Plan) {
        for action in plan.actions {
            match action {
                Action::Attach(attachment) => self.view.attachments.push(attachment.into()),
                Action::Detach(deleted) => {
                    for own in self.view.attachments.iter_mut().filter(|own| own.spec == deleted.spec) {
                        Arc::make_mut(own).metadata.deletion_timestamp = from_value(json!("2026-01-01T00:00:00Z")).ok();
                    }
                }
                Action::UpdateNode { node, attached, .. } => {
                    let name = node.metadata.name.as_deref().expect("a name");
                    let attached: Vec<_> =
                        attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
                    if Arc::ptr_eq(&node, &self.view.nodes[name]) {
                        self.patch_node(name, json!({"status": {"volumesAttached": attached}}));
                    }
                }
            }
        }
    }

    fn run_attacher(&mut self) {
        self.view.attachments.retain(|attachment| attachment.metadata.deletion_timestamp.is_none());
        for attachment in &mut self.view.attachments {
            Arc::make_mut(attachment).status.get_or_insert_default().attached = true;
        }
    }

    /// Returns the nodes that may mount the volume once nothing changes any more.
    fn settle(&mut self) -> Vec<&'static str> {
        for _ in 0..6 {
            let plan = self.plan();
            self.apply(plan);
            self.run_attacher();
        }
        assert!(self.plan().actions.is_empty());
        NODES.into_iter().filter(|node| self.lists(node, "volumesAttached")).collect()
    }
}

#[test]
fn shared_volume_is_attached_to_all_nodes() {
    let mut model = Model::new(false);
    model.run_pods_on(&["a", "a", "b"]);
    assert_eq!(model.settle(), NODES);
    assert_eq!(model.view.attachments.len(), 2);
}

#[test]
fn second_node_of_an_exclusive_volume_gets_a_multi_attach_error() {
    let mut model = Model::new(true);
    model.run_pods_on(&NODES);
    assert_eq!(model.settle(), ["a"]);
    assert_eq!(
        model.plan().warnings[0].1,
        "Multi-Attach error for volume \"pv\" Volume is already used by pod(s) on-a"
    );
}

#[test]
fn volume_of_a_failed_node_is_detached_after_the_timeout() {
    let mut model = Model::after_node_failure();
    assert_eq!(model.plan().requeue_after, Some(FORCE_DETACH_TIMEOUT));
    model.now += FORCE_DETACH_TIMEOUT;
    assert_eq!(model.settle(), ["b"]);
}

#[test]
fn autonomous_node_keeps_its_volume_until_it_is_out_of_service() {
    let mut model = Model::after_node_failure();
    model.patch_node("a", json!({"metadata": {"annotations": {AUTONOMOUS: "true"}}}));
    model.now += FORCE_DETACH_TIMEOUT;
    assert_eq!(model.settle(), ["a"]);

    model.patch_node("a", json!({"spec": {"taints": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}}));
    assert_eq!(model.settle(), ["b"]);
}

#[test]
fn attachments_of_other_clients_are_left_alone() {
    let mut model = Model::new(true);
    let spec = json!({"attacher": "d", "nodeName": "a", "source": {"persistentVolumeName": "pv"}});
    model
        .view
        .attachments
        .push(Arc::new(from_value(json!({"metadata": {"name": "own"}, "spec": spec})).expect("valid")));
    assert!(model.plan().actions.is_empty());
}

proptest! {
    /// Each plan is applied late, after the Pods, the kubelets and the attacher have moved on.
    #[test]
    fn mounted_volume_is_never_detached_or_attached_twice(steps in prop::collection::vec((0..8, 0..2_usize), 0..60)) {
        let mut model = Model::new(true);
        let mut pending = Plan::default();
        let mut is_mounted = [false; 2];

        for (step, index) in steps {
            let node = NODES[index];
            match step {
                0 => model.run_pods_on(&[node]),
                1 => model.patch_node(node, json!({"status": {"volumesInUse": [VOLUME]}})),
                2 => {
                    is_mounted[index] = false;
                    model.patch_node(node, json!({"status": {"volumesInUse": null}}));
                }
                3 | 4 => model.run_attacher(),
                _ => {
                    model.apply(pending);
                    pending = model.plan();
                }
            }

            prop_assert!(model.view.attachments.len() <= 1);
            for (node, is_mounted) in NODES.into_iter().zip(&mut is_mounted) {
                *is_mounted |= model.lists(node, "volumesAttached") && model.lists(node, "volumesInUse");
                let attachment = model.view.attachments.iter().find(|own| own.spec.node_name == node);
                prop_assert!(!*is_mounted || attachment.is_some_and(|own| own.metadata.deletion_timestamp.is_none()));
            }
        }
    }
}
