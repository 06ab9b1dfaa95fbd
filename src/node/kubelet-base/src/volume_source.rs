//! The volume types, and the API objects that each depends on.

use k8s_openapi::api::core::v1::{
    CSIVolumeSource, ConfigMapVolumeSource, DownwardAPIVolumeSource, EmptyDirVolumeSource, HostPathVolumeSource,
    ImageVolumeSource, NFSVolumeSource, PersistentVolumeClaimVolumeSource, Pod, ProjectedVolumeSource,
    SecretVolumeSource, Volume,
};

use crate::{objects::References, pod::PodExt};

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

    /// Returns the name of the upstream plugin, without `kubernetes.io/`. It appears in metrics and in the volume's
    /// path.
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
            Self::Projected(source) => {
                for projection in source.sources.iter().flatten() {
                    references.config_maps.extend(projection.config_map.iter().map(|source| source.name.clone()));
                    references.secrets.extend(projection.secret.iter().map(|source| source.name.clone()));
                }
            }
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
            Self::Projected(source) => {
                source.sources.iter().flatten().any(|projection| projection.downward_api.is_some())
            }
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
}

/// Returns the volumes in the Pod's spec.
pub fn specified(pod: &Pod) -> &[Volume] {
    pod.pod_spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

/// Returns the source of each volume in the Pod's spec.
pub fn sources(pod: &Pod) -> impl Iterator<Item = VolumeSource<'_>> {
    specified(pod).iter().map(VolumeSource::of)
}

/// Returns the name of the PVC behind a volume, if there is one.
pub fn claim(pod: &Pod, volume: &Volume) -> Option<String> {
    match VolumeSource::of(volume) {
        VolumeSource::PersistentVolumeClaim(claim) => Some(claim.claim_name.clone()),
        VolumeSource::Ephemeral => Some(format!("{}-{}", pod.name(), volume.name)),
        _ => None,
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

    #[test]
    fn ephemeral_volume_claim_is_named_after_pod() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}})).expect("a pod");
        let named = |volume: Value| claim(&pod, &serde_json::from_value(volume).expect("a volume"));
        assert_eq!(named(json!({"name": "v", "ephemeral": {}})).as_deref(), Some("p-v"));
        assert_eq!(named(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}})).as_deref(), Some("c"));
        assert_eq!(named(json!({"name": "v", "emptyDir": {}})), None);
    }
}
