//! The settings that the agent passes to the runtime process.

use std::path::PathBuf;

use fs_utils::disk_budget::DiskBudget;
use serde::{Deserialize, Serialize};

/// The settings of `coracle runtime serve`, apart from its directory and sockets.
///
/// The agent passes them as JSON on the command line, which every user can read, so a secret belongs in a file that a field names. The
/// agent replaces a running runtime if a field or the content of such a file has changed, unless the field says otherwise.
///
/// During an upgrade an old agent can start the new binary, so a field is never removed, and a renamed one keeps an alias.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct RuntimeConfig {
    /// The CIDRs for Pod IPs, comma-separated, until the kubelet sends the Node's. A change does not replace the runtime.
    pub pod_cidr: Option<String>,
    /// The MTU of Pod links, which selects the kernel datapath.
    pub kernel_pod_mtu: Option<u32>,
    /// The CNI plugins that connect Pods instead of a built-in datapath.
    pub network_plugins: Option<NetworkPlugins>,
    /// The registries to access over plain HTTP, as `HOST` or `HOST:PORT`.
    pub insecure_registries: Vec<String>,
    /// Additional CA certificates (PEM) to trust for registries.
    pub registry_ca_files: Vec<PathBuf>,
    /// A JSON file with settings by registry.
    pub registries_file: Option<PathBuf>,
    /// A `registries.yaml` in the format of k3s. It is read for each pull, so a change of its content does not replace the runtime.
    pub private_registry_file: Option<PathBuf>,
    /// Whether to never fall back to a registry for which `private_registry_file` lists mirrors.
    pub disable_default_registry_endpoint: bool,
    /// PEM files with the public keys of which one must have signed an image. If there are none, no signature is required.
    pub image_signature_key_files: Vec<PathBuf>,
    /// Maximum number of concurrent Wasm instances. `None` selects what the host allows.
    pub max_guests: Option<u32>,
    /// Maximum linear memory of a Wasm instance, in bytes. `None` selects what the address space allows.
    pub max_guest_memory: Option<u64>,
    /// The soft `RLIMIT_NOFILE` of Linux containers.
    pub container_open_files: Option<u32>,
    /// The free space that images and guests' files must leave.
    pub disk_budget: DiskBudget,
}

/// The locations of CNI plugins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct NetworkPlugins {
    /// The directory of the plugin binaries.
    pub bin_dir: PathBuf,
    /// The directory of the network configuration files.
    pub conf_dir: PathBuf,
}
