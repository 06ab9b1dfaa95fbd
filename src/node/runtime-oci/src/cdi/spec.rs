//! Parsing and validation of a CDI spec file.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Deserializer};

use super::ContainerEdits;

/// The released versions of the specification.
const VERSIONS: [&str; 10] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "1.0.0", "1.1.0"];

/// The reason that a spec file is skipped.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSpec {
    #[error(transparent)]
    Syntax(#[from] yaml::Error),
    #[error("invalid version {0:?}")]
    Version(String),
    #[error("invalid kind {0:?}")]
    Kind(String),
    #[error("invalid spec, no devices")]
    NoDevices,
    #[error("invalid device name {0:?}")]
    DeviceName(String),
    #[error("invalid spec, multiple device {0:?}")]
    DuplicateDevice(String),
    #[error("invalid device {0:?}, empty device edits")]
    EmptyEdits(String),
    #[error("invalid environment variable {0:?}")]
    Variable(String),
    #[error("invalid {0}, empty path")]
    EmptyPath(&'static str),
    #[error("device {path:?}: invalid permissions {permissions:?}")]
    Permissions { path: String, permissions: String },
}

/// The devices of one vendor and class. Unknown fields are errors, because they may be edits that a device depends on.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Spec {
    cdi_version: String,
    /// `VENDOR/CLASS`.
    kind: String,
    #[serde(rename = "annotations")]
    _annotations: Option<HashMap<String, String>>,
    #[serde(default, deserialize_with = "nullable")]
    devices: Vec<Device>,
    /// Applied if any of the devices is requested.
    #[serde(default, deserialize_with = "nullable")]
    pub container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Device {
    name: String,
    #[serde(rename = "annotations")]
    _annotations: Option<HashMap<String, String>>,
    #[serde(default, deserialize_with = "nullable")]
    pub container_edits: ContainerEdits,
}

impl Spec {
    /// Parses JSON or YAML.
    pub fn parse(text: &str) -> Result<Self, InvalidSpec> {
        // The YAML parser rejects some JSON, such as escaped surrogate pairs.
        let spec: Self = serde_json::from_str(text).or_else(|_not_json| yaml::from_str(text))?;
        spec.validate()?;
        Ok(spec)
    }

    /// Looks up a device by its qualified name.
    pub fn device(&self, qualified_name: &str) -> Option<&Device> {
        let name = qualified_name.strip_prefix(&self.kind)?.strip_prefix('=')?;
        self.devices.iter().find(|device| device.name == name)
    }

    fn validate(&self) -> Result<(), InvalidSpec> {
        if !VERSIONS.contains(&self.cdi_version.strip_prefix('v').unwrap_or(&self.cdi_version)) {
            return Err(InvalidSpec::Version(self.cdi_version.clone()));
        }
        if !is_kind(&self.kind) {
            return Err(InvalidSpec::Kind(self.kind.clone()));
        }
        if self.devices.is_empty() {
            return Err(InvalidSpec::NoDevices);
        }
        self.container_edits.validate()?;

        let mut names = HashSet::new();
        for Device { name, container_edits, .. } in &self.devices {
            if !is_device_name(name) {
                return Err(InvalidSpec::DeviceName(name.clone()));
            }
            if !names.insert(name) {
                return Err(InvalidSpec::DuplicateDevice(name.clone()));
            }
            if container_edits.is_empty() {
                return Err(InvalidSpec::EmptyEdits(name.clone()));
            }
            container_edits.validate()?;
        }
        Ok(())
    }
}

/// Returns whether `name` has the form `vendor.com/class=device`.
pub fn is_qualified_name(name: &str) -> bool {
    name.split_once('=').is_some_and(|(kind, device)| is_kind(kind) && is_device_name(device))
}

fn is_kind(kind: &str) -> bool {
    let is_part =
        |part: &str| part.starts_with(|first: char| first.is_ascii_alphabetic()) && is_identifier(part, "_-.");
    kind.split_once('/').is_some_and(|(vendor, class)| is_part(vendor) && is_part(class))
}

fn is_device_name(name: &str) -> bool {
    is_identifier(name, "_-.:")
}

/// Returns whether `name` is alphanumeric, with `punctuation` only inside.
fn is_identifier(name: &str, punctuation: &str) -> bool {
    let is_alphanumeric = |character: char| character.is_ascii_alphanumeric();
    name.starts_with(is_alphanumeric)
        && name.ends_with(is_alphanumeric)
        && name.chars().all(|character| is_alphanumeric(character) || punctuation.contains(character))
}

/// Reads `null` as the default, as Go does.
pub fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::<T>::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cdi::{HookName, NodeType};

    const YAML: &str = "---
cdiVersion: 0.7.0
kind: vendor.com/gpu
annotations: {made-by: tool}
devices:
- name: 0
  containerEdits:
    deviceNodes:
    - {path: /dev/gpu0, hostPath: /dev/card0, type: c, major: 195, minor: 1, fileMode: 0660, permissions: rw, uid: 1, gid: 2}
    additionalGids: [44]
    mounts: null
containerEdits:
  env: [VISIBLE=void]
  hooks:
  - {hookName: createContainer, path: /usr/bin/hook, args: [hook, update-ldcache], env: [DEBUG=false], timeout: 5}
  mounts:
  - {hostPath: /lib/libgpu.so, containerPath: /lib/libgpu.so, options: [ro, nosuid, nodev, bind]}
  - {hostPath: tmpfs, containerPath: /scratch, type: tmpfs}
";
    const JSON: &str = r#"{"cdiVersion": "1.1.0", "kind": "v.io/c", "containerEdits": {}, "devices": [
        {"name": "a:b", "annotations": {"a": "\ud83d\ude00"}, "containerEdits": {"deviceNodes": [{"path": "/dev/a", "fileMode": 438}]}},
        {"name": "b", "containerEdits": {"intelRdt": {"closID": "x"}, "netDevices": [{"hostInterfaceName": "a", "name": "b"}]}}]}"#;

    #[test]
    fn yaml_and_json_are_read_as_go_reads_them() {
        let spec = Spec::parse(YAML).expect("a valid spec");
        let node = &spec.device("vendor.com/gpu=0").expect("a device").container_edits.device_nodes[0];
        assert_eq!((node.host_path(), node.access()), ("/dev/card0", "rw"));
        assert_eq!((node.node_type, node.file_mode), (Some(NodeType::Character), Some(0o660)));
        assert_eq!(spec.container_edits.hooks[0].hook_name, HookName::CreateContainer);
        assert!(spec.device("vendor.com/gpu0").is_none());

        let spec = Spec::parse(JSON).expect("a valid spec");
        let node = &spec.device("v.io/c=a:b").expect("a device").container_edits.device_nodes[0];
        assert_eq!((node.host_path(), node.access(), node.file_mode), ("/dev/a", "rwm", Some(0o666)));
    }

    #[test]
    fn invalid_spec_is_rejected_with_its_fault() {
        for (valid, invalid, message) in [
            ("0.7.0", "9.0.0", "invalid version"),
            ("vendor.com/gpu", "gpu", "invalid kind"),
            ("name: 0", "name: a/b", "invalid device name"),
            ("devices:\n", "devices:\n- {name: '0', containerEdits: {env: [A=1]}}\n", "multiple device"),
            ("devices:\n", "devices:\n- {name: empty}\n", "empty device edits"),
            ("VISIBLE=void", "=void", "invalid environment variable"),
            ("DEBUG=false", "DEBUG", "invalid environment variable"),
            ("permissions: rw", "permissions: rx", "invalid permissions"),
            ("path: /dev/gpu0, ", "", "invalid device, empty path"),
            ("hostPath: tmpfs, ", "", "invalid mount, empty path"),
            ("type: c", "type: x", "unknown variant"),
            ("createContainer", "sometime", "unknown variant"),
            ("additionalGids", "sysctls", "unknown field"),
            ("timeout: 5", "timeout: -5", "timeout"),
        ] {
            let error = Spec::parse(&YAML.replace(valid, invalid)).expect_err(invalid).to_string();
            assert!(error.contains(message), "{invalid}: {error}");
        }
    }

    #[test]
    fn qualified_name_has_vendor_class_and_device() {
        assert!(["nvidia.com/gpu=0", "a/b=c", "v.io/c_1=GPU-1:2"].into_iter().all(is_qualified_name));
        for name in ["", "/dev/null", "gpu=0", "v.io/c", "v.io/c=", "1/c=0", "v.io/c=a-", "v.io/c=a b", "v/c/d=0"] {
            assert!(!is_qualified_name(name), "{name}");
        }
    }

    mod fuzz {
        use fuzzer::Fuzzer;

        use super::*;

        #[test]
        fn cdi_spec() {
            Fuzzer::new("cdi_spec", [YAML, JSON])
                .run_text(|text| Spec::parse(text).map(drop).map_err(|error| error.to_string()));
        }
    }
}
