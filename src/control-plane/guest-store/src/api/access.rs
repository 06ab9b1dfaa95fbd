//! Decides which namespaces' data a user may access.

use apiserver::cacher::{Cacher, Scope};
use auth::UserInfo;

/// The annotation of a static Pod's mirror Pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The reason that a user may not access a namespace.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("namespace {0:?} does not exist")]
    NoNamespace(String),
    #[error("user {0:?} is not a node")]
    NotANode(String),
    #[error("access denied: no Pod in namespace {namespace:?} is bound to node {node:?}; static Pods do not count")]
    NoPod { namespace: String, node: String },
}

/// Returns the UID of the namespace.
pub fn authorize(cacher: &Cacher, user: &UserInfo, namespace: &str) -> Result<String, AccessError> {
    // The UID is read first. The Pod of a deleted namespace then cannot grant access to its successor.
    let object = cacher.resource("", "namespaces").and_then(|cache| cache.get(namespace)).map(|entry| entry.object());
    let uid = object.and_then(|object| object["metadata"]["uid"].as_str().map(str::to_owned));

    if user.groups.iter().any(|group| group == "system:masters") {
        return uid.ok_or_else(|| AccessError::NoNamespace(namespace.to_owned()));
    }
    let node = auth::node::node_name(user).ok_or_else(|| AccessError::NotANode(user.name.clone()))?;
    uid.filter(|_| has_pod(cacher, node, namespace))
        .ok_or_else(|| AccessError::NoPod { namespace: namespace.to_owned(), node: node.to_owned() })
}

/// Whether a Pod in the namespace is bound to `node`. Mirror Pods do not count: a node can create them anywhere.
fn has_pod(cacher: &Cacher, node: &str, namespace: &str) -> bool {
    let Some(pods) = cacher.resource("", "pods") else { return false };
    pods.any_on_node(&Scope::Namespace(namespace.to_owned()), node, |pod| {
        pod.object()["metadata"]["annotations"].get(MIRROR_ANNOTATION).is_none()
    })
}
