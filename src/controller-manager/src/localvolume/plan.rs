//! What becomes of a claim whose volume a node is to make, and of such a volume when its claim is gone. Pure.

use std::{collections::BTreeMap, sync::Arc};

use component_helpers::local_volumes::{DIRECTORY, NODE, PROVISIONED_BY, PROVISIONER};
use component_helpers::storage::topology_allows;
use k8s_openapi::{
    api::{
        core::v1::{
            LocalVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectReference,
            PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
            VolumeNodeAffinity,
        },
        storage::v1::StorageClass,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;

use crate::{
    framework::object_reference,
    persistentvolume::plan::{DEFAULT_CLASS, PROVISIONERS, SELECTED_NODE},
};

/// The class by which claims get such volumes.
pub const CLASS: &str = "local";
/// Holds a volume until its data is gone.
pub const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const HOST_NAME: &str = "kubernetes.io/hostname";
const WAITS: &str = "WaitForFirstConsumer";

/// What is to be done for a claim.
#[derive(Debug, Clone, PartialEq)]
pub enum Providing {
    /// Nothing, or not by us.
    Rest,
    /// This is its volume.
    Make(Box<PersistentVolume>),
    /// It cannot have one, for that reason.
    Refuse(String),
    /// It cannot have one on the node that was chosen for it, for that reason; another has to be.
    GiveBack(String),
}

/// What is to be done with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reclaiming<'a> {
    /// Nothing, or not by us.
    Rest,
    /// It goes, but its data stays.
    LetGo,
    /// It goes with its data, which is on that node.
    Remove(&'a str),
}

/// The folder of a node's volumes, if it makes any.
pub fn folder(node: &Node) -> Option<&String> {
    node.annotations().get(DIRECTORY)
}

/// The node that was chosen for a claim.
pub fn selected_node(claim: &PersistentVolumeClaim) -> Option<&String> {
    claim.annotations().get(SELECTED_NODE)
}

/// The class that is to be made: as long as a node makes volumes, there is one.
pub fn class(nodes: &[Arc<Node>], classes: &[Arc<StorageClass>]) -> Option<StorageClass> {
    if classes.iter().any(|class| class.name_any() == CLASS) || !nodes.iter().any(|node| folder(node).is_some()) {
        return None;
    }
    let is_default = |class: &Arc<StorageClass>| class.annotations().get(DEFAULT_CLASS).is_some_and(|is| is == "true");
    let annotations = (!classes.iter().any(is_default)).then(|| [(DEFAULT_CLASS.to_owned(), "true".to_owned())].into());
    Some(StorageClass {
        metadata: ObjectMeta { name: Some(CLASS.to_owned()), annotations, ..Default::default() },
        provisioner: PROVISIONER.to_owned(),
        reclaim_policy: Some("Delete".to_owned()),
        volume_binding_mode: Some(WAITS.to_owned()),
        ..Default::default()
    })
}

/// Decides about a claim by its class and the node that was chosen for it, as far as these are there.
pub fn claim(claim: &PersistentVolumeClaim, class: Option<&StorageClass>, node: Option<&Node>) -> Providing {
    let Some(spec) = &claim.spec else { return Providing::Rest };
    let asked = PROVISIONERS.iter().any(|key| claim.annotations().get(*key).is_some_and(|name| name == PROVISIONER));
    let has_volume = spec.volume_name.as_ref().is_some_and(|name| !name.is_empty());
    let Some(class) = class.filter(|class| class.provisioner == PROVISIONER) else { return Providing::Rest };
    if !asked || has_volume || claim.metadata.deletion_timestamp.is_some() {
        return Providing::Rest;
    }
    if let Some(why) = refusal(spec, class) {
        return Providing::Refuse(why);
    }
    let Some(selected) = selected_node(claim) else { return Providing::Rest };
    let Some((node, folder)) = node.and_then(|node| Some((node, folder(node)?))) else {
        return Providing::GiveBack(format!("node {selected:?} makes no volumes"));
    };
    if !topology_allows(class, node.labels()) {
        return Providing::GiveBack(format!("node {selected:?} is not among the allowed topologies"));
    }
    Providing::Make(Box::new(made(claim, spec, class, node, folder)))
}

/// What of a claim or its class a folder cannot be.
fn refusal(spec: &PersistentVolumeClaimSpec, class: &StorageClass) -> Option<String> {
    let mut modes = spec.access_modes.iter().flatten();
    if let Some(mode) = modes.find(|mode| !matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod")) {
        return Some(format!(
            "access mode {mode} is not supported: it is a folder of one node, so ReadWriteOnce or ReadWriteOncePod"
        ));
    }
    let refused = [
        (spec.volume_mode.as_deref() == Some("Block"), "volumeMode Block"),
        (spec.selector.is_some(), "a selector of the claim"),
        (spec.data_source.is_some() || spec.data_source_ref.is_some(), "a data source"),
        (spec.volume_attributes_class_name.as_ref().is_some_and(|name| !name.is_empty()), "a volume attributes class"),
        (
            class.volume_binding_mode.as_deref() != Some(WAITS),
            "a storage class without volumeBindingMode WaitForFirstConsumer",
        ),
        (class.parameters.as_ref().is_some_and(|all| !all.is_empty()), "a storage class with parameters"),
        (class.mount_options.as_ref().is_some_and(|all| !all.is_empty()), "a storage class with mountOptions"),
        (class.allow_volume_expansion == Some(true), "a storage class with allowVolumeExpansion"),
    ];
    refused.iter().find(|(is_so, _)| *is_so).map(|(_, what)| format!("{what} is not supported"))
}

fn made(
    claim: &PersistentVolumeClaim,
    spec: &PersistentVolumeClaimSpec,
    class: &StorageClass,
    node: &Node,
    folder: &str,
) -> PersistentVolume {
    let name = format!("pvc-{}", claim.uid().unwrap_or_default());
    let policy = class.reclaim_policy.clone().unwrap_or_else(|| "Delete".to_owned());
    let annotations = [(PROVISIONED_BY, PROVISIONER.to_owned()), (NODE, node.name_any())];
    let requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let storage = requests.and_then(|requests| requests.get_key_value("storage"));
    PersistentVolume {
        spec: Some(PersistentVolumeSpec {
            access_modes: spec.access_modes.clone(),
            capacity: Some(storage.map(|(key, size)| (key.clone(), size.clone())).into_iter().collect()),
            claim_ref: Some(ObjectReference { field_path: None, ..object_reference(claim) }),
            local: Some(LocalVolumeSource { path: format!("{folder}/{name}"), fs_type: None }),
            node_affinity: Some(VolumeNodeAffinity { required: Some(only(node)) }),
            persistent_volume_reclaim_policy: Some(policy.clone()),
            storage_class_name: class.metadata.name.clone(),
            volume_mode: Some("Filesystem".to_owned()),
            ..Default::default()
        }),
        metadata: ObjectMeta {
            name: Some(name),
            annotations: Some(BTreeMap::from(annotations.map(|(key, value)| (key.to_owned(), value)))),
            finalizers: (policy == "Delete").then(|| vec![FINALIZER.to_owned()]),
            ..Default::default()
        },
        status: None,
    }
}

/// That node alone: by its label, as tools expect it, where it has one.
fn only(node: &Node) -> NodeSelector {
    let is = |key: &str, value: String| {
        Some(vec![NodeSelectorRequirement {
            key: key.to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![value]),
        }])
    };
    let term = match node.labels().get(HOST_NAME) {
        Some(name) => NodeSelectorTerm { match_expressions: is(HOST_NAME, name.clone()), match_fields: None },
        None => NodeSelectorTerm { match_expressions: None, match_fields: is("metadata.name", node.name_any()) },
    };
    NodeSelector { node_selector_terms: vec![term] }
}

/// Decides about a volume, of which the binder has said whether it still has a claim.
pub fn volume(volume: &PersistentVolume) -> Reclaiming<'_> {
    let annotations = volume.annotations();
    let Some(node) =
        annotations.get(NODE).filter(|_| annotations.get(PROVISIONED_BY).is_some_and(|by| by == PROVISIONER))
    else {
        return Reclaiming::Rest;
    };
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let goes = volume.metadata.deletion_timestamp.is_some();
    match (policy, phase) {
        (Some("Delete"), "Released" | "Failed") => Reclaiming::Remove(node),
        // Somebody took its claim away, and then the volume.
        (Some("Delete"), "Available") if goes => Reclaiming::Remove(node),
        (Some("Delete"), _) => Reclaiming::Rest,
        _ if goes && volume.finalizers().iter().any(|one| one == FINALIZER) => Reclaiming::LetGo,
        _ => Reclaiming::Rest,
    }
}

#[cfg(test)]
mod tests {
    use std::slice;

    use serde_json::{Value, from_value, json};

    use super::*;

    fn node(annotations: Value) -> Node {
        let labels = json!({HOST_NAME: "n1.test", "zone": "a"});
        from_value(json!({"metadata": {"name": "n1", "labels": labels, "annotations": annotations}})).expect("a node")
    }

    fn of_class(more: Value) -> StorageClass {
        let mut class = json!(super::class(&[Arc::new(node(json!({DIRECTORY: "/v"})))], &[]).expect("a class"));
        json_patch::merge(&mut class, &more);
        from_value(class).expect("a class")
    }

    fn asking(more: Value) -> PersistentVolumeClaim {
        let annotations = json!({PROVISIONERS[1]: PROVISIONER, SELECTED_NODE: "n1"});
        let mut claim = json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "1-2", "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": "local"},
        });
        json_patch::merge(&mut claim, &more);
        from_value(claim).expect("a claim")
    }

    #[test]
    fn there_is_a_class_as_long_as_a_node_makes_volumes() {
        let [makes, not] = [json!({DIRECTORY: "/v"}), json!({})].map(|annotations| Arc::new(node(annotations)));
        assert_eq!(class(&[], &[]).or(class(slice::from_ref(&not), &[])), None);
        let made = class(&[not, makes.clone()], &[]).expect("a class");
        assert_eq!(
            json!(made),
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "coracle.dev/local",
                "metadata": {"name": "local", "annotations": {DEFAULT_CLASS: "true"}},
                "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer"})
        );
        let mut other = made.clone();
        other.metadata.name = Some("other".to_owned());
        let second = class(slice::from_ref(&makes), &[Arc::new(other)]).expect("a class");
        assert_eq!(second.metadata.annotations, None, "there is a default already");
        assert_eq!(class(&[makes], &[Arc::new(made)]), None, "as somebody changed it, so it stays");
    }

    #[test]
    fn a_claim_gets_a_folder_of_the_node_that_was_chosen() {
        let node = node(json!({DIRECTORY: "/data/volumes/x"}));
        let Providing::Make(volume) = claim(&asking(json!({})), Some(&of_class(json!({}))), Some(&node)) else {
            panic!("it should have one")
        };
        let volume = json!(volume);
        assert_eq!(
            volume["metadata"],
            json!({"name": "pvc-1-2", "finalizers": [FINALIZER], "annotations": {
                "pv.kubernetes.io/provisioned-by": "coracle.dev/local", "coracle.dev/node": "n1"}})
        );
        let on = json!([{"key": HOST_NAME, "operator": "In", "values": ["n1.test"]}]);
        assert_eq!(
            volume["spec"],
            json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": "local",
                "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": "ns", "name": "data", "uid": "1-2"},
                "local": {"path": "/data/volumes/x/pvc-1-2"}, "persistentVolumeReclaimPolicy": "Delete", "volumeMode": "Filesystem",
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": on}]}}})
        );
    }

    #[test]
    fn a_claim_is_left_alone_refused_or_given_back() {
        let offers = node(json!({DIRECTORY: "/v"}));
        let decide =
            |more: Value, class: Value, node: Option<&Node>| match claim(&asking(more), Some(&of_class(class)), node) {
                Providing::Rest => "rest".to_owned(),
                Providing::Make(_) => "make".to_owned(),
                Providing::Refuse(why) => format!("refuse: {why}"),
                Providing::GiveBack(why) => format!("give back: {why}"),
            };
        let spec = |field: &str, value: Value| json!({"spec": {field: value}});
        let only = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["b"]}]}]);
        for (more, class, wanted) in [
            (json!({}), json!({}), "make"),
            (json!({"metadata": {"annotations": {SELECTED_NODE: null}}}), json!({}), "rest"),
            (json!({"metadata": {"annotations": {PROVISIONERS[1]: "other"}}}), json!({}), "rest"),
            (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), json!({}), "rest"),
            (spec("volumeName", json!("v")), json!({}), "rest"),
            (json!({}), json!({"provisioner": "other"}), "rest"),
            (spec("accessModes", json!(["ReadWriteOncePod"])), json!({}), "make"),
            (
                spec("accessModes", json!(["ReadWriteOnce", "ReadWriteMany"])),
                json!({}),
                "refuse: access mode ReadWriteMany",
            ),
            (spec("volumeMode", json!("Block")), json!({}), "refuse: volumeMode Block"),
            (spec("selector", json!({})), json!({}), "refuse: a selector"),
            (
                spec("dataSource", json!({"kind": "PersistentVolumeClaim", "name": "x"})),
                json!({}),
                "refuse: a data source",
            ),
            (json!({}), json!({"volumeBindingMode": "Immediate"}), "refuse: a storage class without"),
            (json!({}), json!({"parameters": {"a": "b"}}), "refuse: a storage class with parameters"),
            (json!({}), json!({"mountOptions": ["ro"]}), "refuse: a storage class with mountOptions"),
            (json!({}), json!({"allowVolumeExpansion": true}), "refuse: a storage class with allowVolumeExpansion"),
            (json!({}), json!({"allowedTopologies": only}), "give back: node \"n1\" is not among"),
        ] {
            let decided = decide(more.clone(), class.clone(), Some(&offers));
            assert!(decided.starts_with(wanted), "{more} {class}: {decided}");
        }
        for node in [None, Some(&node(json!({})))] {
            assert_eq!(decide(json!({}), json!({}), node), "give back: node \"n1\" makes no volumes");
        }
    }

    #[test]
    fn data_goes_only_with_a_volume_that_we_made_and_that_nobody_claims() {
        let decide = |phase: &str, policy: &str, goes: bool, by: &str| {
            let made = json!({"metadata": {"name": "v", "finalizers": [FINALIZER], "annotations": {PROVISIONED_BY: by, NODE: "n1"},
                "deletionTimestamp": goes.then_some("2026-01-01T00:00:00Z")},
                "spec": {"persistentVolumeReclaimPolicy": policy}, "status": {"phase": phase}});
            match volume(&from_value(made).expect("a volume")) {
                Reclaiming::Remove(node) => format!("remove on {node}"),
                other => format!("{other:?}"),
            }
        };
        for (phase, policy, goes, by, wanted) in [
            ("Released", "Delete", false, PROVISIONER, "remove on n1"),
            ("Released", "Delete", true, PROVISIONER, "remove on n1"),
            ("Available", "Delete", true, PROVISIONER, "remove on n1"),
            ("Available", "Delete", false, PROVISIONER, "Rest"),
            ("Bound", "Delete", true, PROVISIONER, "Rest"),
            ("", "Delete", true, PROVISIONER, "Rest"),
            ("Released", "Retain", false, PROVISIONER, "Rest"),
            ("Released", "Retain", true, PROVISIONER, "LetGo"),
            ("Released", "Delete", true, "other", "Rest"),
        ] {
            assert_eq!(decide(phase, policy, goes, by), wanted, "{phase} {policy} {goes} {by}");
        }
    }
}
