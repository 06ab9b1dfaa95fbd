//! Rejects settings that sandboxes or Wasm containers do not support. The error names the Pod field, and nothing is
//! silently ignored. `runtime_oci` validates Linux containers.
//!
//! A Wasm guest has no user, processes or syscalls. Settings that only restrict these (a UID, dropped
//! capabilities, the default seccomp profile, a user namespace) hold trivially and are accepted.

use cri::v1::{
    self, LinuxContainerConfig, LinuxContainerResources, MountPropagation, NamespaceMode, NamespaceOption,
    SecurityProfile, security_profile::ProfileType,
};

use crate::records::uses_host_network;

/// The RuntimeClass handlers that select this runtime. Those of k3s, SpinKube and runwasi are aliases: the image decides
/// how a container runs. Handlers that promise more, such as `kata` or `runsc`, are rejected.
pub const RUNTIME_HANDLERS: [&str; 15] = [
    "",
    "coracle",
    "crun",
    crate::nvidia::HANDLER,
    "runc",
    "spin",
    "spin-v2",
    "wamr",
    "wasm",
    cri::isolation::HANDLER,
    "wasmedge",
    "wasmer",
    "wasmtime",
    "wasmtime-spin",
    "wasmtime-spin-v2",
];

/// The default capabilities of Linux containers, plus the one that `kubectl debug` adds. Requesting them for a Wasm
/// guest is harmless.
const HARMLESS_CAPABILITIES: [&str; 15] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
    "SYS_PTRACE",
];

const WASM_CONTAINERS: &str = "WebAssembly containers";

/// An unsupported Pod field and the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} is not available for {subject}: {reason}")]
pub struct UnsupportedField {
    field: &'static str,
    subject: &'static str,
    reason: String,
}

type ValidationResult = Result<(), UnsupportedField>;

/// Validates a sandbox config, independently of its containers.
///
/// # Errors
/// Returns the first unsupported field.
pub fn check_sandbox(config: &v1::PodSandboxConfig, forwards_sctp: bool) -> ValidationResult {
    let reject = |field, reason: &str| Err(UnsupportedField { field, subject: "pods", reason: reason.to_owned() });
    let mut host_ports = config.port_mappings.iter().filter(|port| port.host_port > 0);
    // On the host network a host port needs no forwarding.
    if let Some(port) =
        host_ports.find(|port| port.protocol() == v1::Protocol::Sctp && !forwards_sctp && !uses_host_network(config))
    {
        let reason = format!("port {} uses SCTP, which only the kernel datapath forwards", port.host_port);
        return reject("containers[].ports[].hostPort", &reason);
    }

    if config.windows.is_some() {
        return reject("securityContext.windowsOptions", "this is not a Windows node");
    }

    let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    if security.is_some_and(|security| security.selinux_options.is_some()) {
        return reject("securityContext.seLinuxOptions", "SELinux labels are not supported yet");
    }
    Ok(())
}

/// Validates the config of a Wasm container in the sandbox `pod`.
///
/// # Errors
/// Returns the first unsupported field.
pub fn check_container(config: &v1::ContainerConfig, pod: &v1::PodSandboxConfig) -> ValidationResult {
    let reject =
        |field, reason: &str| Err(UnsupportedField { field, subject: WASM_CONTAINERS, reason: reason.to_owned() });
    if let Some(name) = pod.linux.as_ref().and_then(|linux| linux.sysctls.keys().next()) {
        return reject("securityContext.sysctls", &format!("{name} is a kernel parameter, and guests have no kernel"));
    }
    let is_task = matches!(pod_annotations::TASK.get(&pod.annotations), Ok(Some(true)));
    if config.tty && !(is_task && config.stdin) {
        return reject("tty", "only a task with stdin has a terminal; stdin works without one");
    }

    for mount in &config.mounts {
        if mount.propagation() == MountPropagation::PropagationBidirectional {
            return reject("volumeMounts[].mountPropagation: Bidirectional", "guests cannot mount anything");
        }
    }
    config.linux.as_ref().map_or(Ok(()), check_linux)
}

/// Validates the resources of a Wasm container.
///
/// # Errors
/// Returns the first unsupported resource.
pub fn check_resources(resources: &LinuxContainerResources) -> ValidationResult {
    let reject =
        |field, reason: &str| Err(UnsupportedField { field, subject: WASM_CONTAINERS, reason: reason.to_owned() });
    if !resources.cpuset_cpus.is_empty() || !resources.cpuset_mems.is_empty() {
        return reject("exclusive CPUs", "guests share the node's threads");
    }
    match resources.hugepage_limits.iter().find(|limit| limit.limit > 0) {
        Some(limit) => {
            reject("resources.limits.hugepages", &format!("guest memory cannot use {} huge pages", limit.page_size))
        }
        None => Ok(()),
    }
}

fn check_linux(linux: &LinuxContainerConfig) -> ValidationResult {
    let reject =
        |field, reason: &str| Err(UnsupportedField { field, subject: WASM_CONTAINERS, reason: reason.to_owned() });
    linux.resources.as_ref().map_or(Ok(()), check_resources)?;
    let Some(context) = &linux.security_context else { return Ok(()) };
    if context.privileged {
        return reject("securityContext.privileged", "guests cannot be given access to the host");
    }

    check_namespaces(context.namespace_options.as_ref())?;
    if context.selinux_options.is_some() {
        return reject("securityContext.seLinuxOptions", "guests are not processes and cannot have an SELinux label");
    }

    let added = context.capabilities.iter().flat_map(|capabilities| &capabilities.add_capabilities);
    let normalize = |name: &str| name.strip_prefix("CAP_").unwrap_or(name).to_ascii_uppercase();
    if let Some(name) = added.map(|name| normalize(name)).find(|name| !HARMLESS_CAPABILITIES.contains(&name.as_str())) {
        return reject(
            "securityContext.capabilities.add",
            &format!("{name} has no effect because guests make no syscalls"),
        );
    }
    check_profiles([context.seccomp.as_ref(), context.apparmor.as_ref()])
}

fn check_namespaces(options: Option<&NamespaceOption>) -> ValidationResult {
    let Some(options) = options else { return Ok(()) };
    let reject =
        |field, reason: &str| Err(UnsupportedField { field, subject: WASM_CONTAINERS, reason: reason.to_owned() });
    match options.pid() {
        NamespaceMode::Node => return reject("hostPID", "guests cannot see processes"),
        NamespaceMode::Target => {
            return reject("ephemeralContainers[].targetContainerName", "guests cannot see processes");
        }
        NamespaceMode::Pod | NamespaceMode::Container => {}
    }

    if options.ipc() == NamespaceMode::Node {
        return reject("hostIPC", "guests have no inter-process communication");
    }
    Ok(())
}

fn check_profiles(profiles: [Option<&SecurityProfile>; 2]) -> ValidationResult {
    for (field, profile) in
        ["securityContext.seccompProfile", "securityContext.appArmorProfile"].into_iter().zip(profiles)
    {
        if let Some(profile) = profile.filter(|profile| profile.profile_type() == ProfileType::Localhost) {
            let reason = format!("the profile {:?} restricts syscalls, and guests make none", profile.localhost_ref);
            return Err(UnsupportedField { field, subject: WASM_CONTAINERS, reason });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cri::v1::{
        Capability, Device, LinuxContainerSecurityContext, LinuxPodSandboxConfig, LinuxSandboxSecurityContext, Mount,
        PortMapping,
    };

    use super::*;

    #[test]
    fn unsupported_pod_fields_are_rejected_by_name() {
        let with = |context: LinuxSandboxSecurityContext| v1::PodSandboxConfig {
            linux: Some(LinuxPodSandboxConfig { security_context: Some(context), ..Default::default() }),
            ..Default::default()
        };

        let namespaces = |mode: NamespaceMode| {
            let mode = mode as i32;
            let options = NamespaceOption { network: mode, pid: mode, ipc: mode, ..Default::default() };
            with(LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() })
        };
        use NamespaceMode::{Node, Pod};

        let label = v1::SeLinuxOption::default();
        let protocol = v1::Protocol::Sctp as i32;
        let port = PortMapping { container_port: 80, host_port: 80, protocol, ..Default::default() };
        let tcp = PortMapping { protocol: v1::Protocol::Tcp as i32, ..port.clone() };
        let cases = [
            ("", namespaces(Pod)),
            // These are validated per container.
            ("", namespaces(Node)),
            ("", with(LinuxSandboxSecurityContext { privileged: true, ..Default::default() })),
            ("", v1::PodSandboxConfig { port_mappings: vec![tcp], ..namespaces(Pod) }),
            ("hostPort", v1::PodSandboxConfig { port_mappings: vec![port.clone()], ..namespaces(Pod) }),
            ("", v1::PodSandboxConfig { port_mappings: vec![port], ..namespaces(Node) }),
            ("seLinux", with(LinuxSandboxSecurityContext { selinux_options: Some(label), ..Default::default() })),
        ];
        for (field, config) in cases {
            let message = check_sandbox(&config, false).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.contains(field) && message.is_empty() == field.is_empty(), "{field}: {message}");
        }
    }

    #[test]
    fn unsupported_container_fields_are_rejected_by_name() {
        let with = |context: LinuxContainerSecurityContext| v1::ContainerConfig {
            linux: Some(LinuxContainerConfig { security_context: Some(context), ..Default::default() }),
            ..Default::default()
        };
        let adding = |name: &str| {
            let capabilities = Capability { add_capabilities: vec![name.to_owned()], ..Default::default() };
            with(LinuxContainerSecurityContext { capabilities: Some(capabilities), ..Default::default() })
        };

        let seccomp = |kind: ProfileType| {
            let seccomp = SecurityProfile { profile_type: kind as i32, localhost_ref: "p.json".to_owned() };
            with(LinuxContainerSecurityContext { seccomp: Some(seccomp), ..Default::default() })
        };

        let namespaces = |network: NamespaceMode, pid: NamespaceMode, ipc: NamespaceMode| {
            let network = network as i32;
            let pid = pid as i32;
            let ipc = ipc as i32;
            let options = NamespaceOption { network, pid, ipc, ..Default::default() };
            with(LinuxContainerSecurityContext { namespace_options: Some(options), ..Default::default() })
        };

        let device = Device { host_path: "/dev/fuse".to_owned(), ..Default::default() };
        let bidirectional =
            Mount { propagation: MountPropagation::PropagationBidirectional as i32, ..Default::default() };
        let cases = [
            ("", adding("CAP_NET_BIND_SERVICE")),
            ("", seccomp(ProfileType::RuntimeDefault)),
            ("SYS_ADMIN", adding("SYS_ADMIN")),
            ("p.json", seccomp(ProfileType::Localhost)),
            ("privileged", with(LinuxContainerSecurityContext { privileged: true, ..Default::default() })),
            ("", v1::ContainerConfig { devices: vec![device], ..Default::default() }),
            ("Bidirectional", v1::ContainerConfig { mounts: vec![bidirectional], ..Default::default() }),
            ("tty", v1::ContainerConfig { tty: true, ..Default::default() }),
            ("", namespaces(NamespaceMode::Node, NamespaceMode::Container, NamespaceMode::Pod)),
            ("hostPID", namespaces(NamespaceMode::Node, NamespaceMode::Node, NamespaceMode::Pod)),
            ("hostIPC", namespaces(NamespaceMode::Pod, NamespaceMode::Container, NamespaceMode::Node)),
        ];

        for (field, config) in cases {
            let message =
                check_container(&config, &Default::default()).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.contains(field) && message.is_empty() == field.is_empty(), "{field}: {message}");
        }
    }
}
