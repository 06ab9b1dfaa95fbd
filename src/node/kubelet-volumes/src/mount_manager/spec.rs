//! The description of a volume to mount, and the paths at which it is mounted.

use std::{path::PathBuf, sync::Arc};

use component_helpers::attachments::unique_volume_name;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, CSIVolumeSource, NFSVolumeSource, Pod, SecretReference};
use kubelet_base::{NodeContext, pod::PodExt};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The directory for the mount points of NFS exports, images and devices, in the kubelet's root directory.
pub const MOUNTS_DIR: &str = "mounts";

/// A volume as one Pod uses it.
#[derive(Debug, Clone)]
pub struct VolumeSpec {
    pub pod: Arc<Pod>,
    /// The name of the PV, or of an inline volume in the Pod.
    pub name: String,
    /// The name of the PVC. An inline volume has none.
    pub claim: Option<String>,
    pub source: Source,
    pub is_block: bool,
    pub read_only: bool,
    pub access_modes: Vec<String>,
    pub mount_options: Vec<String>,
}

/// The provider of a volume.
#[derive(Debug, Clone)]
pub enum Source {
    Csi(Box<CSIPersistentVolumeSource>),
    Nfs(NFSVolumeSource),
    /// A filesystem image, which is created with this size on first use.
    Image {
        path: PathBuf,
        bytes: u64,
    },
    /// A block device with a filesystem, or a blank one.
    Device {
        path: PathBuf,
        fs_type: Option<String>,
    },
}

/// Identifies a volume on the node. It is a part of the [record](super::record)'s format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum VolumeId {
    Csi {
        driver: String,
        handle: String,
    },
    Nfs {
        server: String,
        path: String,
    },
    /// A local PV with a filesystem of its own, in an image or on a device.
    Image {
        name: String,
    },
}

/// The identity and paths of a mount. It is a part of the [record](super::record)'s format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Location {
    pub pod_uid: String,
    /// [`VolumeSpec::name`].
    pub name: String,
    pub volume: VolumeId,
    /// The path that containers mount.
    pub target: PathBuf,
    /// The node-wide mount point, if the volume can have one.
    pub staging: Option<PathBuf>,
}

impl Location {
    /// Returns how many directories above the target are specific to its Pod or volume. Higher ones must never be
    /// removed, because drivers bind-mount them.
    pub fn target_parents(&self) -> usize {
        if self.is_csi_filesystem() { 4 } else { 1 }
    }

    /// Like [`Self::target_parents`], for the staging path.
    pub fn staging_parents(&self) -> usize {
        usize::from(self.is_csi_filesystem())
    }

    fn is_csi_filesystem(&self) -> bool {
        matches!(self.volume, VolumeId::Csi { .. }) && self.target.ends_with("mount")
    }
}

impl VolumeId {
    /// Returns the name of a CSI volume in the Node's status.
    pub fn unique_name(&self) -> Option<String> {
        match self {
            Self::Csi { driver, handle } => Some(unique_volume_name(driver, handle)),
            Self::Nfs { .. } | Self::Image { .. } => None,
        }
    }
}

impl Source {
    /// Converts an inline ephemeral volume. Its handle is derived from the Pod and the volume's name.
    pub fn inline_csi(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Self {
        let secret = source.node_publish_secret_ref.as_ref();
        Self::Csi(Box::new(CSIPersistentVolumeSource {
            driver: source.driver.clone(),
            volume_handle: format!("csi-{}", sha256(&format!("{}{name}", pod.uid()))),
            fs_type: source.fs_type.clone(),
            read_only: source.read_only,
            volume_attributes: source.volume_attributes.clone(),
            node_publish_secret_ref: secret.map(|secret| SecretReference {
                name: Some(secret.name.clone()),
                namespace: pod.metadata.namespace.clone(),
            }),
            ..Default::default()
        }))
    }

    fn is_read_only(&self) -> bool {
        match self {
            Self::Csi(source) => source.read_only == Some(true),
            Self::Nfs(source) => source.read_only == Some(true),
            Self::Image { .. } | Self::Device { .. } => false,
        }
    }
}

impl VolumeSpec {
    /// Describes an inline filesystem volume. A PV sets further fields.
    pub fn new(pod: &Arc<Pod>, name: &str, source: Source) -> Self {
        Self {
            pod: pod.clone(),
            name: name.to_owned(),
            claim: None,
            read_only: source.is_read_only(),
            source,
            is_block: false,
            access_modes: vec!["ReadWriteOnce".to_owned()],
            mount_options: Vec::new(),
        }
    }

    pub(super) fn has_access_mode(&self, mode: &str) -> bool {
        self.access_modes.iter().any(|own| own == mode)
    }

    pub(super) fn location(&self, node: &NodeContext) -> Location {
        let name = &self.name;
        let uid = self.pod.uid();
        let own_dir = node.root_dir.join(MOUNTS_DIR);
        let own_target = own_dir.join("pods").join(uid).join(name);

        let (volume, target, staging) = match &self.source {
            Source::Nfs(nfs) => {
                (VolumeId::Nfs { server: nfs.server.clone(), path: nfs.path.clone() }, own_target, None)
            }
            Source::Image { .. } | Source::Device { .. } => {
                (VolumeId::Image { name: name.clone() }, own_target, Some(own_dir.join("plugins").join(name)))
            }
            // These are upstream's paths, which drivers and backup tools parse.
            Source::Csi(csi) => {
                let volume = VolumeId::Csi { driver: csi.driver.clone(), handle: csi.volume_handle.clone() };
                let plugin_dir = node.kubelet_dir.join("plugins/kubernetes.io/csi");
                if self.is_block {
                    let devices = plugin_dir.join("volumeDevices");
                    (volume, devices.join("publish").join(name).join(uid), Some(devices.join("staging").join(name)))
                } else {
                    let target = node.kubelet_dir.join(format!("pods/{uid}/volumes/kubernetes.io~csi/{name}/mount"));
                    let staging = plugin_dir.join(&csi.driver).join(sha256(&csi.volume_handle)).join("globalmount");
                    (volume, target, self.claim.is_some().then_some(staging))
                }
            }
        };
        Location { pod_uid: uid.to_owned(), name: name.clone(), volume, target, staging }
    }
}

pub(super) fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}
