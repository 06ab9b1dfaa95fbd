//! The `containerEdits` of a CDI spec.

use std::path::{Path, PathBuf};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, IgnoredAny},
};

use super::spec::{InvalidSpec, nullable};

/// Changes to a container that one or more devices need.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ContainerEdits {
    /// Environment variables, as `NAME=value`. They override the container's own.
    #[serde(deserialize_with = "nullable")]
    pub env: Vec<String>,
    /// Device nodes. A later one replaces an earlier one at the same path.
    #[serde(deserialize_with = "nullable")]
    pub device_nodes: Vec<DeviceNode>,
    /// Mounts. Each replaces the volume or earlier mount at its path.
    #[serde(deserialize_with = "nullable")]
    pub mounts: Vec<Mount>,
    /// OCI hooks, in the order in which they run.
    #[serde(deserialize_with = "nullable")]
    pub hooks: Vec<Hook>,
    /// Supplementary groups. Zero is ignored.
    #[serde(deserialize_with = "nullable")]
    pub additional_gids: Vec<u32>,
    intel_rdt: Option<IgnoredAny>,
    #[serde(deserialize_with = "nullable")]
    net_devices: Vec<IgnoredAny>,
}

/// A device node to create in the container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct DeviceNode {
    /// The path in the container.
    pub path: String,
    host_path: String,
    /// Defaults to the type of the host's node.
    #[serde(rename = "type")]
    pub node_type: Option<NodeType>,
    /// Zero selects both numbers of the host's node.
    pub major: u32,
    /// Applies only together with `major`.
    pub minor: u32,
    /// Go's `os.FileMode`, whose low nine bits are the permissions.
    #[serde(deserialize_with = "file_mode")]
    pub file_mode: Option<u32>,
    permissions: String,
    /// Defaults to the container's user.
    pub uid: Option<u32>,
    /// Defaults to the container's group.
    pub gid: Option<u32>,
}

/// The file type of a [`DeviceNode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeType {
    /// A block device.
    #[serde(rename = "b")]
    Block,
    /// A character device. Linux has no separate unbuffered kind.
    #[serde(rename = "c", alias = "u")]
    Character,
    /// A named pipe.
    #[serde(rename = "p")]
    Fifo,
}

/// A mount, with the type and options of the OCI spec.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Mount {
    /// The source. Only for a bind mount is it a path.
    pub host_path: String,
    /// The mount point.
    pub container_path: String,
    /// Options as in `mount -o`.
    #[serde(deserialize_with = "nullable")]
    pub options: Vec<String>,
    /// The file system type, which a bind mount may omit.
    #[serde(rename = "type")]
    pub fs_type: String,
}

/// An OCI hook. It is serialized as in the OCI spec.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Hook {
    /// When the hook runs.
    #[serde(skip_serializing)]
    pub hook_name: HookName,
    /// The executable.
    pub path: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    timeout: Option<std::num::NonZeroU32>,
}

/// A point in the OCI container lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HookName {
    /// The deprecated predecessor of `createRuntime`.
    Prestart,
    /// Before `pivot_root`, outside the container's mount namespace.
    CreateRuntime,
    /// Before `pivot_root`, in the container's namespaces.
    CreateContainer,
    /// In the container, before its command.
    StartContainer,
    /// After the command was started.
    Poststart,
    /// After the container was deleted.
    Poststop,
}

impl ContainerEdits {
    pub(super) fn append(&mut self, other: &Self) {
        self.env.extend_from_slice(&other.env);
        self.device_nodes.extend_from_slice(&other.device_nodes);
        self.hooks.extend_from_slice(&other.hooks);
        self.additional_gids.extend_from_slice(&other.additional_gids);
        for mount in &other.mounts {
            self.mounts.retain(|earlier| !earlier.is_at(&mount.container_path));
            self.mounts.push(mount.clone());
        }
    }

    /// Names the first edit that no container supports.
    pub(super) fn unsupported(&self) -> Option<&'static str> {
        let edits = [
            ("intelRdt", self.intel_rdt.is_some()),
            ("netDevices", !self.net_devices.is_empty()),
            // libcontainer runs them when it deletes a container, but its state is discarded after the start.
            ("poststop hooks", self.hooks.iter().any(|hook| hook.hook_name == HookName::Poststop)),
        ];
        edits.into_iter().find_map(|(name, is_used)| is_used.then_some(name))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.env.is_empty()
            && self.device_nodes.is_empty()
            && self.mounts.is_empty()
            && self.hooks.is_empty()
            && self.additional_gids.is_empty()
            && self.unsupported().is_none()
    }

    pub(super) fn validate(&self) -> Result<(), InvalidSpec> {
        let mut variables = self.env.iter().chain(self.hooks.iter().flat_map(|hook| hook.env.iter().flatten()));
        if let Some(variable) = variables.find(|variable| variable.find('=').is_none_or(|position| position == 0)) {
            return Err(InvalidSpec::Variable(variable.clone()));
        }

        for node in &self.device_nodes {
            if node.path.is_empty() {
                return Err(InvalidSpec::EmptyPath("device"));
            }
            if !node.access().chars().all(|letter| "rwm".contains(letter)) {
                return Err(InvalidSpec::Permissions {
                    path: node.path.clone(),
                    permissions: node.permissions.clone(),
                });
            }
        }

        if self.hooks.iter().any(|hook| hook.path.as_os_str().is_empty()) {
            return Err(InvalidSpec::EmptyPath("hook"));
        }
        if self.mounts.iter().any(|mount| mount.host_path.is_empty() || mount.container_path.is_empty()) {
            return Err(InvalidSpec::EmptyPath("mount"));
        }
        Ok(())
    }
}

impl DeviceNode {
    /// Returns the path of the host's node, which defaults to the path in the container.
    pub fn host_path(&self) -> &str {
        if self.host_path.is_empty() { &self.path } else { &self.host_path }
    }

    /// Returns the permitted access as letters of `rwm`. It is empty if the container may not open the node.
    pub fn access(&self) -> &str {
        match self.permissions.as_str() {
            "" => "rwm",
            "none" => "",
            letters => letters,
        }
    }
}

impl Mount {
    /// Returns whether the source is a host path.
    pub fn is_bind(&self) -> bool {
        self.fs_type == "bind" || self.options.iter().any(|option| option == "bind" || option == "rbind")
    }

    /// Returns whether the mount point is `container_path`.
    pub fn is_at(&self, container_path: &str) -> bool {
        Path::new(&self.container_path) == Path::new(container_path)
    }
}

/// Also accepts `0660`, which is octal for Go's YAML 1.1 parser and a string in YAML 1.2.
fn file_mode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum FileMode {
        Number(u32),
        Octal(String),
    }

    match Option::deserialize(deserializer)? {
        None => Ok(None),
        Some(FileMode::Number(mode)) => Ok(Some(mode)),
        Some(FileMode::Octal(digits)) => u32::from_str_radix(&digits, 8).map(Some).map_err(D::Error::custom),
    }
}
