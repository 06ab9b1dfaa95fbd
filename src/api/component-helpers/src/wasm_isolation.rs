//! The label that keeps a namespace's Wasm containers out of a node's shared worker process.
//!
//! | On | [`LABEL`] means |
//! |---|---|
//! | A Namespace | Admission adds it to the `nodeSelector` of each new Pod |
//! | A Node | The node has separate workers, each with a mount namespace |
//! | A Pod's `nodeSelector` | The kubelet requests at least the worker of the Pod's namespace |
//!
//! A Pod cannot lose a selector, so its author cannot undo the choice, and a kubelet needs no Namespace, even when it starts offline.
//! The scheduler and the kubelets of every release keep the Pod off nodes without the label.

use k8s_openapi::api::core::v1::PodSpec;

/// The key of the label.
pub const LABEL: &str = "coracle.dev/wasm-isolation";
/// Its value on a Node and in a selector. On a Namespace any value counts, so that a typo fails closed.
pub const VALUE: &str = "true";

/// Returns whether the Pod must not run in the shared worker.
pub fn is_required(spec: &PodSpec) -> bool {
    spec.node_selector.as_ref().is_some_and(|selector| selector.contains_key(LABEL))
}
