//! Rejects Pod settings that Linux containers do not support yet. The error names the Pod field, and nothing is
//! silently ignored.

use std::{
    ops::Range,
    path::{Component, Path},
};

use cri::{
    namespaces::{Namespace, host_id_range, user_namespace},
    v1::{self, MountPropagation, NamespaceMode},
};

/// An unsupported Pod field and the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} is not available for Linux containers: {reason}")]
pub struct UnsupportedField {
    field: &'static str,
    reason: String,
}

type ValidationResult = Result<(), UnsupportedField>;

fn reject(field: &'static str, reason: impl Into<String>) -> ValidationResult {
    Err(UnsupportedField { field, reason: reason.into() })
}

/// Validates a sandbox config for Linux containers.
///
/// # Errors
/// Returns the first unsupported field.
pub fn check_pod(config: &v1::PodSandboxConfig) -> ValidationResult {
    let linux = config.linux.clone().unwrap_or_default();
    let security = linux.security_context.unwrap_or_default();
    let options = security.namespace_options.unwrap_or_default();
    let [host_network, host_ipc] = [options.network(), options.ipc()].map(|mode| mode == NamespaceMode::Node);
    let is_namespaced = |name: &&String| match Namespace::for_sysctl(&name.replace('/', ".")) {
        Some(Namespace::Ipc) => !host_ipc,
        Some(Namespace::Network) => !host_network,
        None => false,
    };

    if let Some(name) = linux.sysctls.keys().find(|name| !is_namespaced(name)) {
        return reject(
            "securityContext.sysctls",
            format!("{name} is not in a namespace of the Pod and would affect the node"),
        );
    }

    match user_range(config)? {
        Some(_) if host_network || host_ipc || options.pid() == NamespaceMode::Node => {
            reject("hostUsers: false", "it cannot be combined with hostNetwork, hostIPC or hostPID")
        }
        _ => Ok(()),
    }
}

/// Returns the host UID and GID range of the Pod's user namespace, if it has one.
///
/// # Errors
/// Fails if the ID mappings are unsupported.
pub fn user_range(config: &v1::PodSandboxConfig) -> Result<Option<Range<u32>>, UnsupportedField> {
    let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    let options = security.and_then(|security| security.namespace_options.as_ref());
    let users = options.map_or(Ok(None), host_id_range);
    users.map_err(|error| UnsupportedField { field: "hostUsers: false", reason: error.to_string() })
}

/// Validates a container config. `users` is the range of the Pod's user namespace, if it has one.
///
/// # Errors
/// Returns the first unsupported field.
pub fn check_container(config: &v1::ContainerConfig, users: Option<&Range<u32>>) -> ValidationResult {
    let owners = users.map(user_namespace).unwrap_or_default();
    for mount in &config.mounts {
        if Path::new(&mount.container_path).components().all(|part| part == Component::RootDir) {
            return reject("volumeMounts[].mountPath: /", "a volume cannot replace the root file system");
        }
        let mappings = [(&mount.uid_mappings, &owners.uids), (&mount.gid_mappings, &owners.gids)];
        if mappings.iter().any(|(requested, own)| !requested.is_empty() && requested != own) {
            return reject("hostUsers: false", format!("the ID mappings of {} differ from the Pod's", mount.host_path));
        }
        if users.is_some() && mount.propagation() == MountPropagation::PropagationBidirectional {
            return reject("volumeMounts[].mountPropagation: Bidirectional", "the Pod has a user namespace");
        }
    }

    let security = config.linux.as_ref().and_then(|linux| linux.security_context.clone()).unwrap_or_default();
    if security.selinux_options.is_some() {
        return reject("securityContext.seLinuxOptions", "SELinux labels are not supported yet");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use NamespaceMode::{Container, Node, Pod};

    use super::*;

    fn options(network: NamespaceMode, pid: NamespaceMode, ipc: NamespaceMode) -> v1::NamespaceOption {
        let network = network as i32;
        let pid = pid as i32;
        let ipc = ipc as i32;
        v1::NamespaceOption { network, pid, ipc, ..Default::default() }
    }

    #[test]
    fn unsupported_pod_fields_are_rejected_by_name() {
        let pod = |options, sysctl: &str| {
            let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
            let sysctls = Some(sysctl).filter(|name| !name.is_empty()).map(|name| (name.to_owned(), "1".to_owned()));
            let linux = v1::LinuxPodSandboxConfig {
                security_context: Some(security),
                sysctls: sysctls.into_iter().collect(),
                ..Default::default()
            };
            v1::PodSandboxConfig { linux: Some(linux), ..Default::default() }
        };

        let own = |users: std::ops::Range<u32>, network| v1::NamespaceOption {
            userns_options: Some(user_namespace(&users)),
            ..options(network, Container, Pod)
        };

        let cases = [
            ("", pod(own(65536..131_072, Pod), "")),
            ("hostUsers", pod(own(65536..131_072, Node), "")),
            ("hostUsers", pod(own(65536..65536, Pod), "")),
            ("", pod(options(Node, Container, Pod), "")),
            ("", pod(options(Node, Node, Node), "")),
            ("", pod(options(Pod, Container, Pod), "")),
            ("", pod(options(Pod, Container, Pod), "net.ipv4.tcp_syncookies")),
            ("", pod(options(Node, Pod, Pod), "")),
            ("", pod(options(Node, Container, Pod), "kernel.shm_rmid_forced")),
            ("kernel.shmmax", pod(options(Node, Container, Node), "kernel.shmmax")),
            ("net.ipv4", pod(options(Node, Container, Pod), "net.ipv4.tcp_syncookies")),
        ];
        for (field, config) in cases {
            let message = check_pod(&config).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.contains(field) && message.is_empty() == field.is_empty(), "{field}: {message}");
        }
    }

    #[test]
    fn unsupported_container_fields_are_rejected_by_name() {
        let with = |security: v1::LinuxContainerSecurityContext| {
            let namespace_options = Some(options(Node, Container, Pod));
            let security_context = Some(v1::LinuxContainerSecurityContext { namespace_options, ..security });
            let linux = v1::LinuxContainerConfig { security_context, resources: None };
            v1::ContainerConfig { linux: Some(linux), ..Default::default() }
        };

        let mounted = |first: u32, propagation: MountPropagation| {
            let owners = user_namespace(&(first..first + 65536));
            let uid_mappings = owners.uids;
            let gid_mappings = owners.gids;
            let container_path = "/data".to_owned();
            let propagation = propagation as i32;
            let mount = v1::Mount { container_path, propagation, uid_mappings, gid_mappings, ..Default::default() };
            v1::ContainerConfig { mounts: vec![mount], ..with(Default::default()) }
        };

        let cases = [
            ("", with(Default::default())),
            ("", mounted(65536, MountPropagation::PropagationPrivate)),
            ("hostUsers", mounted(131_072, MountPropagation::PropagationPrivate)),
            ("Bidirectional", mounted(65536, MountPropagation::PropagationBidirectional)),
            ("", with(v1::LinuxContainerSecurityContext { privileged: true, ..Default::default() })),
        ];

        for (field, config) in cases {
            let message = check_container(&config, Some(&(65536..131_072)))
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(message.contains(field) && message.is_empty() == field.is_empty(), "{field}: {message}");
        }
    }
}
