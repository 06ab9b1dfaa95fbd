//! Looks up the PV behind a PVC-backed volume.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kube::{Api, Client};
use kubelet_base::{pod::PodExt, volume_source::VolumeSource};

/// The reason that a PVC cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("failed to fetch PVC from API server: {0}")]
    GetClaim(#[source] kube::Error),
    #[error("PVC {namespace}/{claim} was not created for pod {namespace}/{pod} (pod is not owner)")]
    NotOwner { namespace: String, claim: String, pod: String },
    #[error("PVC is not bound")]
    NotBound,
    #[error("failed to fetch PV {name} from API server: {source}")]
    GetVolume { name: String, source: Box<kube::Error> },
    #[error("failed to mount persistent volume {0}: only csi, hostPath, local and nfs volumes are supported")]
    UnsupportedVolume(String),
    #[error("failed to map persistent volume {0}: only csi and local volumes support volumeMode Block")]
    UnsupportedBlock(String),
}

/// Returns the PVC `name` of a Pod's volume, and the PV that it is bound to.
pub(super) async fn fetch(
    client: &Client,
    pod: &Pod,
    volume: &Volume,
    name: &str,
) -> Result<(PersistentVolumeClaim, PersistentVolume), ClaimError> {
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), pod.namespace());
    let claim = claims.get(name).await.map_err(ClaimError::GetClaim)?;
    let is_owner = claim.metadata.owner_references.iter().flatten().any(|owner| owner.uid == pod.uid());
    if matches!(VolumeSource::of(volume), VolumeSource::Ephemeral) && !is_owner {
        let namespace = pod.namespace().to_owned();
        return Err(ClaimError::NotOwner { namespace, claim: name.to_owned(), pod: pod.name().to_owned() });
    }

    let bound = claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).filter(|name| bound && !name.is_empty());
    let name = name.ok_or(ClaimError::NotBound)?;

    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    let volume = volumes.get(&name).await;
    let volume = volume.map_err(|error| ClaimError::GetVolume { name: name.clone(), source: Box::new(error) })?;
    Ok((claim, volume))
}
