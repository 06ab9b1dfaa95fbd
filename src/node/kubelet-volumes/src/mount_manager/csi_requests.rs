//! Translates Kubernetes' description of a volume into the fields of CSI requests.

use std::collections::BTreeMap;

use k8s_openapi::api::{core::v1::CSIPersistentVolumeSource, storage::v1::CSIDriverSpec};
use kubelet_base::pod::PodExt;
use plugin_api::csi::{AccessMode, Capability, Mode, MountVolume, VolumeCapability};

use super::VolumeSpec;

/// Builds the volume capability for a driver that `supports` some node capabilities.
pub(super) fn capability(
    spec: &VolumeSpec,
    source: &CSIPersistentVolumeSource,
    supports: impl Fn(Capability) -> bool,
) -> VolumeCapability {
    // As upstream, only the PV's first access mode counts.
    let mode = match (spec.access_modes.first().map(String::as_str), supports(Capability::SingleNodeMultiWriter)) {
        (Some("ReadWriteMany"), _) => Mode::MultiNodeMultiWriter,
        (Some("ReadOnlyMany"), _) => Mode::MultiNodeReaderOnly,
        (Some("ReadWriteOncePod"), true) => Mode::SingleNodeSingleWriter,
        (_, true) => Mode::SingleNodeMultiWriter,
        (_, false) => Mode::SingleNodeWriter,
    };

    let group = spec.pod.pod_spec().and_then(|pod| pod.security_context.as_ref()?.fs_group);
    let group = group.filter(|_| supports(Capability::VolumeMountGroup));
    VolumeCapability {
        block: spec.is_block.then_some(()),
        mount: (!spec.is_block).then(|| MountVolume {
            fs_type: source.fs_type.clone().unwrap_or_default(),
            mount_flags: spec.mount_options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        }),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

/// Builds the volume context of `NodePublishVolume`. The Pod's identity overrides attributes, which its author can set.
pub(super) fn volume_context(
    spec: &VolumeSpec,
    source: &CSIPersistentVolumeSource,
    driver: &CSIDriverSpec,
) -> BTreeMap<String, String> {
    let mut context = source.volume_attributes.clone().unwrap_or_default();
    if driver.pod_info_on_mount == Some(true) {
        let account = spec.pod.pod_spec().and_then(|pod| pod.service_account_name.as_deref());
        let info = [
            ("pod.name", spec.pod.name()),
            ("pod.namespace", spec.pod.namespace()),
            ("pod.uid", spec.pod.uid()),
            ("serviceAccount.name", account.unwrap_or_default()),
            ("ephemeral", if spec.claim.is_none() { "true" } else { "false" }),
        ];
        context.extend(info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned())));
    }
    context
}

/// Returns whether the driver's `fsGroupPolicy` lets the kubelet change the volume's ownership.
pub(super) fn allows_fs_group(spec: &VolumeSpec, source: &CSIPersistentVolumeSource, driver: &CSIDriverSpec) -> bool {
    match driver.fs_group_policy.as_deref() {
        Some("None") => false,
        Some("File") => true,
        _read_write_once_with_fs_type => {
            source.fs_type.as_ref().is_some_and(|name| !name.is_empty())
                && (spec.has_access_mode("ReadWriteOnce") || spec.has_access_mode("ReadWriteOncePod"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{from_value, json};

    use super::{super::Source, *};

    fn spec(mode: &str) -> VolumeSpec {
        let pod =
            json!({"metadata": {"namespace": "own"}, "spec": {"containers": [], "securityContext": {"fsGroup": 7}}});
        let spec = VolumeSpec::new(&Arc::new(from_value(pod).expect("a pod")), "v", Source::Csi(Box::default()));
        VolumeSpec { access_modes: vec![mode.to_owned()], ..spec }
    }

    #[test]
    fn access_mode_and_mount_group_depend_on_the_capabilities() {
        for (mode, is_capable, expected) in [
            ("ReadWriteOnce", false, Mode::SingleNodeWriter),
            ("ReadWriteOncePod", false, Mode::SingleNodeWriter),
            ("ReadWriteOnce", true, Mode::SingleNodeMultiWriter),
            ("ReadWriteOncePod", true, Mode::SingleNodeSingleWriter),
            ("ReadOnlyMany", true, Mode::MultiNodeReaderOnly),
            ("ReadWriteMany", false, Mode::MultiNodeMultiWriter),
        ] {
            let capability = capability(&spec(mode), &Default::default(), |_| is_capable);
            assert_eq!(capability.access_mode.expect("a mode").mode(), expected, "{mode}");
            assert_eq!(capability.mount.expect("a mount").volume_mount_group, if is_capable { "7" } else { "" });
        }
    }

    #[test]
    fn attributes_cannot_forge_the_pod_identity() {
        const KEY: &str = "csi.storage.k8s.io/pod.namespace";
        let source = from_value(json!({"volumeAttributes": {KEY: "kube-system"}})).expect("a source");
        let driver = CSIDriverSpec { pod_info_on_mount: Some(true), ..Default::default() };
        assert_eq!(volume_context(&spec("ReadWriteOnce"), &source, &driver)[KEY], "own");
    }

    #[test]
    fn fs_group_follows_the_policy() {
        for (policy, mode, fs_type, expected) in [
            (None, "ReadWriteOnce", "ext4", true),
            (None, "ReadWriteOnce", "", false),
            (None, "ReadWriteMany", "ext4", false),
            (Some("File"), "ReadWriteMany", "", true),
            (Some("None"), "ReadWriteOnce", "ext4", false),
        ] {
            let source = from_value(json!({"fsType": fs_type})).expect("a source");
            let driver = from_value(json!({"fsGroupPolicy": policy})).expect("a driver");
            assert_eq!(allows_fs_group(&spec(mode), &source, &driver), expected, "{policy:?} {mode} {fs_type}");
        }
    }
}
