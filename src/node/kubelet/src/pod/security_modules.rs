//! SELinux labels, and the SELinux and AppArmor settings that have no effect on this node.
//!
//! Labels reach the runtime only on a host with SELinux, where the runtime applies or rejects them. Elsewhere
//! Kubernetes ignores them, and many manifests rely on that.

use std::path::Path;

use cri::v1;
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, SELinuxOptions};
use kubelet_base::pod::PodExt;

/// Returns whether SELinux is enabled on the host.
pub fn has_selinux() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

/// Adds the Pod's SELinux label to its sandbox.
pub fn label_sandbox(pod: &Pod, config: &mut v1::PodSandboxConfig) {
    if let Some(security) = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut()) {
        security.selinux_options = label(pod_options(pod));
    }
}

/// Adds a container's SELinux label, which defaults to the Pod's.
pub fn label_container(pod: &Pod, container: &Container, config: &mut v1::ContainerConfig) {
    if let Some(security) = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut()) {
        security.selinux_options = container_label(pod, container);
    }
}

/// Describes the Pod's settings that will not confine it. `is_builtin_runtime` is false for an external runtime.
pub fn ineffective_settings(pod: &Pod, has_selinux: bool, is_builtin_runtime: bool) -> Vec<&'static str> {
    let containers = || pod.init_containers().iter().chain(pod.containers());
    let mut settings = Vec::new();
    if !has_selinux && containers().any(|container| container_label(pod, container).is_some()) {
        settings.push("seLinuxOptions have no effect, because SELinux is not enabled on the host");
    }

    let mut profiles = containers().filter_map(|container| app_armor_profile(pod, container));
    if is_builtin_runtime && profiles.any(|profile| profile.type_ == "RuntimeDefault") {
        settings.push("the appArmorProfile RuntimeDefault has no effect, because the runtime has no default profile");
    }
    settings
}

fn app_armor_profile<'a>(pod: &'a Pod, container: &'a Container) -> Option<&'a AppArmorProfile> {
    let own = container.security_context.as_ref().and_then(|security| security.app_armor_profile.as_ref());
    own.or_else(|| pod.pod_spec()?.security_context.as_ref()?.app_armor_profile.as_ref())
}

fn pod_options(pod: &Pod) -> Option<&SELinuxOptions> {
    pod.pod_spec()?.security_context.as_ref()?.se_linux_options.as_ref()
}

fn container_label(pod: &Pod, container: &Container) -> Option<v1::SeLinuxOption> {
    let own = container.security_context.as_ref().and_then(|security| security.se_linux_options.as_ref());
    label(own.or_else(|| pod_options(pod)))
}

/// Returns `None` for empty options, which many charts set.
fn label(options: Option<&SELinuxOptions>) -> Option<v1::SeLinuxOption> {
    let SELinuxOptions { user, role, type_, level } = options?.clone();
    let label = v1::SeLinuxOption {
        user: user.unwrap_or_default(),
        role: role.unwrap_or_default(),
        r#type: type_.unwrap_or_default(),
        level: level.unwrap_or_default(),
    };
    (label != v1::SeLinuxOption::default()).then_some(label)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(pod_level: Value, container_level: Value) -> Pod {
        let containers = json!([{"name": "c", "securityContext": container_level}]);
        let spec = json!({"securityContext": pod_level, "containers": containers});
        serde_json::from_value(json!({"spec": spec})).expect("a pod")
    }

    #[test]
    fn container_label_overrides_the_pods() {
        let level = |container_level: Value| {
            let pod = pod(json!({"seLinuxOptions": {"level": "s0:c1"}}), container_level);
            container_label(&pod, &pod.containers()[0]).map(|label| label.level)
        };

        assert_eq!(level(json!({})).as_deref(), Some("s0:c1"));
        assert_eq!(level(json!({"seLinuxOptions": {"level": "s0:c2"}})).as_deref(), Some("s0:c2"));
        assert_eq!(level(json!({"seLinuxOptions": {}})), None);
    }

    #[test]
    fn settings_are_reported_only_where_they_have_no_effect() {
        let pod = pod(json!({"appArmorProfile": {"type": "RuntimeDefault"}}), json!({"seLinuxOptions": {"type": "t"}}));

        assert_eq!(ineffective_settings(&pod, false, true).len(), 2);
        assert_eq!(ineffective_settings(&pod, true, false), [""; 0]);
    }
}
