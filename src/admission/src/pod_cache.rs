//! The typed Pods of a request, shared by the plugins of one admission phase.

use std::cell::OnceCell;

use apimachinery::{status::Status, typed_view};
use k8s_openapi::{
    api::core::v1::{Pod, PodSpec, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::Value;

use crate::Request;

/// The annotation that marks a Pod as the API mirror of a kubelet's static Pod.
pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The metadata and spec of a Pod or Pod template. No plugin reads the status.
#[derive(Debug, Default)]
pub struct PodView {
    pub metadata: ObjectMeta,
    pub spec: PodSpec,
}

impl PodView {
    pub fn decode(pod: &Value) -> Result<Self, typed_view::DecodeError> {
        let Pod { metadata, spec, .. } = typed_view::decode(pod)?;
        Ok(Self { metadata, spec: spec.unwrap_or_default() })
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(key).map(String::as_str)
    }
}

impl From<PodTemplateSpec> for PodView {
    fn from(template: PodTemplateSpec) -> Self {
        Self { metadata: template.metadata.unwrap_or_default(), spec: template.spec.unwrap_or_default() }
    }
}

/// Decodes the new and the old Pod of a request on first use. Only Pods need this: every other kind is decoded by a
/// single plugin.
///
/// Mutations made after the first use are not reflected, so a mutating plugin must read from the JSON any field that
/// another plugin changes.
#[derive(Default)]
pub struct PodCache {
    current: OnceCell<PodView>,
    old: OnceCell<PodView>,
}

impl PodCache {
    /// Returns the Pod being created or updated, or `None` for a deletion.
    pub fn pod(&self, request: &Request<'_>) -> Result<Option<&PodView>, Status> {
        get_or_decode(&self.current, request, request.object.as_deref())
    }

    /// Returns the stored Pod, or `None` for a creation.
    pub fn old_pod(&self, request: &Request<'_>) -> Result<Option<&PodView>, Status> {
        get_or_decode(&self.old, request, request.old)
    }
}

fn get_or_decode<'c>(
    cell: &'c OnceCell<PodView>,
    request: &Request<'_>,
    object: Option<&Value>,
) -> Result<Option<&'c PodView>, Status> {
    if let (None, Some(object)) = (cell.get(), object) {
        let pod = request.decode(object, PodView::decode)?;
        return Ok(Some(cell.get_or_init(|| pod)));
    }
    Ok(cell.get())
}
