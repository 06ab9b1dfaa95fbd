//! Translates a Pod into CRI sandbox and container configurations.

use std::{collections::HashMap, path::Path};

use cri::{labels, v1};
use k8s_openapi::api::core::v1::{AppArmorProfile, Capabilities, Container, Pod, SeccompProfile, SecurityContext};
use kubelet_base::{
    expansion::expand,
    pod::{API_SOURCE, PodExt},
    resources,
};
use sha2::{Digest, Sha256};

use super::{
    dns::{DnsSettings, dns_config},
    workload,
};
use crate::logs;

/// Hashes the container's name and image. A change to the hash restarts the container.
pub fn container_hash(container: &Container) -> String {
    let digest = Sha256::new()
        .chain_update(&container.name)
        .chain_update([0])
        .chain_update(container.image.as_deref().unwrap_or(""));
    hex::encode(&digest.finalize()[..8])
}

/// Builds the CRI configuration of a Pod's sandbox.
pub fn sandbox_config(
    pod: &Pod,
    attempt: u32,
    root: &Path,
    logs_dir: &Path,
    dns: &DnsSettings,
) -> v1::PodSandboxConfig {
    let spec = pod.pod_spec();
    let security = spec.and_then(|spec| spec.security_context.clone()).unwrap_or_default();
    let privileged = pod.containers().iter().chain(pod.init_containers()).any(is_privileged);

    let port_mappings =
        pod.containers().iter().flat_map(|container| container.ports.iter().flatten()).map(|port| v1::PortMapping {
            protocol: match port.protocol.as_deref() {
                Some("UDP") => v1::Protocol::Udp,
                Some("SCTP") => v1::Protocol::Sctp,
                _ => v1::Protocol::Tcp,
            } as i32,
            container_port: port.container_port,
            host_port: port.host_port.unwrap_or(0),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        });

    let all = pod.init_containers().iter().chain(pod.containers()).map(|container| &container.image);
    let all = all.chain(pod.ephemeral_containers().iter().map(|container| &container.image));
    let images: Vec<&str> = all.filter_map(|image| image.as_deref()).collect();
    let images = serde_json::to_string(&images).expect("strings always serialize");
    let source = if pod.is_static() { "file" } else { API_SOURCE };
    v1::PodSandboxConfig {
        metadata: Some(v1::PodSandboxMetadata {
            name: pod.name().to_owned(),
            uid: pod.uid().to_owned(),
            namespace: pod.namespace().to_owned(),
            attempt,
        }),
        // A host-network Pod uses the node's hostname, and runtimes reject any other.
        hostname: if pod.is_host_network() { String::new() } else { kernel_hostname(pod, &dns.domain) },
        log_directory: logs_dir.join(logs::directory_name(pod)).to_string_lossy().into_owned(),
        dns_config: Some(dns_config(pod, dns)),
        port_mappings: port_mappings.collect(),
        labels: pod_labels(pod),
        annotations: pod
            .metadata
            .annotations
            .clone()
            .unwrap_or_default()
            .into_iter()
            .chain([(labels::CONFIG_SOURCE.to_owned(), source.to_owned()), (labels::POD_IMAGES.to_owned(), images)])
            .chain(workload::annotations(pod))
            .collect(),
        linux: Some(v1::LinuxPodSandboxConfig {
            security_context: Some(v1::LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(pod)),
                run_as_user: security.run_as_user.map(|value| v1::Int64Value { value }),
                run_as_group: security.run_as_group.map(|value| v1::Int64Value { value }),
                supplemental_groups: security
                    .supplemental_groups
                    .into_iter()
                    .flatten()
                    .chain(security.fs_group)
                    .collect(),
                privileged,
                seccomp: security.seccomp_profile.as_ref().map(|profile| seccomp(profile, root)),
                ..Default::default()
            }),
            sysctls: security.sysctls.into_iter().flatten().map(|sysctl| (sysctl.name, sysctl.value)).collect(),
            ..Default::default()
        }),
        windows: None,
    }
}

/// The inputs to [`container_config`].
pub struct ContainerInputs<'a> {
    /// The container's Pod.
    pub pod: &'a Pod,
    /// The container spec.
    pub container: &'a Container,
    /// The ID of the container whose PID namespace an ephemeral container joins.
    pub target_id: Option<String>,
    /// The number of previous starts.
    pub restart_count: u32,
    /// The image reference that the runtime returned.
    pub image_ref: String,
    /// The resolved environment variables.
    pub environment: Vec<(String, String)>,
    /// The resolved mounts.
    pub mounts: Vec<v1::Mount>,
    /// The node's memory in bytes, for `oom_score_adj`.
    pub memory_capacity: i64,
    /// Whether an OOM kill takes all of the container's processes. See [`supports_oom_group`].
    pub oom_group: bool,
    /// The kubelet's root directory, which holds localhost seccomp profiles.
    pub root: &'a Path,
}

/// Returns whether the host has `memory.oom.group`, which needs the memory controller of cgroup v2.
pub fn supports_oom_group() -> bool {
    let controllers = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    controllers.split_whitespace().any(|controller| controller == "memory")
}

/// Builds the CRI configuration of a container.
pub fn container_config(parts: ContainerInputs<'_>) -> v1::ContainerConfig {
    let pod = parts.pod;
    let container = parts.container;
    let variables: HashMap<_, _> = parts.environment.iter().map(|(name, value)| (&**name, &**value)).collect();
    let lookup = |name: &str| variables.get(name).copied();
    let expanded = |list: &Option<Vec<String>>| -> Vec<String> {
        list.iter().flatten().map(|text| expand(text, lookup)).collect()
    };
    let command = expanded(&container.command);
    let args = expanded(&container.args);
    let mut security = security_context(pod, container, parts.root);

    // If the Pod shares its PID namespace, the target's processes are already visible.
    if let Some(target_id) = parts.target_id
        && let Some(options) = security.namespace_options.as_mut()
        && options.pid() == v1::NamespaceMode::Container
    {
        options.set_pid(v1::NamespaceMode::Target);
        options.target_id = target_id;
    }

    let mut resources = resources::for_container(pod, container, parts.memory_capacity);
    if parts.oom_group {
        resources.unified.insert("memory.oom.group".to_owned(), "1".to_owned());
    }

    v1::ContainerConfig {
        metadata: Some(v1::ContainerMetadata { name: container.name.clone(), attempt: parts.restart_count }),
        image: Some(v1::ImageSpec {
            image: parts.image_ref,
            user_specified_image: container.image.clone().unwrap_or_default(),
            ..Default::default()
        }),
        command,
        args,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: parts.environment.into_iter().map(|(key, value)| v1::KeyValue { key, value }).collect(),
        mounts: parts.mounts,
        labels: pod_labels(pod)
            .into_iter()
            .filter(|(key, _)| key.starts_with("io.kubernetes."))
            .chain([(labels::CONTAINER_NAME.to_owned(), container.name.clone())])
            .collect(),
        annotations: container_annotations(pod, container, parts.restart_count),
        log_path: format!("{}/{}.log", container.name, parts.restart_count),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        linux: Some(v1::LinuxContainerConfig { resources: Some(resources), security_context: Some(security) }),
        ..Default::default()
    }
}

fn pod_labels(pod: &Pod) -> std::collections::HashMap<String, String> {
    let own = [(labels::POD_NAME, pod.name()), (labels::POD_NAMESPACE, pod.namespace()), (labels::POD_UID, pod.uid())];
    let users = pod.metadata.labels.clone().unwrap_or_default();
    users.into_iter().chain(own.map(|(key, value)| (key.to_owned(), value.to_owned()))).collect()
}

fn container_annotations(
    pod: &Pod,
    container: &Container,
    restart_count: u32,
) -> std::collections::HashMap<String, String> {
    let message_path = container.termination_message_path.as_deref().unwrap_or(TERMINATION_MESSAGE_PATH);
    let mut annotations: std::collections::HashMap<String, String> = [
        (labels::CONTAINER_HASH, container_hash(container)),
        (labels::CONTAINER_RESTART_COUNT, restart_count.to_string()),
        (labels::CONTAINER_TERMINATION_MESSAGE_PATH, message_path.to_owned()),
        (
            labels::CONTAINER_TERMINATION_MESSAGE_POLICY,
            container.termination_message_policy.clone().unwrap_or_else(|| "File".to_owned()),
        ),
        (labels::POD_TERMINATION_GRACE_PERIOD, pod.termination_grace_seconds().to_string()),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .into();

    if let Some(ports) = container.ports.as_ref().filter(|ports| !ports.is_empty())
        && let Ok(ports) = serde_json::to_string(ports)
    {
        annotations.insert(labels::CONTAINER_PORTS.to_owned(), ports);
    }

    if let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref())
        && let Ok(hook) = serde_json::to_string(hook)
    {
        annotations.insert(labels::CONTAINER_PRE_STOP_HANDLER.to_owned(), hook);
    }
    annotations
}

/// The default `terminationMessagePath`.
pub const TERMINATION_MESSAGE_PATH: &str = "/dev/termination-log";

/// Returns the Pod's short hostname.
pub fn hostname(pod: &Pod) -> String {
    let spec = pod.pod_spec();
    if let Some(name) = spec.and_then(|spec| spec.hostname_override.clone()).filter(|name| !name.is_empty()) {
        return name;
    }
    let name = spec.and_then(|spec| spec.hostname.as_deref()).filter(|name| !name.is_empty()).unwrap_or(pod.name());
    // A hostname has at most 63 characters and does not end in a hyphen or a dot.
    let truncated = name.char_indices().nth(63).map_or(name, |(end, _)| &name[..end]);
    truncated.trim_end_matches(['-', '.']).to_owned()
}

/// Returns the Pod's FQDN, or `None` if it has no subdomain or overrides its hostname.
pub fn fqdn(pod: &Pod, domain: &str) -> Option<String> {
    let spec = pod.pod_spec()?;
    let is_overridden = spec.hostname_override.as_ref().is_some_and(|name| !name.is_empty());
    let subdomain = spec.subdomain.as_deref().filter(|name| !name.is_empty() && !is_overridden)?;
    Some(format!("{}.{subdomain}.{}.svc.{domain}", hostname(pod), pod.namespace()))
}

/// Returns the hostname for the UTS namespace, honoring `setHostnameAsFQDN`.
fn kernel_hostname(pod: &Pod, domain: &str) -> String {
    let as_fqdn = pod.pod_spec().is_some_and(|spec| spec.set_hostname_as_fqdn == Some(true));
    fqdn(pod, domain).filter(|_| as_fqdn).unwrap_or_else(|| hostname(pod))
}

fn is_privileged(container: &Container) -> bool {
    container.security_context.as_ref().and_then(|context| context.privileged).unwrap_or(false)
}

fn seccomp(profile: &SeccompProfile, root: &Path) -> v1::SecurityProfile {
    let (profile_type, localhost_ref) = match profile.type_.as_str() {
        "Localhost" => {
            // Keep an empty name empty, so that the runtime rejects it instead of treating it as a path.
            let name = profile.localhost_profile.as_deref().filter(|name| !name.is_empty());
            let path = name.map(|name| root.join("seccomp").join(name).to_string_lossy().into_owned());
            (v1::security_profile::ProfileType::Localhost, path.unwrap_or_default())
        }
        "Unconfined" => (v1::security_profile::ProfileType::Unconfined, String::new()),
        _ => (v1::security_profile::ProfileType::RuntimeDefault, String::new()),
    };
    v1::SecurityProfile { profile_type: profile_type as i32, localhost_ref }
}

fn app_armor(profile: &AppArmorProfile) -> v1::SecurityProfile {
    let profile_type = match profile.type_.as_str() {
        "Localhost" => v1::security_profile::ProfileType::Localhost,
        "Unconfined" => v1::security_profile::ProfileType::Unconfined,
        _ => v1::security_profile::ProfileType::RuntimeDefault,
    };
    let localhost_ref = profile.localhost_profile.clone().unwrap_or_default();
    v1::SecurityProfile { profile_type: profile_type as i32, localhost_ref }
}

/// Paths under `/proc` and `/sys` that would expose or modify host state.
const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

fn security_context(pod: &Pod, container: &Container, root: &Path) -> v1::LinuxContainerSecurityContext {
    let pod_level = pod.pod_spec().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
    let own: SecurityContext = container.security_context.clone().unwrap_or_default();
    let is_unmasked = own.proc_mount.as_deref() == Some("Unmasked");
    let paths =
        |all: &[&str]| -> Vec<String> { all.iter().filter(|_| !is_unmasked).map(|path| (*path).to_owned()).collect() };
    v1::LinuxContainerSecurityContext {
        capabilities: own.capabilities.map(|Capabilities { add, drop }| v1::Capability {
            add_capabilities: add.unwrap_or_default(),
            drop_capabilities: drop.unwrap_or_default(),
            ..Default::default()
        }),
        supplemental_groups_policy: match pod_level.supplemental_groups_policy.as_deref() {
            Some("Strict") => v1::SupplementalGroupsPolicy::Strict,
            _ => v1::SupplementalGroupsPolicy::Merge,
        } as i32,
        privileged: own.privileged.unwrap_or(false),
        namespace_options: Some(namespaces(pod)),
        run_as_user: own.run_as_user.or(pod_level.run_as_user).map(|value| v1::Int64Value { value }),
        run_as_group: own.run_as_group.or(pod_level.run_as_group).map(|value| v1::Int64Value { value }),
        readonly_rootfs: own.read_only_root_filesystem.unwrap_or(false),
        supplemental_groups: pod_level.supplemental_groups.into_iter().flatten().chain(pod_level.fs_group).collect(),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        seccomp: own.seccomp_profile.or(pod_level.seccomp_profile).as_ref().map(|profile| seccomp(profile, root)),
        apparmor: own.app_armor_profile.or(pod_level.app_armor_profile).as_ref().map(app_armor),
        masked_paths: paths(&MASKED_PATHS),
        readonly_paths: paths(&READ_ONLY_PATHS),
        ..Default::default()
    }
}

fn namespaces(pod: &Pod) -> v1::NamespaceOption {
    let spec = pod.pod_spec();
    let mode = |node: Option<bool>| {
        (if node.unwrap_or(false) { v1::NamespaceMode::Node } else { v1::NamespaceMode::Pod }) as i32
    };
    let pid = match spec {
        Some(spec) if spec.host_pid.unwrap_or(false) => v1::NamespaceMode::Node,
        Some(spec) if spec.share_process_namespace.unwrap_or(false) => v1::NamespaceMode::Pod,
        _ => v1::NamespaceMode::Container,
    };

    v1::NamespaceOption {
        network: mode(spec.and_then(|spec| spec.host_network)),
        pid: pid as i32,
        ipc: mode(spec.and_then(|spec| spec.host_ipc)),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn oom_group_is_requested_only_where_the_host_has_it() {
        let unified = |oom_group| {
            let inputs = ContainerInputs {
                pod: &Pod::default(),
                container: &Container::default(),
                target_id: None,
                restart_count: 0,
                image_ref: String::new(),
                environment: Vec::new(),
                mounts: Vec::new(),
                memory_capacity: 1 << 30,
                oom_group,
                root: Path::new("/"),
            };
            let resources = container_config(inputs).linux.and_then(|linux| linux.resources).expect("resources");
            resources.unified.get("memory.oom.group").cloned()
        };
        assert_eq!([unified(true), unified(false)], [Some("1".to_owned()), None]);
    }

    #[test]
    fn host_network_pod_has_no_hostname() {
        let named = |is_host: bool| {
            let pod = json!({"metadata": {"name": "p"}, "spec": {"hostNetwork": is_host, "containers": []}});
            let pod: Pod = serde_json::from_value(pod).expect("a pod");
            sandbox_config(&pod, 0, Path::new("/"), Path::new("/"), &DnsSettings::default()).hostname
        };
        assert_eq!((named(false), named(true)), ("p".to_owned(), String::new()));
    }

    #[test]
    fn set_hostname_as_fqdn_requires_subdomain() {
        let dns = DnsSettings { domain: "cluster.local".to_owned(), ..DnsSettings::default() };
        let named = |subdomain: Option<&str>, is_full: bool| {
            let spec = json!({"subdomain": subdomain, "setHostnameAsFQDN": is_full, "containers": []});
            let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec});
            sandbox_config(&serde_json::from_value(pod).expect("a pod"), 0, Path::new("/"), Path::new("/"), &dns)
                .hostname
        };
        assert_eq!(named(Some("db"), true), "p.db.n.svc.cluster.local");
        assert_eq!([named(Some("db"), false), named(None, true)], ["p", "p"]);
    }
}
