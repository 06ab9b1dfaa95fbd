//! Decides which namespaces' data a user may access.

use apiserver::{
    ApiServer,
    cacher::{Cacher, Scope},
};
use auth::{Attributes, UserInfo};

/// The annotation of a static Pod's mirror Pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The reason that a user may not access a namespace.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("namespace {0:?} does not exist")]
    NoNamespace(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("access denied: no Pod in namespace {namespace:?} is bound to node {node:?}; static Pods do not count")]
    NoPod { namespace: String, node: String },
}

/// Returns the UID of the namespace. A node needs a Pod there, and any other user the [`permission`].
pub async fn authorize(api: &ApiServer, user: &UserInfo, namespace: &str) -> Result<String, AccessError> {
    // The UID is read first. The Pod of a deleted namespace then cannot grant access to its successor.
    let uid = namespace_uid(api.cacher(), namespace);

    if !user.groups.iter().any(|group| group == "system:masters") {
        if let Some(node) = auth::node::node_name(user) {
            return uid
                .filter(|_| has_pod(api.cacher(), node, namespace))
                .ok_or_else(|| AccessError::NoPod { namespace: namespace.to_owned(), node: node.to_owned() });
        }
        api.authorize(&permission(user, namespace)).await.map_err(|status| AccessError::Forbidden(status.message))?;
    }
    uid.ok_or_else(|| AccessError::NoNamespace(namespace.to_owned()))
}

/// Returns the RBAC permission to read and write all data of a namespace.
fn permission(user: &UserInfo, namespace: &str) -> Attributes {
    Attributes {
        user: user.clone(),
        verb: "use".to_owned(),
        api_group: "data.coracle.dev".to_owned(),
        resource: "stores".to_owned(),
        namespace: namespace.to_owned(),
        resource_request: true,
        ..Attributes::default()
    }
}

fn namespace_uid(cacher: &Cacher, namespace: &str) -> Option<String> {
    let object = cacher.resource("", "namespaces").and_then(|cache| cache.get(namespace)).map(|entry| entry.object());
    object.and_then(|object| object["metadata"]["uid"].as_str().map(str::to_owned))
}

/// Whether a Pod in the namespace is bound to `node`. Mirror Pods do not count: a node can create them anywhere.
fn has_pod(cacher: &Cacher, node: &str, namespace: &str) -> bool {
    let Some(pods) = cacher.resource("", "pods") else { return false };
    pods.any_on_node(&Scope::Namespace(namespace.to_owned()), node, |pod| {
        pod.object()["metadata"]["annotations"].get(MIRROR_ANNOTATION).is_none()
    })
}
