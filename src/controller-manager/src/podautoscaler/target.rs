//! Reads and writes the `scale` subresource of an HPA's target.

use apimachinery::kinds::split_api_version;
use k8s_openapi::api::autoscaling::{v1::Scale, v2::CrossVersionObjectReference};
use kube::{Client, api::PostParams, core::Request};

use super::client_errors;
use crate::inventory::{Inventory, Resource};

/// A target's `Scale` and the API resource that serves it.
pub struct Target {
    resource: std::sync::Arc<Resource>,
    /// The `Scale` as last read.
    pub scale: Scale,
}

impl Target {
    /// Resolves `reference` and reads its `scale` subresource.
    ///
    /// # Errors
    /// Fails with the same message as kube-controller-manager if the kind is unknown or the request fails.
    pub async fn find(
        client: &Client,
        inventory: &Inventory,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<Self, String> {
        let version = reference.api_version.as_deref().unwrap_or_default();
        if version.matches('/').count() > 1 {
            return Err(format!("unexpected GroupVersion string: {version}"));
        }

        let (group, kind) = (split_api_version(version).0, &reference.kind);
        inventory.synced().await;

        let resource = inventory
            .resource_for_kind(group, kind)
            .ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))?;
        let request = Request::new(resource.path(namespace)).get_subresource("scale", &reference.name);
        let scale = match request.map_err(kube::Error::BuildRequest) {
            Ok(request) => client.request::<Scale>(request).await,
            Err(error) => Err(error),
        };
        let scale = scale
            .map_err(|error| client_errors::format_error(&error, "get", &resource.plural, Some(&reference.name)))?;
        Ok(Self { resource, scale })
    }

    /// Returns the scale's `spec.replicas`.
    pub fn spec_replicas(&self) -> i32 {
        self.scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or_default()
    }

    /// Returns the scale's `status.replicas`.
    pub fn status_replicas(&self) -> i32 {
        self.scale.status.as_ref().map_or(0, |status| status.replicas)
    }

    /// Returns the Pod label selector, or an empty string if the scale has none.
    pub fn selector(&self) -> &str {
        self.scale.status.as_ref().and_then(|status| status.selector.as_deref()).unwrap_or_default()
    }

    /// Sets the replica count.
    ///
    /// # Errors
    /// Fails with a client-go style message, for example on a conflict with a change since [`Target::find`].
    pub async fn rescale(&self, client: &Client, namespace: &str, replicas: i32) -> Result<(), String> {
        let mut scale = self.scale.clone();
        scale.spec.get_or_insert_default().replicas = Some(replicas);

        let name = scale.metadata.name.clone().unwrap_or_default();
        let body = serde_json::to_vec(&scale).map_err(|error| error.to_string())?;
        let request = Request::new(self.resource.path(namespace)).replace_subresource(
            "scale",
            &name,
            &PostParams::default(),
            body,
        );
        let response = match request.map_err(kube::Error::BuildRequest) {
            Ok(request) => client.request::<Scale>(request).await,
            Err(error) => Err(error),
        };
        response
            .map(drop)
            .map_err(|error| client_errors::format_error(&error, "put", &self.resource.plural, Some(&name)))
    }
}
