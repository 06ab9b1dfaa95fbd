//! The fields of an OCI image config that the store uses. Unknown fields are ignored.

use std::collections::BTreeMap;

use oci::Platform;
use serde::Deserialize;

/// An OCI image config. An artifact's config has few or none of these fields.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct ImageConfig {
    #[serde(flatten)]
    pub platform: Platform,
    pub config: Option<ContainerDefaults>,
    pub rootfs: Option<RootFs>,
    pub history: Option<Vec<BuildStep>>,
}

/// An entry of an image's build history.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct BuildStep {
    pub created_by: Option<String>,
}

/// The diff IDs of an image's layers.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct RootFs {
    pub diff_ids: Option<Vec<String>>,
}

/// The `config` section of an OCI image config.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerDefaults {
    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    pub env: Option<Vec<String>>,
    pub working_dir: Option<String>,
    pub user: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub stop_signal: Option<String>,
}
