//! Authentication and authorization: the cluster CA, service account tokens, RBAC and the Node authorizer.
//!
//! Decisions are made on typed objects (see [`apimachinery::typed_view`]). An object that fails to decode grants
//! nothing.

#![forbid(unsafe_code)]

pub mod authn;
pub mod bootstrap;
mod client_cas;
mod credential_cache;
pub mod keyring;
pub mod node;
pub mod pki;
mod pod_graph;
pub mod rbac;
pub mod tokens;
mod volume_graph;

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::{json::str_at, meta};
use serde_json::Value;

pub use self::{
    authn::{AuthError, Authenticator},
    client_cas::{CaBundles, ClientCas},
    pki::{ClusterCa, PkiError},
    pod_graph::PodGraph,
    rbac::RbacAuthorizer,
    tokens::TokenSigner,
    volume_graph::VolumeGraph,
};

/// An authenticated user (upstream: `user.Info`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// The username that RBAC subjects match.
    pub name: String,
    /// An identifier that is never reused. Empty if the authenticator provides none.
    pub uid: String,
    /// The groups that the user belongs to.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator, such as the Pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// The attributes of a request to authorize (upstream: `authorizer.Attributes`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The requesting user.
    pub user: UserInfo,
    /// The API verb (`get`, `list`, ...), or the lower-case HTTP method of a non-resource request.
    pub verb: String,
    /// The API group. Empty for the core group.
    pub api_group: String,
    /// The API version, without the group.
    pub api_version: String,
    /// The plural resource name, such as `pods`.
    pub resource: String,
    /// The subresource, such as `status`. Empty for the main resource.
    pub subresource: String,
    /// The object name. Empty for requests on a collection.
    pub name: String,
    /// The namespace. Empty for cluster-scoped and all-namespaces requests.
    pub namespace: String,
    /// The unparsed field selector of a request on a collection.
    pub field_selector: String,
    /// The unparsed label selector of a request on a collection.
    pub label_selector: String,
    /// The URL path of a non-resource request.
    pub path: String,
    /// `true` for API resources, `false` for non-resource URLs such as `/healthz`.
    pub resource_request: bool,
}

/// An authorizer's decision, with its reason (which may be empty).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed.
    Allow(String),
    /// The request is denied, and later authorizers are not consulted.
    Deny(String),
    /// The decision is left to the next authorizer.
    NoOpinion(String),
}

/// The fields of an object that the validity of a bound token depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectIdentity {
    /// `metadata.uid`.
    pub uid: String,
    /// `spec.nodeName` of a Pod. Otherwise empty.
    pub node_name: String,
}

/// Read access to the current objects of the cluster, for authorizers and admission plugins.
pub trait ObjectReader: Send + Sync {
    /// Returns one object. `namespace` is empty for cluster-scoped resources.
    fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>>;
    /// Lists a resource in one namespace, or in all namespaces if `namespace` is `None`.
    fn list(&self, group: &str, resource: &str, namespace: Option<&str>) -> Vec<Arc<Value>>;
    /// Returns the identity of an object in the core group. It is read on every request with a service account token,
    /// so implementations should avoid decoding the object.
    fn identity(&self, resource: &str, namespace: &str, name: &str) -> Option<ObjectIdentity> {
        let object = self.get("", resource, namespace, name)?;
        let uid = meta::uid(&object).to_owned();
        let node_name = str_at(&object, "/spec/nodeName").to_owned();
        Some(ObjectIdentity { uid, node_name })
    }
}
