//! The volumes whose data is outside the Pod directory and must be resolved first: PVCs, and inline CSI and NFS
//! volumes.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use component_base::blocking;
use component_helpers::{
    expansion::storage_bytes,
    local_volumes::{IMAGE_SUFFIX, PROVISIONED_BY, PROVISIONER},
};
use k8s_openapi::api::core::v1::{HostPathVolumeSource, PersistentVolumeSpec, Pod, Volume};
use kube::ResourceExt as _;
use kubelet_base::{
    events::Severity,
    pod::PodExt,
    volume_source::{self, VolumeSource, specified},
};

use super::{
    FsGroup, HostVolume, PodVolumes, SetupError, VolumeError, VolumeManager,
    claims::{self, ClaimError},
    host_path,
    mount_manager::{Mount, Source, VolumeSpec},
    ownership::Owners,
    uses,
};

/// A volume that containers can use.
#[derive(Debug, Clone)]
pub struct ExternalVolume {
    pub host: HostVolume,
    /// Whether the path is a block device.
    pub is_block: bool,
    /// Whether it is a block device, or a `hostPath` or `local` PV that the built-in provisioner has not created.
    pub is_host_access: bool,
    /// Set if the mount manager mounts it. Any access to such a volume may hang.
    pub mount: Option<Arc<Mount>>,
}

/// External volumes by their name in the Pod.
pub type ExternalVolumes = BTreeMap<String, ExternalVolume>;

/// The kinds of PV that a node can use.
#[derive(Debug)]
enum Backing {
    HostPath(HostPathVolumeSource),
    /// A directory, a block device, or a provisioned image.
    Local(String),
    Mounted(Source),
}

impl PodVolumes {
    /// Adds the result of [`resolve`].
    pub fn add_external(&mut self, external: ExternalVolumes) {
        let filesystems = external.iter().filter(|(_, volume)| !volume.is_block);
        self.volumes.extend(filesystems.map(|(name, volume)| (name.clone(), volume.host.clone())));
        self.external = external;
    }

    /// Returns the named volume's mount, if the mount manager mounts it.
    pub fn mount(&self, name: &str) -> Option<&Mount> {
        self.external.get(name)?.mount.as_deref()
    }
}

/// Returns whether any volume of the Pod is a directory or a device of the host, or `None` if that depends on PVs and `volumes` is
/// `None`. An ephemeral container can use a volume later, so a PVC that was not resolved counts.
pub fn has_host_volume(pod: &Pod, volumes: Option<&PodVolumes>) -> Option<bool> {
    if specified(pod).iter().any(|volume| volume.host_path.is_some()) {
        return Some(true);
    }

    for volume in specified(pod).iter().filter(|volume| volume_source::claim(pod, volume).is_some()) {
        if volumes?.external.get(&volume.name).is_none_or(|resolved| resolved.is_host_access) {
            return Some(true);
        }
    }
    Some(false)
}

/// Adds the external volumes that a Pod uses to those already in `volumes`, and waits until all are mounted.
/// `is_running` is set if it has containers already.
///
/// # Errors
/// Fails on the first volume that cannot be resolved. Failed mounts are retried and reported by the mount manager.
pub async fn resolve(
    manager: &Arc<VolumeManager>,
    pod: &Arc<Pod>,
    mut volumes: ExternalVolumes,
    is_running: bool,
) -> Result<ExternalVolumes, VolumeError> {
    for volume in uses::used_volumes(pod) {
        let name = &volume.name;
        if volumes.contains_key(name) {
            continue;
        }

        let resolved = match (VolumeSource::of(volume), volume_source::claim(pod, volume)) {
            (_, Some(claim)) => Box::pin(resolve_claim(manager, pod, volume, claim, is_running)).await,
            (VolumeSource::Csi(csi), _) => {
                mount(manager, VolumeSpec::new(pod, name, Source::inline_csi(pod, name, csi)))
            }
            (VolumeSource::Nfs(nfs), _) => mount(manager, VolumeSpec::new(pod, name, Source::Nfs(nfs.clone()))),
            _ => continue,
        };

        let mut resolved = resolved.map_err(|source| VolumeError { volume: name.clone(), source })?;
        resolved.host.read_only |= is_read_only_claim(volume);
        volumes.insert(name.clone(), resolved);
    }

    for mount in volumes.values().filter_map(|volume| volume.mount.as_ref()) {
        mount.ready().await;
    }
    Ok(volumes)
}

fn is_read_only_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true))
}

fn mount(manager: &Arc<VolumeManager>, spec: VolumeSpec) -> Result<ExternalVolume, SetupError> {
    let VolumeSpec { read_only, is_block, .. } = spec;
    let mount = manager.request_mount(spec)?;
    let host = HostVolume { path: mount.path().to_owned(), read_only };
    Ok(ExternalVolume { host, is_block, is_host_access: false, mount: Some(mount) })
}

async fn resolve_claim(
    manager: &Arc<VolumeManager>,
    pod: &Arc<Pod>,
    volume: &Volume,
    claim_name: String,
    is_running: bool,
) -> Result<ExternalVolume, SetupError> {
    let (claim, pv) = claims::fetch(&manager.node.client, pod, volume, &claim_name).await?;
    let is_provisioned = pv.annotations().get(PROVISIONED_BY).is_some_and(|name| name == PROVISIONER);
    let name = pv.name_any();
    let pv = pv.spec.unwrap_or_default();
    let is_block = is_block(&pv);
    uses::check_mode(pod, &volume.name, is_block).map_err(SetupError::VolumeMode)?;

    // A Pod that names a PVC twice gets one mount.
    let mut references =
        specified(pod).iter().filter(|other| volume_source::claim(pod, other).as_ref() == Some(&claim_name));
    let read_only = references.all(is_read_only_claim);
    let is_host_access = is_host_access(&pv, is_provisioned);
    let on_host = |path| ExternalVolume { host: HostVolume { path, read_only }, is_block, is_host_access, mount: None };
    let report_lost = |error| {
        if let SetupError::Lost(_) = error {
            manager.node.recorder.claim(&claim, Severity::Warning, "VolumeDataMissing", error.to_string());
        }
        error
    };

    let source = match backing(&name, &pv)? {
        Backing::Mounted(source) => source,
        Backing::Local(path) if is_provisioned && path.ends_with(IMAGE_SUFFIX) => {
            // The PV's capacity may include an expansion for which there is no space.
            let bytes = storage_bytes(claim.status.as_ref().and_then(|status| status.capacity.as_ref()));
            Source::Image {
                path: manager.local.image_path(&path).await.map_err(report_lost)?,
                bytes: bytes.unsigned_abs(),
            }
        }
        Backing::HostPath(source) => {
            return check_type(source.path, source.type_.unwrap_or_default()).await.map(on_host);
        }
        Backing::Local(path) if is_block => return check_type(path, "BlockDevice".to_owned()).await.map(on_host),
        Backing::Local(path) if !is_provisioned && check_type(path.clone(), "BlockDevice".to_owned()).await.is_ok() => {
            let fs_type = pv.local.as_ref().and_then(|local| local.fs_type.clone());
            Source::Device { path: path.into(), fs_type: fs_type.filter(|name| !name.is_empty()) }
        }
        Backing::Local(path) => {
            let dir = if is_provisioned {
                manager.local.ensure_dir(&path, Owners::applicable(pod).group).await.map_err(report_lost)?
            } else {
                check_type(path, "Directory".to_owned()).await?
            };
            let group = FsGroup::of(pod).filter(|_| !read_only && !is_running);
            use_directory(manager, pod, dir.clone(), group).await?;
            return Ok(on_host(dir));
        }
    };

    let mut spec = VolumeSpec::new(pod, &name, source);
    spec.claim = Some(claim_name);
    spec.is_block = is_block;
    spec.read_only |= read_only;
    spec.access_modes = pv.access_modes.unwrap_or_default();
    spec.mount_options = pv.mount_options.unwrap_or_default();
    Ok(ExternalVolume { is_host_access, ..mount(manager, spec)? })
}

/// The annotation of the provisioner confines only a `local` path to its directory.
fn is_host_access(pv: &PersistentVolumeSpec, is_provisioned: bool) -> bool {
    is_block(pv) || pv.host_path.is_some() || (pv.local.is_some() && !is_provisioned)
}

fn is_block(pv: &PersistentVolumeSpec) -> bool {
    pv.volume_mode.as_deref() == Some("Block")
}

fn backing(name: &str, pv: &PersistentVolumeSpec) -> Result<Backing, ClaimError> {
    match pv {
        PersistentVolumeSpec { csi: Some(csi), .. } => Ok(Backing::Mounted(Source::Csi(Box::new(csi.clone())))),
        PersistentVolumeSpec { local: Some(local), .. } => Ok(Backing::Local(local.path.clone())),
        _ if is_block(pv) => Err(ClaimError::UnsupportedBlock(name.to_owned())),
        PersistentVolumeSpec { nfs: Some(nfs), .. } => Ok(Backing::Mounted(Source::Nfs(nfs.clone()))),
        PersistentVolumeSpec { host_path: Some(source), .. } => Ok(Backing::HostPath(source.clone())),
        _ => Err(ClaimError::UnsupportedVolume(name.to_owned())),
    }
}

async fn check_type(path: String, kind: String) -> Result<PathBuf, SetupError> {
    let path = PathBuf::from(path);
    blocking::run(move || host_path::check_type(&path, &kind).map(|()| path)).await
}

async fn use_directory(
    manager: &VolumeManager,
    pod: &Pod,
    dir: PathBuf,
    group: Option<FsGroup>,
) -> Result<(), SetupError> {
    if let Some(group) = group.filter(|_| !manager.directory_users.is_in_use(&dir)) {
        let root = dir.clone();
        blocking::run(move || group.apply(&root)).await.map_err(SetupError::io(&dir))?;
    }
    manager.directory_users.add(PodExt::uid(pod), dir);
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_provisioned_and_remote_persistent_volumes_are_no_host_access() {
        for (spec, is_provisioned, expected) in [
            (json!({"local": {"path": "/a"}}), true, false),
            (json!({"csi": {"driver": "d", "volumeHandle": "h"}}), false, false),
            (json!({"local": {"path": "/a"}}), false, true),
            (json!({"hostPath": {"path": "/a"}}), true, true),
            (json!({"local": {"path": "/dev/sda"}, "volumeMode": "Block"}), true, true),
        ] {
            let pv = serde_json::from_value(spec.clone()).expect("a volume");
            assert_eq!(is_host_access(&pv, is_provisioned), expected, "{spec}");
        }
    }

    #[test]
    fn host_access_of_a_claim_is_known_only_after_it_is_resolved() {
        let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}});
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [], "volumes": [claim]}})).expect("a Pod");
        let mut volumes = PodVolumes::default();
        assert_eq!(has_host_volume(&pod, None), None);
        assert_eq!(has_host_volume(&pod, Some(&volumes)), Some(true), "no container uses it yet");

        let host = HostVolume { path: "/a".into(), read_only: false };
        let resolved = ExternalVolume { host, is_block: false, is_host_access: false, mount: None };
        volumes.add_external([("data".to_owned(), resolved)].into());
        assert_eq!(has_host_volume(&pod, Some(&volumes)), Some(false));
    }

    #[test]
    fn unsupported_persistent_volumes_are_rejected() {
        let backing = |spec: Value| backing("pv", &serde_json::from_value(spec).expect("a volume"));
        assert!(
            matches!(backing(json!({"hostPath": {"path": "/a"}})), Ok(Backing::HostPath(source)) if source.path == "/a")
        );
        assert!(
            matches!(backing(json!({"local": {"path": "/b"}, "volumeMode": "Block"})), Ok(Backing::Local(path)) if path == "/b")
        );
        assert!(matches!(backing(json!({"nfs": {}})), Ok(Backing::Mounted(Source::Nfs(_)))));
        assert!(matches!(backing(json!({"nfs": {}, "volumeMode": "Block"})), Err(ClaimError::UnsupportedBlock(_))));
        assert!(matches!(backing(json!({"iscsi": {}})), Err(ClaimError::UnsupportedVolume(_))));
    }
}
