//! Kubelet admission checks. A rejected Pod fails with the upstream kubelet's reason.

use std::borrow::Cow;

use cri::namespaces::Namespace;
use k8s_openapi::api::core::v1::{AppArmorProfile, Pod};
use kubelet_base::pod::PodExt;

/// Sysctls that are namespaced and cannot affect other Pods or the node.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// Checks the sysctls and AppArmor profiles of a Pod against what the node supports.
#[derive(Debug, Clone)]
pub struct Admission {
    /// Names, or prefixes ending in `*`.
    unsafe_sysctls: Vec<String>,
    has_app_armor: bool,
}

/// The reason that the kubelet rejected a Pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmissionRejection {
    /// The CamelCase `status.reason`.
    pub reason: Cow<'static, str>,
    /// The human-readable explanation.
    pub message: String,
}

/// An allowed unsafe sysctl, or a pattern of them, that would let Pods change the whole node.
#[derive(Debug, thiserror::Error)]
#[error("the sysctls {0:?} are not known to be namespaced")]
pub struct NotNamespacedError(String);

/// The reason that a Pod may not set a sysctl.
#[derive(Debug, thiserror::Error)]
enum SysctlError {
    #[error("{0:?} not allowlisted")]
    NotAllowed(String),
    #[error("{name:?} not allowed with host {namespace} enabled")]
    HostNamespace { name: String, namespace: &'static str },
}

impl Admission {
    /// Allows `unsafe_sysctls` in addition to the safe ones. Each is a name or a prefix ending in `*`.
    ///
    /// # Errors
    /// Fails if a pattern is not known to be namespaced.
    pub fn new(unsafe_sysctls: &[String]) -> Result<Self, NotNamespacedError> {
        let unsafe_sysctls: Vec<String> = unsafe_sysctls.iter().map(|pattern| normalize_sysctl(pattern)).collect();
        match unsafe_sysctls.iter().find(|pattern| Namespace::for_sysctl(pattern.trim_end_matches('*')).is_none()) {
            Some(pattern) => Err(NotNamespacedError(pattern.clone())),
            None => {
                let parameter = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled");
                Ok(Self { unsafe_sysctls, has_app_armor: parameter.is_ok_and(|text| text.starts_with('Y')) })
            }
        }
    }

    /// Checks whether the node can run `pod`.
    ///
    /// # Errors
    /// Returns the first failed check.
    pub fn check(&self, pod: &Pod) -> Result<(), AdmissionRejection> {
        self.check_app_armor(pod)?;
        self.check_sysctls(pod).map_err(|cause| AdmissionRejection {
            reason: "SysctlForbidden".into(),
            message: format!("forbidden sysctl: {cause}"),
        })
    }

    fn check_sysctls(&self, pod: &Pod) -> Result<(), SysctlError> {
        let Some(spec) = pod.pod_spec() else { return Ok(()) };
        for sysctl in spec.security_context.iter().flat_map(|security| security.sysctls.iter().flatten()) {
            let name = normalize_sysctl(&sysctl.name);
            let matches = |pattern: &String| match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => *pattern == name,
            };
            if !SAFE_SYSCTLS.contains(&name.as_str()) && !self.unsafe_sysctls.iter().any(matches) {
                return Err(SysctlError::NotAllowed(name));
            }

            let is_shared = |own: &Namespace| match own {
                Namespace::Ipc => spec.host_ipc == Some(true),
                Namespace::Network => spec.host_network == Some(true),
            };
            if let Some(shared) = Namespace::for_sysctl(&name).filter(is_shared) {
                return Err(SysctlError::HostNamespace { name, namespace: shared.as_str() });
            }
        }

        Ok(())
    }

    fn check_app_armor(&self, pod: &Pod) -> Result<(), AdmissionRejection> {
        let pod_level = pod.pod_spec().and_then(|spec| spec.security_context.as_ref()?.app_armor_profile.as_ref());
        let own = pod.init_containers().iter().chain(pod.containers());
        let own = own.filter_map(|container| container.security_context.as_ref()?.app_armor_profile.as_ref());
        let is_local = |profile: &AppArmorProfile| profile.type_ == "Localhost";
        if self.has_app_armor || !pod_level.into_iter().chain(own).any(is_local) {
            return Ok(());
        }
        let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned();
        Err(AdmissionRejection { reason: "AppArmor".into(), message })
    }
}

/// Normalizes a sysctl name: `net/ipv4/conf/eth0.1/mtu` becomes `net.ipv4.conf.eth0/1.mtu`.
fn normalize_sysctl(name: &str) -> String {
    if name.find(['.', '/']).is_none_or(|first| name.as_bytes()[first] == b'.') {
        return name.to_owned();
    }
    let other = |c| match c {
        '/' => '.',
        '.' => '/',
        c => c,
    };
    name.chars().map(other).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(admission: &Admission, spec: Value) -> Option<(Cow<'static, str>, String)> {
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
        admission.check(&pod).err().map(|rejected| (rejected.reason, rejected.message))
    }

    #[test]
    fn unsafe_sysctls_are_rejected_unless_allowed() {
        let with = |sysctl: &str, host: &str| {
            let sysctls = json!([{"name": sysctl, "value": "1"}]);
            json!({"containers": [], host: true, "securityContext": {"sysctls": sysctls}})
        };
        let strict = Admission::new(&[]).expect("valid settings");
        let message_for =
            |sysctl, host| check(&strict, with(sysctl, host)).map(|(_, message)| message).unwrap_or_default();
        assert_eq!(message_for("kernel.shm_rmid_forced", "hostNetwork"), "");
        assert_eq!(message_for("net/ipv4/tcp_syncookies", "hostIPC"), "");
        assert_eq!(message_for("kernel.msgmax", "hostPID"), "forbidden sysctl: \"kernel.msgmax\" not allowlisted");

        let shared = "forbidden sysctl: \"net.ipv4.tcp_syncookies\" not allowed with host Net enabled";
        assert_eq!(message_for("net.ipv4.tcp_syncookies", "hostNetwork"), shared);

        let allowed = ["kernel.msg*", "net.core.somaxconn"].map(str::to_owned);
        let lax = Admission::new(&allowed).expect("both are namespaced");
        assert_eq!(check(&lax, with("kernel.msgmax", "hostPID")), None);
        assert_eq!(check(&lax, with("net.core.somaxconn", "hostPID")), None);
        assert_eq!(
            check(&lax, with("net.core.somaxconn1", "hostPID")).map(|(reason, _)| reason),
            Some("SysctlForbidden".into())
        );

        let error = Admission::new(&["vm.swappiness".to_owned()]).expect_err("it is not namespaced");
        assert!(error.to_string().contains("vm.swappiness"), "{error}");
    }

    #[test]
    fn localhost_apparmor_profile_requires_kernel_support() {
        let [with, without] =
            [true, false].map(|has_app_armor| Admission { unsafe_sysctls: Vec::new(), has_app_armor });
        let profile = |kind: &str| {
            let profile = json!({"type": kind, "localhostProfile": "p"});
            json!({"containers": [{"name": "c", "securityContext": {"appArmorProfile": profile}}]})
        };
        assert_eq!(check(&with, profile("Localhost")), None);
        assert_eq!(check(&without, profile("RuntimeDefault")), None);
        let cause = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        assert_eq!(check(&without, profile("Localhost")), Some(("AppArmor".into(), cause.to_owned())));
    }
}
