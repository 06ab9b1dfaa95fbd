//! The `NodeRestriction` plugin: a kubelet may modify only its own Node, and the Pods and other objects that belong to
//! that node.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::{
    status::{GroupResource, Status},
    typed_view,
};
use auth::{ObjectReader, node::node_name};
use cluster_network::blocks;
use k8s_openapi::{
    api::{
        authentication::v1::TokenRequest,
        core::v1::{Node, PodSpec},
        resource::v1::ResourceSlice,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::Value;

use crate::{
    Operation, Request,
    pod_cache::{MIRROR_ANNOTATION, PodCache, PodView},
};

/// The Kubernetes labels that a kubelet may set on its Node, in addition to those under `kubelet.kubernetes.io` and
/// `node.kubernetes.io`.
const KUBELET_LABELS: &[&str] = &[
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];

/// Rejects a node's request for an object that does not belong to it. Requests from other users pass.
pub fn validate(request: &Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<(), Status> {
    let Some(node) = node_name(request.user) else { return Ok(()) };
    let reject = |reason: String| Err(request.forbidden(&reason));
    match (request.group, request.resource, request.subresource) {
        ("", "pods", _) => validate_pod(request, pods, node),
        ("", "nodes", _) => validate_node(request, node),
        ("", "persistentvolumeclaims", "status") => match request.operation {
            Operation::Update => Ok(()),
            _ => reject(format!("node {node:?} may only update PVC status")),
        },
        ("", "serviceaccounts", "token") if request.operation == Operation::Create => {
            validate_token_request(request, node, reader)
        }
        ("coordination.k8s.io", "leases", _) => match request.operation {
            Operation::Create | Operation::Update | Operation::Delete => {
                if request.namespace != "kube-node-lease" {
                    return reject("can only access leases in the \"kube-node-lease\" system namespace".to_owned());
                }
                if object_name(request)? == node {
                    return Ok(());
                }
                reject("can only access node lease with the same name as the requesting node".to_owned())
            }
            Operation::Connect => Ok(()),
        },
        ("storage.k8s.io", "csinodes", _) if request.operation != Operation::Connect => {
            if object_name(request)? == node {
                return Ok(());
            }
            reject("can only access CSINode with the same name as the requesting node".to_owned())
        }
        ("resource.k8s.io", "resourceslices", _) => {
            let slice = if request.operation == Operation::Delete { request.old } else { request.object.as_deref() };
            let slice: Option<ResourceSlice> =
                slice.map(|slice| request.decode(slice, typed_view::decode_without_metadata)).transpose()?;
            if slice.is_none_or(|slice| slice.spec.node_name.unwrap_or_default() == node) {
                return Ok(());
            }
            let verb = if request.operation == Operation::Create { "create" } else { "access" };
            reject(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node"))
        }
        _ => Ok(()),
    }
}

/// Returns the name in the object for a creation, and the name in the URL otherwise.
fn object_name(request: &Request<'_>) -> Result<String, Status> {
    match request.object.as_deref() {
        Some(object) if request.operation == Operation::Create => {
            Ok(request.decode(object, typed_view::decode_metadata)?.name.unwrap_or_default())
        }
        _ => Ok(request.name.to_owned()),
    }
}

fn is_bound_to(pod: &PodView, node: &str) -> bool {
    pod.spec.node_name.as_deref().unwrap_or_default() == node
}

fn validate_pod(request: &Request<'_>, pods: &PodCache, node: &str) -> Result<(), Status> {
    let reject = |reason: String| Err(request.forbidden(&reason));
    match (request.operation, request.subresource) {
        (Operation::Create, "") => validate_mirror_pod(request, pods, node),
        (Operation::Delete, "") => {
            if pods.old_pod(request)?.is_some_and(|pod| is_bound_to(pod, node)) {
                return Ok(());
            }
            reject(format!("node {node:?} can only delete pods with spec.nodeName set to itself"))
        }
        (Operation::Update, "status") => {
            // Status updates are frequent, so decode only what is checked.
            let old_spec: Option<PodSpec> = request
                .old
                .map(|pod| request.decode(pod, |pod| typed_view::decode_spec_fields(pod, &["nodeName"])))
                .transpose()?;
            if old_spec.is_none_or(|spec| spec.node_name.unwrap_or_default() != node) {
                return reject(format!(
                    "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
                ));
            }

            let metadata = |pod: Option<&Value>| {
                pod.map_or_else(|| Ok(ObjectMeta::default()), |pod| request.decode(pod, typed_view::decode_metadata))
            };
            if !changed_labels(&metadata(request.object.as_deref())?, &metadata(request.old)?).is_empty() {
                return reject(format!("node {node:?} cannot update labels through pod status"));
            }

            // The Node authorizer lets the node read the ResourceClaims that these fields name.
            let is_changed = |name: &str| {
                let [new, old] =
                    [request.object.as_deref(), request.old].map(|pod| pod.map(|pod| &pod["status"][name]));
                new != old
            };
            if is_changed("resourceClaimStatuses") {
                return reject(format!("node {node:?} cannot update resource claim statues"));
            }
            if is_changed("extendedResourceClaimStatus") {
                return reject(format!("node {node:?} cannot update extended resource claim status"));
            }
            Ok(())
        }
        // An eviction is checked when it deletes the Pod.
        (Operation::Create, "eviction") => Ok(()),
        (Operation::Connect, _) => Ok(()),
        (_, "") => reject(format!("unexpected operation UPDATE, node {node:?} can only create and delete mirror pods")),
        (_, other) => reject(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed")),
    }
}

fn validate_mirror_pod(request: &Request<'_>, pods: &PodCache, node: &str) -> Result<(), Status> {
    let reject = |reason: String| Err(request.forbidden(&reason));
    let (Some(pod), Some(pod_json)) = (pods.pod(request)?, request.object.as_deref()) else { return Ok(()) };
    if pod.annotation(MIRROR_ANNOTATION).is_none_or(str::is_empty) {
        return reject(format!(
            "pod does not have \"kubernetes.io/config.mirror\" annotation, node {node:?} can only create mirror pods"
        ));
    }

    if !is_bound_to(pod, node) {
        return reject(format!("node {node:?} can only create pods with spec.nodeName set to itself"));
    }

    match pod.metadata.owner_references.as_deref().unwrap_or_default() {
        [] => {}
        [owner] => {
            if owner.api_version != "v1" || owner.kind != "Node" || owner.name != node {
                return reject(format!("node {node:?} can only create pods with an owner reference set to itself"));
            }
            if owner.controller != Some(true) {
                return reject(format!(
                    "node {node:?} can only create pods with an owner reference set to itself as a controller"
                ));
            }
            if owner.block_owner_deletion == Some(true) {
                return reject(format!("node {node:?} must not set blockOwnerDeletion on an owner reference"));
            }
        }
        _ => return reject(format!("node {node:?} can only create pods with a single owner reference set to itself")),
    }

    if let Some(resource) = apis::object_reference(pod_json) {
        return reject(format!("node {node:?} can not create pods that reference {resource}"));
    }
    Ok(())
}

fn validate_node(request: &Request<'_>, node: &str) -> Result<(), Status> {
    let reject = |reason: String| Err(request.forbidden(&reason));
    let object = request.object.as_deref();
    match request.operation {
        Operation::Create => {
            let Some(object) = object else { return Ok(()) };
            let new: Node = request.decode(object, typed_view::decode)?;
            let claims_blocks = changes_blocks(&new, &Node::default());
            let Node { metadata, spec, .. } = new;
            let name = metadata.name.as_deref().unwrap_or_default();
            if name != node {
                return reject(format!("node {node:?} is not allowed to create node {name:?}"));
            }
            if spec.is_some_and(|spec| spec.config_source.is_some()) {
                return reject(format!("node {node:?} is not allowed to create pods with a non-nil configSource"));
            }
            if claims_blocks {
                return reject(format!("node {node:?} is not allowed to set its Pod CIDRs"));
            }

            let labels = forbidden_labels(changed_labels(&metadata, &ObjectMeta::default()));
            if !labels.is_empty() {
                return reject(format!(
                    "node {node:?} is not allowed to set the following labels: {}",
                    labels.join(", ")
                ));
            }
            Ok(())
        }
        Operation::Update => {
            if request.name != node {
                return reject(format!("node {node:?} is not allowed to modify node {:?}", request.name));
            }
            let (Some(new), Some(old)) = (object, request.old) else { return Ok(()) };
            let new: Node = request.decode(new, typed_view::decode)?;
            let old: Node = request.decode(old, typed_view::decode)?;
            if changes_blocks(&new, &old) {
                return reject(format!("node {node:?} is not allowed to modify its Pod CIDRs"));
            }
            let new_spec = new.spec.unwrap_or_default();
            let old_spec = old.spec.unwrap_or_default();

            if new_spec.config_source.is_some() && new_spec.config_source != old_spec.config_source {
                return reject(format!(
                    "node {node:?} is not allowed to update configSource to a new non-nil configSource"
                ));
            }

            if new_spec.taints.unwrap_or_default() != old_spec.taints.unwrap_or_default() {
                return reject(format!("node {node:?} is not allowed to modify taints"));
            }
            if new.metadata.owner_references != old.metadata.owner_references {
                return reject(format!("node {node:?} is not allowed to modify ownerReferences"));
            }

            let labels = forbidden_labels(changed_labels(&new.metadata, &old.metadata));
            if !labels.is_empty() {
                return reject(format!("is not allowed to modify labels: {}", labels.join(", ")));
            }
            Ok(())
        }
        Operation::Delete if request.name != node => {
            reject(format!("node {node:?} is not allowed to modify node {:?}", request.name))
        }
        _ => Ok(()),
    }
}

/// Whether the Node's blocks differ. Other nodes route them to this node, so it could take over any Pod's traffic.
fn changes_blocks(new: &Node, old: &Node) -> bool {
    let annotation = |node: &Node| node.metadata.annotations.as_ref()?.get(blocks::ANNOTATION).cloned();
    annotation(new) != annotation(old) || blocks::primary(new) != blocks::primary(old)
}

/// Returns the sorted keys of the labels that were added, removed or changed.
fn changed_labels(new: &ObjectMeta, old: &ObjectMeta) -> BTreeSet<String> {
    let empty = BTreeMap::new();
    let new = new.labels.as_ref().unwrap_or(&empty);
    let old = old.labels.as_ref().unwrap_or(&empty);
    new.keys().chain(old.keys()).filter(|key| new.get(*key) != old.get(*key)).cloned().collect()
}

/// Filters `labels` down to those that a kubelet may not set on its Node.
fn forbidden_labels(labels: impl IntoIterator<Item = String>) -> Vec<String> {
    labels.into_iter().filter(|label| !kubelet_may_set_label(label)).collect()
}

/// Whether NodeRestriction lets a kubelet set the label `key` on its Node.
pub fn kubelet_may_set_label(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_under = |parent: &str| domain == parent || domain.ends_with(&format!(".{parent}"));
    let is_reserved = is_under("kubernetes.io") || is_under("k8s.io");
    !is_reserved || KUBELET_LABELS.contains(&key) || is_under("kubelet.kubernetes.io") || is_under("node.kubernetes.io")
}

/// A kubelet may request only tokens that are bound to one of its own Pods.
fn validate_token_request(request: &Request<'_>, node: &str, reader: &dyn ObjectReader) -> Result<(), Status> {
    let reject = |reason: &str| Err(request.forbidden(reason));
    let Some(object) = request.object.as_deref() else { return Ok(()) };
    let TokenRequest { spec, .. } = request.decode(object, typed_view::decode_without_metadata)?;
    let Some(bound) = spec.and_then(|spec| spec.bound_object_ref) else {
        return reject(&format!("node requested token not bound to a pod: {node:?}"));
    };
    let name = bound.name.as_deref().unwrap_or_default();
    if bound.api_version.as_deref() != Some("v1") || bound.kind.as_deref() != Some("Pod") || name.is_empty() {
        return reject("node requested token not bound to a pod");
    }
    if bound.uid.as_deref().is_none_or(str::is_empty) {
        return reject("node requested token with a pod binding without a uid");
    }

    let Some(pod) = reader.identity("pods", request.namespace, name) else {
        return Err(Status::not_found(&GroupResource::new("", "pods"), name));
    };
    if Some(pod.uid) != bound.uid {
        return reject(
            "the UID in the bound object reference does not match the UID in record. The object might have been deleted and then recreated",
        );
    }

    if pod.node_name != node {
        return reject("node requested token bound to a pod scheduled on a different node");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_may_set_only_allowed_labels() {
        let labels = [
            "kubernetes.io/hostname",
            "a/b",
            "x.node.kubernetes.io/y",
            "kubernetes.io/evil",
            "node-restriction.kubernetes.io/z",
        ]
        .map(str::to_owned);
        assert_eq!(forbidden_labels(labels), ["kubernetes.io/evil", "node-restriction.kubernetes.io/z"]);
    }
}
