//! The volume types, and everything that depends on the type of a volume.
//!
//! To add a type, implement [`Setup`] in a module of its own and return a new variant from [`VolumeSource::of`]. No match here has a
//! wildcard, so the compiler lists what remains. The Pod directory is deleted recursively, so a type that mounts persistent data
//! belongs in the [volume manager](crate::volume_manager) instead.

use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    CSIVolumeSource, ConfigMapVolumeSource, DownwardAPIVolumeSource, EmptyDirVolumeSource, HostPathVolumeSource,
    ImageVolumeSource, NFSVolumeSource, PersistentVolumeClaimVolumeSource, Pod, ProjectedVolumeSource,
    SecretVolumeSource, Volume,
};

use super::{
    SetupError,
    empty_dir::{self, EmptyDir},
    host_path::HostPath,
    payload::{self, Payload},
    projected,
};
use crate::{
    context::Context,
    pod::objects::{PodObjects, References},
};

/// The type and settings of a volume. API validation ensures that a [`Volume`] has only one.
#[derive(Debug, Clone, Copy)]
pub enum VolumeSource<'a> {
    /// `configMap`.
    ConfigMap(&'a ConfigMapVolumeSource),
    /// `csi`, an inline ephemeral volume.
    Csi(&'a CSIVolumeSource),
    /// `downwardAPI`.
    DownwardApi(&'a DownwardAPIVolumeSource),
    /// `emptyDir`.
    EmptyDir(&'a EmptyDirVolumeSource),
    /// `ephemeral`, whose PVC is named after the Pod and the volume.
    Ephemeral,
    /// `hostPath`.
    HostPath(&'a HostPathVolumeSource),
    /// `image`.
    Image(&'a ImageVolumeSource),
    /// `nfs`.
    Nfs(&'a NFSVolumeSource),
    /// `persistentVolumeClaim`.
    PersistentVolumeClaim(&'a PersistentVolumeClaimVolumeSource),
    /// `projected`.
    Projected(&'a ProjectedVolumeSource),
    /// `secret`.
    Secret(&'a SecretVolumeSource),
    /// Any other type.
    Unsupported,
}

/// How a volume reaches its containers.
pub(super) enum Plan {
    /// The runtime mounts the image with this reference.
    Image(String),
    /// The kubelet prepares a path on the host.
    Host(Box<dyn Setup>),
    /// The volume has been [resolved](super::resolve) already.
    External,
}

/// The on-disk setup of a validated volume.
pub(super) trait Setup: Send {
    /// Creates or updates the volume at `path` for the `fsGroup` `group`. It must be idempotent, and may block.
    fn apply(self: Box<Self>, path: &Path, group: Option<u32>) -> Result<(), SetupError>;

    /// Returns the volume's path if it is outside the Pod directory.
    fn external_path(&self) -> Option<&Path> {
        None
    }

    /// Returns the contents if the kubelet owns them, which makes every mount of the volume read-only.
    fn files(&self) -> Option<&Payload> {
        None
    }
}

impl<'a> VolumeSource<'a> {
    /// Returns the source that `volume` sets.
    pub fn of(volume: &'a Volume) -> Self {
        let sources = [
            volume.config_map.as_ref().map(Self::ConfigMap),
            volume.csi.as_ref().map(Self::Csi),
            volume.downward_api.as_ref().map(Self::DownwardApi),
            volume.empty_dir.as_ref().map(Self::EmptyDir),
            volume.ephemeral.as_ref().map(|_| Self::Ephemeral),
            volume.host_path.as_ref().map(Self::HostPath),
            volume.image.as_ref().map(Self::Image),
            volume.nfs.as_ref().map(Self::Nfs),
            volume.persistent_volume_claim.as_ref().map(Self::PersistentVolumeClaim),
            volume.projected.as_ref().map(Self::Projected),
            volume.secret.as_ref().map(Self::Secret),
        ];
        sources.into_iter().flatten().next().unwrap_or(Self::Unsupported)
    }

    /// Returns the name of the upstream plugin, without `kubernetes.io/`. It appears in metrics and in the volume's path.
    pub fn plugin_name(self) -> &'static str {
        match self {
            Self::ConfigMap(_) => "configmap",
            Self::Csi(_) => "csi",
            Self::DownwardApi(_) => "downward-api",
            Self::EmptyDir(_) => "empty-dir",
            Self::Ephemeral | Self::PersistentVolumeClaim(_) => "local-volume",
            Self::HostPath(_) => "host-path",
            Self::Image(_) => "image",
            Self::Nfs(_) => "nfs",
            Self::Projected(_) => "projected",
            Self::Secret(_) => "secret",
            Self::Unsupported => "unsupported",
        }
    }

    /// Adds the ConfigMaps and Secrets that the volume needs.
    pub fn add_references(self, references: &mut References) {
        match self {
            Self::ConfigMap(source) => {
                references.config_maps.insert(source.name.clone());
            }
            Self::Csi(source) => {
                references.secrets.extend(source.node_publish_secret_ref.iter().map(|secret| secret.name.clone()))
            }
            Self::Projected(source) => projected::add_references(source, references),
            Self::Secret(source) => references.secrets.extend(source.secret_name.clone()),
            Self::DownwardApi(_)
            | Self::EmptyDir(_)
            | Self::Ephemeral
            | Self::HostPath(_)
            | Self::Image(_)
            | Self::Nfs(_)
            | Self::PersistentVolumeClaim(_)
            | Self::Unsupported => {}
        }
    }

    /// Returns whether the volume must be rewritten when the Pod's labels or annotations change.
    pub fn uses_downward_api(self) -> bool {
        match self {
            Self::DownwardApi(_) => true,
            Self::Projected(source) => projected::uses_downward_api(source),
            Self::ConfigMap(_)
            | Self::Csi(_)
            | Self::EmptyDir(_)
            | Self::Ephemeral
            | Self::HostPath(_)
            | Self::Image(_)
            | Self::Nfs(_)
            | Self::PersistentVolumeClaim(_)
            | Self::Secret(_)
            | Self::Unsupported => false,
        }
    }

    /// Returns whether the volume is a plain directory that the kubelet alone fills, and so can be created on first use.
    pub(super) fn is_deferrable(self) -> bool {
        match self {
            Self::ConfigMap(_) | Self::DownwardApi(_) | Self::Projected(_) | Self::Secret(_) => true,
            Self::EmptyDir(source) => empty_dir::is_on_disk(source),
            Self::Csi(_)
            | Self::Ephemeral
            | Self::HostPath(_)
            | Self::Image(_)
            | Self::Nfs(_)
            | Self::PersistentVolumeClaim(_)
            | Self::Unsupported => false,
        }
    }

    /// Validates the volume and computes its contents, without writing anything. Tokens are requested only with `renew_at`,
    /// which receives their earliest renewal.
    pub(super) async fn plan(
        self,
        context: &Context,
        pod: &Pod,
        objects: &PodObjects,
        renew_at: Option<&mut Option<Timestamp>>,
    ) -> Result<Plan, SetupError> {
        let node = &*context.node.load_full();
        let setup: Box<dyn Setup> = match self {
            Self::ConfigMap(source) => {
                let mode = payload::mode(source.default_mode);
                let optional = source.optional.unwrap_or(false);
                Box::new(payload::config_map(objects, &source.name, optional, source.items.as_deref(), mode)?)
            }
            Self::DownwardApi(source) => {
                let mode = payload::mode(source.default_mode);
                Box::new(payload::downward(pod, source.items.as_deref().unwrap_or_default(), node, mode)?)
            }
            Self::EmptyDir(source) => Box::new(EmptyDir::new(source, pod, node)?),
            Self::HostPath(source) => Box::new(HostPath(source.clone())),
            Self::Image(source) => return Ok(Plan::Image(source.reference.clone().unwrap_or_default())),
            Self::Projected(source) => Box::new(projected::files(context, pod, source, objects, node, renew_at).await?),
            Self::Secret(source) => {
                let mode = payload::mode(source.default_mode);
                let optional = source.optional.unwrap_or(false);
                let name = source.secret_name.as_deref().unwrap_or_default();
                Box::new(payload::secret(objects, name, optional, source.items.as_deref(), mode)?)
            }
            Self::Csi(_) | Self::Ephemeral | Self::Nfs(_) | Self::PersistentVolumeClaim(_) => {
                return Ok(Plan::External);
            }
            Self::Unsupported => return Err(SetupError::Unsupported("this kind of volume")),
        };
        Ok(Plan::Host(setup))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(field: &str, source: Value) -> Volume {
        serde_json::from_value(json!({"name": "v", field: source})).expect("a volume")
    }

    #[test]
    fn each_type_has_its_upstream_plugin_name() {
        for (field, source, expected) in [
            ("configMap", json!({"name": "c"}), "configmap"),
            ("downwardAPI", json!({}), "downward-api"),
            ("emptyDir", json!({}), "empty-dir"),
            ("ephemeral", json!({}), "local-volume"),
            ("hostPath", json!({"path": "/data"}), "host-path"),
            ("image", json!({}), "image"),
            ("persistentVolumeClaim", json!({"claimName": "c"}), "local-volume"),
            ("projected", json!({}), "projected"),
            ("secret", json!({}), "secret"),
            ("csi", json!({"driver": "d"}), "csi"),
            ("nfs", json!({"server": "s", "path": "/"}), "nfs"),
            ("gitRepo", json!({"repository": "r"}), "unsupported"),
        ] {
            assert_eq!(VolumeSource::of(&volume(field, source)).plugin_name(), expected, "{field}");
        }
    }

    #[test]
    fn projected_volume_depends_on_its_projections() {
        let objects =
            volume("projected", json!({"sources": [{"configMap": {"name": "c"}}, {"secret": {"name": "s"}}]}));
        let mut references = References::default();
        VolumeSource::of(&objects).add_references(&mut references);
        assert_eq!(references, References { config_maps: ["c".to_owned()].into(), secrets: ["s".to_owned()].into() });
        assert!(!VolumeSource::of(&objects).uses_downward_api());

        let fields = volume("projected", json!({"sources": [{"downwardAPI": {}}]}));
        assert!(VolumeSource::of(&fields).uses_downward_api());
    }
}
