//! Resolves the references of a Pod and its containers to ResourceClaims.

use k8s_openapi::api::core::v1::{Container, ContainerExtendedResourceRequest, Pod, PodResourceClaim};
use kubelet_base::pod::PodExt;
use plugin_api::dra::Device;

use crate::devices::checkpoint::{Checkpoint, Claim};

/// A ResourceClaim that a Pod needs.
pub(super) struct Reference<'a> {
    pub name: &'a str,
    /// Whether it was generated for the Pod, which must therefore own it.
    pub is_generated: bool,
}

/// The Pod's status does not name the claim for a template yet.
#[derive(Debug, thiserror::Error)]
#[error("pod \"{0}\": ResourceClaim not created yet")]
pub struct NotCreated(String);

/// The part of a prepared claim that one container uses.
pub(in crate::devices) struct ContainerRequest<'a> {
    pub claim: &'a Claim,
    /// `None` selects all requests of the claim.
    request: Option<&'a str>,
    /// Its name in `allocatedResourcesStatus`. An extended resource has none.
    pub status_name: Option<String>,
}

impl<'a> ContainerRequest<'a> {
    /// Returns each device with the name of its driver.
    pub fn devices(&self) -> impl Iterator<Item = (&'a str, &'a Device)> + use<'a> {
        let request = self.request;
        let by_driver = self.claim.devices.iter().flatten();
        let all = by_driver.flat_map(|(driver, devices)| devices.iter().map(move |device| (driver.as_str(), device)));
        all.filter(move |(_, device)| {
            // A driver may report the subrequest that was chosen, as `REQUEST/SUBREQUEST`.
            let is_match = |name: &String| Some(name.as_str()) == request || name.split('/').next() == request;
            request.is_none() || device.request_names.is_empty() || device.request_names.iter().any(is_match)
        })
    }
}

/// Returns all claims of the Pod, including those that no container uses.
pub(super) fn references(pod: &Pod) -> Result<Vec<Reference<'_>>, NotCreated> {
    let declared = declared(pod).iter().filter_map(|claim| resolve(pod, claim).transpose());
    let extended = extended_claim(pod).map(|name| Ok(Reference { name, is_generated: false }));
    declared.chain(extended).collect()
}

/// Returns the number of claims that the Pod's status names, which only grows.
pub(in crate::devices) fn named_claims(pod: &Pod) -> usize {
    let generated = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_ref());
    generated.map_or(0, Vec::len) + usize::from(extended_claim(pod).is_some())
}

/// Returns whether the scheduler has satisfied a container's extended resource with a claim, instead of a device
/// plugin.
pub fn backs_extended_resource(pod: &Pod, container: &str, resource: &str) -> bool {
    extended_requests(pod, container).any(|mapping| mapping.resource_name == resource)
}

pub(in crate::devices) fn requests<'a>(
    checkpoint: &'a Checkpoint,
    pod: &'a Pod,
    container: &'a Container,
) -> Vec<ContainerRequest<'a>> {
    let prepared =
        |name: &str| checkpoint.claims_of(pod.uid()).map(|(_, claim)| claim).find(|claim| claim.name == name);

    let used = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
    let used = used.filter_map(|used| {
        let declared = declared(pod).iter().find(|declared| declared.name == used.name)?;
        let claim = prepared(resolve(pod, declared).ok()??.name)?;
        let request = used.request.as_deref().filter(|request| !request.is_empty());
        let suffix = request.map(|request| format!("/{request}")).unwrap_or_default();
        Some(ContainerRequest { claim, request, status_name: Some(format!("claim:{}{suffix}", used.name)) })
    });

    let extended = extended_requests(pod, &container.name).filter_map(|mapping| {
        let claim = prepared(extended_claim(pod)?)?;
        Some(ContainerRequest { claim, request: Some(&mapping.request_name), status_name: None })
    });
    used.chain(extended).collect()
}

fn declared(pod: &Pod) -> &[PodResourceClaim] {
    pod.pod_spec().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default()
}

/// Returns `None` if the status says that the template needed no claim.
fn resolve<'a>(pod: &'a Pod, claim: &'a PodResourceClaim) -> Result<Option<Reference<'a>>, NotCreated> {
    if let Some(name) = &claim.resource_claim_name {
        return Ok(Some(Reference { name, is_generated: false }));
    }

    let mut statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let status = statuses.find(|status| status.name == claim.name);
    let status = status.ok_or_else(|| NotCreated(format!("{}/{}", pod.namespace(), pod.name())))?;
    Ok(status.resource_claim_name.as_deref().map(|name| Reference { name, is_generated: true }))
}

fn extended_claim(pod: &Pod) -> Option<&str> {
    Some(&pod.status.as_ref()?.extended_resource_claim_status.as_ref()?.resource_claim_name)
}

fn extended_requests<'a>(
    pod: &'a Pod,
    container: &'a str,
) -> impl Iterator<Item = &'a ContainerExtendedResourceRequest> {
    let status = pod.status.iter().flat_map(|status| &status.extended_resource_claim_status);
    status.flat_map(|status| &status.request_mappings).filter(move |mapping| mapping.container_name == container)
}
