//! Visitors for the containers and volumes of a typed `PodSpec` (upstream: `pkg/api/v1/pod`).

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, EnvFromSource, EnvVar, EnvVarSource, EphemeralContainer, Lifecycle, PodSpec, Probe,
    SecurityContext, Volume, VolumeProjection,
};

/// The security-relevant fields that `Container` and `EphemeralContainer` have in common.
#[derive(Debug, Clone, Copy)]
pub struct ContainerView<'a> {
    /// The container name, unique within the Pod.
    pub name: &'a str,
    /// Individual environment variables.
    pub env: &'a [EnvVar],
    /// Secrets and ConfigMaps that are imported whole into the environment.
    pub env_from: &'a [EnvFromSource],
    /// Declared ports, including host ports.
    pub ports: &'a [ContainerPort],
    /// The container-level security context, which overrides the Pod-level one.
    pub security_context: Option<&'a SecurityContext>,
    /// The liveness, readiness and startup probes.
    pub probes: [Option<&'a Probe>; 3],
    /// The `postStart` and `preStop` hooks.
    pub lifecycle: Option<&'a Lifecycle>,
}

macro_rules! impl_container_view {
    ($($container:ty),*) => {$(
        impl<'a> From<&'a $container> for ContainerView<'a> {
            fn from(container: &'a $container) -> Self {
                Self {
                    name: &container.name,
                    env: container.env.as_deref().unwrap_or_default(),
                    env_from: container.env_from.as_deref().unwrap_or_default(),
                    ports: container.ports.as_deref().unwrap_or_default(),
                    security_context: container.security_context.as_ref(),
                    probes: [
                        container.liveness_probe.as_ref(),
                        container.readiness_probe.as_ref(),
                        container.startup_probe.as_ref(),
                    ],
                    lifecycle: container.lifecycle.as_ref(),
                }
            }
        }
    )*};
}

impl_container_view!(Container, EphemeralContainer);

impl<'a> ContainerView<'a> {
    /// Iterates over the Secrets that the environment references. Each item is the name of the variable (`None` for
    /// `envFrom`) and the name of the Secret.
    pub fn secret_refs(self) -> impl Iterator<Item = (Option<&'a str>, &'a str)> {
        let keys =
            self.env_sources().filter_map(|(name, source)| Some((Some(name), &source.secret_key_ref.as_ref()?.name)));
        let imports = self.env_from.iter().filter_map(|source| Some((None, &source.secret_ref.as_ref()?.name)));
        keys.chain(imports).map(|(variable, secret)| (variable, secret.as_str()))
    }

    /// Iterates over the names of the ConfigMaps that the environment references.
    pub fn config_map_names(self) -> impl Iterator<Item = &'a str> {
        let keys = self.env_sources().filter_map(|(_, source)| Some(&source.config_map_key_ref.as_ref()?.name));
        let imports = self.env_from.iter().filter_map(|source| Some(&source.config_map_ref.as_ref()?.name));
        keys.chain(imports).map(String::as_str)
    }

    fn env_sources(self) -> impl Iterator<Item = (&'a str, &'a EnvVarSource)> {
        self.env.iter().filter_map(|variable| Some((variable.name.as_str(), variable.value_from.as_ref()?)))
    }
}

/// Iterates over the init, regular and ephemeral containers, in that order (as upstream's `VisitContainers` does).
pub fn all_containers(spec: &PodSpec) -> impl Iterator<Item = ContainerView<'_>> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers).map(ContainerView::from);
    containers.chain(spec.ephemeral_containers.iter().flatten().map(ContainerView::from))
}

/// Iterates over the sources of all projected volumes.
pub fn projections(spec: &PodSpec) -> impl Iterator<Item = &VolumeProjection> {
    let projected = spec.volumes.iter().flatten().filter_map(|volume| volume.projected.as_ref());
    projected.flat_map(|projected| projected.sources.iter().flatten())
}

/// Iterates over the names of the Secrets that image pulls, the environment, `secret` and `projected` volumes, and
/// volume plugins reference.
pub fn secret_names(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let pull_secrets = spec.image_pull_secrets.iter().flatten().map(|secret| secret.name.as_str());
    let environment = all_containers(spec).flat_map(ContainerView::secret_refs).map(|(_, secret)| secret);
    let volumes = spec.volumes.iter().flatten().flat_map(volume_secret_names);
    let projected = projections(spec).filter_map(|source| Some(source.secret.as_ref()?.name.as_str()));
    pull_secrets.chain(environment).chain(volumes).chain(projected)
}

fn volume_secret_names(volume: &Volume) -> impl Iterator<Item = &str> {
    let plugin_refs = [
        volume.cephfs.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.csi.as_ref().and_then(|source| source.node_publish_secret_ref.as_ref()),
        volume.cinder.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.flex_volume.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.iscsi.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.rbd.as_ref().and_then(|source| source.secret_ref.as_ref()),
        // k8s-openapi decodes an absent `scaleIO.secretRef` as one with an empty name.
        volume.scale_io.as_ref().map(|source| &source.secret_ref).filter(|secret| !secret.name.is_empty()),
        volume.storageos.as_ref().and_then(|source| source.secret_ref.as_ref()),
    ];

    let mounted = volume.secret.as_ref().map(|source| source.secret_name.as_deref().unwrap_or_default());
    let azure_file = volume.azure_file.as_ref().map(|source| source.secret_name.as_str());
    mounted.into_iter().chain(azure_file).chain(plugin_refs.into_iter().flatten().map(|secret| secret.name.as_str()))
}

/// Iterates over the names of the ConfigMaps that the environment and `configMap` and `projected` volumes reference.
pub fn config_map_names(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let environment = all_containers(spec).flat_map(ContainerView::config_map_names);
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| Some(volume.config_map.as_ref()?.name.as_str()));
    let projected = projections(spec).filter_map(|source| Some(source.config_map.as_ref()?.name.as_str()));
    environment.chain(volumes).chain(projected)
}
