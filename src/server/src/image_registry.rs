//! Connects the cluster registry to the API server: its port, its access control and its workloads.

use std::sync::Arc;

use apimachinery::status::Status;
use apiserver::{ApiServer, keys};
use async_trait::async_trait;
use auth::{Attributes, UserInfo};
use http::request::Parts;
use registry::{AccessControl, AccessError, Registry};

/// The resources that contain a Pod spec, including the revisions that a rollback restores.
const WORKLOADS: [(&str, &str); 10] = [
    ("", "pods"),
    ("", "podtemplates"),
    ("", "replicationcontrollers"),
    ("apps", "controllerrevisions"),
    ("apps", "daemonsets"),
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
];

/// Returns the store key prefixes of the objects that keep an untagged image alive.
pub fn workload_prefixes() -> Vec<String> {
    WORKLOADS.iter().map(|(group, resource)| keys::prefix(group, resource)).collect()
}

/// Returns a handle to `api` whose connections also serve the registry.
pub fn mount(api: &ApiServer, registry: &Arc<Registry>) -> ApiServer {
    api.with_mount(registry::PATH, registry.router(Arc::new(ApiAccess(api.clone()))))
}

struct ApiAccess(ApiServer);

#[async_trait]
impl AccessControl for ApiAccess {
    async fn authenticate(&self, request: &mut Parts) -> Result<UserInfo, AccessError> {
        self.0.authenticate(request).await.map_err(|status| access_error(*status))
    }

    async fn authorize(&self, attributes: &Attributes) -> Result<(), AccessError> {
        self.0.authorize(attributes).await.map_err(|status| access_error(*status))
    }
}

fn access_error(status: Status) -> AccessError {
    match status.code {
        401 => AccessError::Unauthenticated,
        400..500 => AccessError::Forbidden(status.message),
        _ => AccessError::Unavailable(status.message),
    }
}
