//! Resolves PVC-backed volumes to host directories: `hostPath` PVs, `local` PVs and provisioned local volumes.

use std::{collections::BTreeSet, sync::Arc};

use component_helpers::local_volumes::{PROVISIONED_BY, PROVISIONER};
use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod, Volume,
};
use kube::{Api, Client};

use super::{LocalVolumes, VolumeError, ownership::Owners};
use crate::pod::traits::PodExt;

/// Returns `pod` with its PVC volumes replaced by `hostPath` volumes, and the names of those that are read-only.
///
/// # Errors
/// Fails on the first PVC that is not bound to a volume that this node can mount.
pub async fn with_claims(
    client: &Client,
    local: &LocalVolumes,
    pod: &Arc<Pod>,
) -> Result<(Arc<Pod>, BTreeSet<String>), VolumeError> {
    let mut read_only = BTreeSet::new();
    let volumes = pod.pod_spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    if volumes.iter().all(|volume| claim(pod, volume).is_none()) {
        return Ok((pod.clone(), read_only));
    }

    let mut resolved = (**pod).clone();
    for volume in resolved.spec.iter_mut().flat_map(|spec| spec.volumes.iter_mut().flatten()) {
        let Some(name) = claim(pod, volume) else { continue };
        let dir = resolve_claim(client, local, pod, volume, &name).await;
        let dir = dir.map_err(|cause| VolumeError { volume: volume.name.clone(), cause })?;
        if volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true)) {
            read_only.insert(volume.name.clone());
        }
        *volume = Volume { name: volume.name.clone(), host_path: Some(dir), ..Default::default() };
    }
    Ok((Arc::new(resolved), read_only))
}

/// Returns the name of the PVC behind a volume, if there is one.
pub fn claim(pod: &Pod, volume: &Volume) -> Option<String> {
    let own = volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name));
    volume.persistent_volume_claim.as_ref().map(|claim| claim.claim_name.clone()).or(own)
}

async fn resolve_claim(
    client: &Client,
    local: &LocalVolumes,
    pod: &Pod,
    volume: &Volume,
    name: &str,
) -> Result<HostPathVolumeSource, String> {
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), pod.namespace());
    let claim = claims.get(name).await.map_err(|error| format!("failed to fetch PVC from API server: {error}"))?;
    let owners = claim.metadata.owner_references.iter().flatten();
    if volume.ephemeral.is_some() && !owners.clone().any(|owner| owner.uid == pod.uid()) {
        let (namespace, pod) = (pod.namespace(), pod.name());
        return Err(format!("PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"));
    }

    let bound = claim.status.is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let name = claim.spec.and_then(|spec| spec.volume_name).filter(|name| bound && !name.is_empty());
    let name = name.ok_or("PVC is not bound")?;
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    let volume = volumes.get(&name).await;
    let volume = volume.map_err(|error| format!("failed to fetch PV {name} from API server: {error}"))?;
    let provisioner = volume.metadata.annotations.as_ref().and_then(|annotations| annotations.get(PROVISIONED_BY));
    let is_local_provisioner = provisioner.is_some_and(|name| name == PROVISIONER);
    let mut source = source(&volume.spec.unwrap_or_default()).ok_or_else(|| {
        format!("failed to mount persistent volume {name}: only hostPath and local filesystem volumes are supported")
    })?;
    if is_local_provisioner {
        let dir = local.ensure_dir(&source.path, Owners::applicable(pod).group).await?;
        source.path = dir.to_string_lossy().into_owned();
    }
    Ok(source)
}

fn source(volume: &PersistentVolumeSpec) -> Option<HostPathVolumeSource> {
    if volume.volume_mode.as_deref() == Some("Block") {
        return None;
    }
    // The directory of a `local` PV must already exist.
    let local = volume.local.as_ref();
    let local =
        local.map(|local| HostPathVolumeSource { path: local.path.clone(), type_: Some("Directory".to_owned()) });
    volume.host_path.clone().or(local)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_host_path_and_local_filesystems_are_supported() {
        let found = |spec: Value| source(&serde_json::from_value(spec).expect("a volume")).map(|source| source.path);
        assert_eq!(found(json!({"hostPath": {"path": "/a"}})).as_deref(), Some("/a"));
        assert_eq!(found(json!({"local": {"path": "/b"}})).as_deref(), Some("/b"));
        assert_eq!(found(json!({"local": {"path": "/dev/sda"}, "volumeMode": "Block"})), None);
        assert_eq!(found(json!({"nfs": {"path": "/c", "server": "s"}})), None);
    }

    #[test]
    fn ephemeral_volume_claim_is_named_after_pod() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}})).expect("a pod");
        let named = |volume: Value| claim(&pod, &serde_json::from_value(volume).expect("a volume"));
        assert_eq!(named(json!({"name": "v", "ephemeral": {}})).as_deref(), Some("p-v"));
        assert_eq!(named(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}})).as_deref(), Some("c"));
        assert_eq!(named(json!({"name": "v", "emptyDir": {}})), None);
    }
}
