//! The checks of the Pod Security Standards. Their order and messages match upstream's `pod-security-admission`.

use std::{collections::BTreeSet, fmt::Display, iter};

use apimachinery::pod_spec::{ContainerView, all_containers};
use k8s_openapi::api::core::v1::{SELinuxOptions, Volume};

use super::Level;
use crate::pod_cache::PodView;

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// A short name for the violated rule.
    pub reason: String,
    /// The offending containers and values. Empty if `reason` is sufficient.
    pub detail: String,
}

fn violation(reason: &str, detail: impl Into<String>) -> Option<Violation> {
    Some(Violation { reason: reason.to_owned(), detail: detail.into() })
}

type Check = fn(&PodView) -> Option<Violation>;

/// A check, with the Pods that it applies to.
#[derive(Clone, Copy)]
enum Rule {
    Always(Check),
    /// Since v1.35, the check does not apply to a Pod in a user namespace, whose root user has no privileges on the host.
    HostUsers(Check),
}

const BASELINE: &[Rule] = &[
    Rule::Always(app_armor),
    Rule::Always(baseline_capabilities),
    Rule::Always(host_namespaces),
    Rule::Always(host_path_volumes),
    Rule::Always(host_ports),
    Rule::Always(host_probes),
    Rule::Always(privileged),
    Rule::HostUsers(proc_mount),
    Rule::Always(se_linux),
    Rule::Always(baseline_seccomp),
    Rule::Always(sysctls),
    Rule::Always(windows_host_process),
];

/// The baseline checks that have no stricter counterpart, followed by the stricter checks.
const RESTRICTED: &[Rule] = &[
    Rule::Always(app_armor),
    Rule::Always(host_namespaces),
    Rule::Always(host_ports),
    Rule::Always(host_probes),
    Rule::Always(privileged),
    Rule::Always(proc_mount),
    Rule::Always(se_linux),
    Rule::Always(sysctls),
    Rule::Always(windows_host_process),
    Rule::Always(privilege_escalation),
    Rule::Always(restricted_capabilities),
    Rule::Always(restricted_volumes),
    Rule::HostUsers(run_as_non_root),
    Rule::HostUsers(run_as_user),
    Rule::Always(restricted_seccomp),
];

/// The minor version of Kubernetes that introduced [`Rule::HostUsers`].
const USER_NAMESPACES_SINCE: u32 = 35;

/// Returns every violation of `level` in the Pod. `minor` is the pinned version of the standards, or `None` for the latest.
pub fn violations(level: Level, minor: Option<u32>, pod: &PodView) -> Vec<Violation> {
    let rules = match level {
        Level::Privileged => return Vec::new(),
        Level::Baseline => BASELINE,
        Level::Restricted => RESTRICTED,
    };

    let is_relaxed = pod.spec.host_users == Some(false) && minor.is_none_or(|minor| minor >= USER_NAMESPACES_SINCE);
    let violation = |rule: &Rule| match rule {
        Rule::HostUsers(_) if is_relaxed => None,
        Rule::Always(check) | Rule::HostUsers(check) => check(pod),
    };
    rules.iter().filter_map(violation).collect()
}

/// The settings that exist in both the Pod-level and the container-level security context. Unset strings are empty.
#[derive(Clone, Copy, Default)]
struct CommonSettings<'a> {
    app_armor_type: &'a str,
    seccomp_type: &'a str,
    se_linux: Option<&'a SELinuxOptions>,
    host_process: bool,
    run_as_non_root: Option<bool>,
    run_as_user: Option<i64>,
}

/// Reads an `Option<&PodSecurityContext>` or `Option<&SecurityContext>`, which share these field names but no trait.
macro_rules! common_settings {
    ($context:expr) => {
        $context.map_or_else(CommonSettings::default, |context| CommonSettings {
            app_armor_type: context.app_armor_profile.as_ref().map_or("", |profile| &profile.type_),
            seccomp_type: context.seccomp_profile.as_ref().map_or("", |profile| &profile.type_),
            se_linux: context.se_linux_options.as_ref(),
            host_process: context.windows_options.as_ref().is_some_and(|options| options.host_process == Some(true)),
            run_as_non_root: context.run_as_non_root,
            run_as_user: context.run_as_user,
        })
    };
}

fn pod_settings(pod: &PodView) -> CommonSettings<'_> {
    common_settings!(pod.spec.security_context.as_ref())
}

fn container_settings(container: ContainerView<'_>) -> CommonSettings<'_> {
    common_settings!(container.security_context)
}

/// The security contexts that have a forbidden setting.
struct Offenders<'a> {
    /// Whether the Pod-level context is one of them.
    pod: bool,
    containers: Vec<&'a str>,
    settings: Vec<CommonSettings<'a>>,
}

impl<'a> Offenders<'a> {
    /// Returns `None` if neither the Pod nor any container has a forbidden setting.
    fn find(pod: &'a PodView, is_forbidden: impl Fn(&CommonSettings<'_>) -> bool) -> Option<Self> {
        let all_settings = iter::once(pod_settings(pod)).chain(all_containers(&pod.spec).map(container_settings));
        let settings: Vec<_> = all_settings.filter(&is_forbidden).collect();
        (!settings.is_empty()).then(|| Self {
            pod: is_forbidden(&pod_settings(pod)),
            containers: containers_where(pod, |container| is_forbidden(&container_settings(container))),
            settings,
        })
    }

    /// Formats as `pod`, `container "a"` or `pod and containers "a", "b"`.
    fn describe(&self) -> String {
        let pod = self.pod.then(|| "pod".to_owned());
        let containers = (!self.containers.is_empty()).then(|| describe_containers(&self.containers));
        pod.into_iter().chain(containers).collect::<Vec<_>>().join(" and ")
    }
}

/// Returns the names of the containers that satisfy `predicate`.
fn containers_where<'a>(pod: &'a PodView, predicate: impl Fn(ContainerView<'a>) -> bool) -> Vec<&'a str> {
    all_containers(&pod.spec).filter(|container| predicate(*container)).map(|container| container.name).collect()
}

/// Returns the names of the containers for which `forbidden` yields values, and the set of those values. Returns `None` if
/// there are no such containers.
fn forbidden_values<'a, T: Ord>(
    pod: &'a PodView,
    forbidden: impl Fn(ContainerView<'a>) -> Vec<T>,
) -> Option<(Vec<&'a str>, BTreeSet<T>)> {
    let containers = containers_where(pod, |container| !forbidden(container).is_empty());
    (!containers.is_empty()).then(|| (containers, all_containers(&pod.spec).flat_map(forbidden).collect()))
}

fn is_windows(pod: &PodView) -> bool {
    pod.spec.os.as_ref().is_some_and(|os| os.name == "windows")
}

fn join(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn join_quoted(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    join(items.into_iter().map(|item| format!("{:?}", item.as_ref())))
}

fn pluralize<'w>(singular: &'w str, plural: &'w str, count: usize) -> &'w str {
    if count == 1 { singular } else { plural }
}

/// Formats as `container "a"` or `containers "a", "b"`.
fn describe_containers(names: &[&str]) -> String {
    format!("{} {}", pluralize("container", "containers", names.len()), join_quoted(names))
}

fn host_namespaces(pod: &PodView) -> Option<Violation> {
    let fields =
        [("hostNetwork", pod.spec.host_network), ("hostPID", pod.spec.host_pid), ("hostIPC", pod.spec.host_ipc)];
    let enabled = join(fields.iter().filter(|(_, value)| *value == Some(true)).map(|(name, _)| format!("{name}=true")));
    if enabled.is_empty() { None } else { violation("host namespaces", enabled) }
}

fn privileged(pod: &PodView) -> Option<Violation> {
    let names = containers_where(pod, |container| {
        container.security_context.and_then(|context| context.privileged) == Some(true)
    });
    if names.is_empty() {
        return None;
    }
    violation("privileged", format!("{} must not set securityContext.privileged=true", describe_containers(&names)))
}

const BASELINE_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Describes the containers that add capabilities outside `allowed`, if there are any.
fn describe_added_capabilities(pod: &PodView, allowed: &[&str]) -> Option<String> {
    let (names, capabilities) = forbidden_values(pod, |container| {
        let added = container.security_context.and_then(|context| context.capabilities.as_ref()?.add.as_ref());
        added.into_iter().flatten().filter(|capability| !allowed.contains(&capability.as_str())).collect()
    })?;
    let containers = describe_containers(&names);
    let capabilities = join_quoted(capabilities);
    Some(format!("{containers} must not include {capabilities} in securityContext.capabilities.add"))
}

fn baseline_capabilities(pod: &PodView) -> Option<Violation> {
    violation("non-default capabilities", describe_added_capabilities(pod, BASELINE_CAPABILITIES)?)
}

fn restricted_capabilities(pod: &PodView) -> Option<Violation> {
    if is_windows(pod) {
        return None;
    }
    let missing_drop = containers_where(pod, |container| {
        let dropped = container.security_context.and_then(|context| context.capabilities.as_ref()?.drop.as_ref());
        !dropped.into_iter().flatten().any(|capability| capability == "ALL")
    });

    let mut details = Vec::new();
    if !missing_drop.is_empty() {
        let containers = describe_containers(&missing_drop);
        details.push(format!("{containers} must set securityContext.capabilities.drop=[\"ALL\"]"));
    }
    details.extend(describe_added_capabilities(pod, &["NET_BIND_SERVICE"]));
    if details.is_empty() { None } else { violation("unrestricted capabilities", details.join("; ")) }
}

fn host_path_volumes(pod: &PodView) -> Option<Violation> {
    let volumes = pod.spec.volumes.iter().flatten();
    let names: Vec<_> = volumes.filter(|volume| volume.host_path.is_some()).map(|volume| &volume.name).collect();
    if names.is_empty() {
        return None;
    }
    violation("hostPath volumes", format!("{} {}", pluralize("volume", "volumes", names.len()), join_quoted(&names)))
}

/// Returns the JSON name of the volume's source if the restricted level forbids it.
fn restricted_volume_type(volume: &Volume) -> Option<&'static str> {
    // The pattern is exhaustive so that a new volume type does not compile until it is classified.
    let Volume {
        name: _,
        config_map: _,
        csi: _,
        downward_api: _,
        empty_dir: _,
        ephemeral: _,
        image: _,
        persistent_volume_claim: _,
        projected: _,
        secret: _,
        aws_elastic_block_store,
        azure_disk,
        azure_file,
        cephfs,
        cinder,
        fc,
        flex_volume,
        flocker,
        gce_persistent_disk,
        git_repo,
        glusterfs,
        host_path,
        iscsi,
        nfs,
        photon_persistent_disk,
        portworx_volume,
        quobyte,
        rbd,
        scale_io,
        storageos,
        vsphere_volume,
    } = volume;

    let restricted = [
        ("awsElasticBlockStore", aws_elastic_block_store.is_some()),
        ("azureDisk", azure_disk.is_some()),
        ("azureFile", azure_file.is_some()),
        ("cephfs", cephfs.is_some()),
        ("cinder", cinder.is_some()),
        ("fc", fc.is_some()),
        ("flexVolume", flex_volume.is_some()),
        ("flocker", flocker.is_some()),
        ("gcePersistentDisk", gce_persistent_disk.is_some()),
        ("gitRepo", git_repo.is_some()),
        ("glusterfs", glusterfs.is_some()),
        ("hostPath", host_path.is_some()),
        ("iscsi", iscsi.is_some()),
        ("nfs", nfs.is_some()),
        ("photonPersistentDisk", photon_persistent_disk.is_some()),
        ("portworxVolume", portworx_volume.is_some()),
        ("quobyte", quobyte.is_some()),
        ("rbd", rbd.is_some()),
        ("scaleIO", scale_io.is_some()),
        ("storageos", storageos.is_some()),
        ("vsphereVolume", vsphere_volume.is_some()),
    ];
    restricted.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
}

fn restricted_volumes(pod: &PodView) -> Option<Violation> {
    let volumes = pod.spec.volumes.iter().flatten();
    let (names, types): (Vec<_>, BTreeSet<_>) =
        volumes.filter_map(|volume| Some((&volume.name, restricted_volume_type(volume)?))).unzip();
    if names.is_empty() {
        return None;
    }

    let detail = format!(
        "{} {} {} {} {}",
        pluralize("volume", "volumes", names.len()),
        join_quoted(&names),
        pluralize("uses", "use", names.len()),
        pluralize("restricted volume type", "restricted volume types", types.len()),
        join_quoted(&types)
    );
    violation("restricted volume types", detail)
}

fn host_ports(pod: &PodView) -> Option<Violation> {
    // Upstream sorts the ports as strings, so 443 comes before 80.
    let (names, ports) = forbidden_values(pod, |container| {
        let ports = container.ports.iter().filter_map(|port| port.host_port);
        ports.filter(|port| *port != 0).map(|port| port.to_string()).collect()
    })?;

    let detail = format!(
        "{} {} {} {}",
        describe_containers(&names),
        pluralize("uses", "use", names.len()),
        pluralize("hostPort", "hostPorts", ports.len()),
        join(&ports)
    );
    violation("hostPort", detail)
}

fn host_probes(pod: &PodView) -> Option<Violation> {
    let (names, hosts) = forbidden_values(pod, |container| {
        let probes = container.probes.into_iter().flatten().map(|probe| (&probe.http_get, &probe.tcp_socket));
        let hooks = container.lifecycle.into_iter().flat_map(|lifecycle| [&lifecycle.post_start, &lifecycle.pre_stop]);
        let hooks = hooks.flatten().map(|hook| (&hook.http_get, &hook.tcp_socket));
        let hosts = probes.chain(hooks).flat_map(|(http, tcp)| {
            [http.as_ref().and_then(|http| http.host.as_ref()), tcp.as_ref().and_then(|tcp| tcp.host.as_ref())]
        });
        hosts.flatten().filter(|host| !host.is_empty()).collect()
    })?;

    let detail = format!(
        "{} {} probe or lifecycle {} {}",
        describe_containers(&names),
        pluralize("uses", "use", names.len()),
        pluralize("host", "hosts", hosts.len()),
        join_quoted(&hosts)
    );
    violation("probe or lifecycle host", detail)
}

fn proc_mount(pod: &PodView) -> Option<Violation> {
    let (names, types) = forbidden_values(pod, |container| {
        let proc_mount = container.security_context.and_then(|context| context.proc_mount.as_deref());
        proc_mount.filter(|proc_mount| !matches!(*proc_mount, "" | "Default")).into_iter().collect()
    })?;
    let detail =
        format!("{} must not set securityContext.procMount to {}", describe_containers(&names), join_quoted(types));
    violation("procMount", detail)
}

fn se_linux(pod: &PodView) -> Option<Violation> {
    fn forbidden_type(options: &SELinuxOptions) -> Option<&str> {
        const ALLOWED: &[&str] = &["", "container_t", "container_init_t", "container_kvm_t", "container_engine_t"];
        options.type_.as_deref().filter(|name| !ALLOWED.contains(name))
    }

    let sets_user = |options: &SELinuxOptions| options.user.as_ref().is_some_and(|user| !user.is_empty());
    let sets_role = |options: &SELinuxOptions| options.role.as_ref().is_some_and(|role| !role.is_empty());
    let offenders = Offenders::find(pod, |settings| {
        settings
            .se_linux
            .is_some_and(|options| forbidden_type(options).is_some() || sets_user(options) || sets_role(options))
    })?;

    let options = || offenders.settings.iter().filter_map(|settings| settings.se_linux);
    let types: BTreeSet<_> = options().filter_map(forbidden_type).collect();
    let mut details = Vec::new();
    if !types.is_empty() {
        details.push(format!("{} {}", pluralize("type", "types", types.len()), join_quoted(&types)));
    }
    if options().any(sets_user) {
        details.push("user may not be set".to_owned());
    }
    if options().any(sets_role) {
        details.push("role may not be set".to_owned());
    }

    let detail =
        format!("{} set forbidden securityContext.seLinuxOptions: {}", offenders.describe(), details.join("; "));
    violation("seLinuxOptions", detail)
}

/// Returns whether an AppArmor or seccomp profile type is forbidden. An unset type is allowed.
fn is_forbidden_profile(profile_type: &str) -> bool {
    !matches!(profile_type, "" | "RuntimeDefault" | "Localhost")
}

fn app_armor(pod: &PodView) -> Option<Violation> {
    let mut details = Vec::new();
    let mut count = 0;
    if let Some(offenders) = Offenders::find(pod, |settings| is_forbidden_profile(settings.app_armor_type)) {
        let types: BTreeSet<_> = offenders.settings.iter().map(|settings| settings.app_armor_type).collect();
        let setters = offenders.describe();
        let types = join_quoted(types);
        details.push(format!("{setters} must not set securityContext.appArmorProfile.type to {types}"));
        count += offenders.settings.len();
    }

    let annotations: Vec<String> = pod
        .metadata
        .annotations
        .iter()
        .flatten()
        .filter(|(key, value)| {
            key.starts_with("container.apparmor.security.beta.kubernetes.io/")
                && !matches!(value.as_str(), "" | "runtime/default")
                && !value.starts_with("localhost/")
        })
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    if !annotations.is_empty() {
        details.push(format!("{} {}", pluralize("annotation", "annotations", annotations.len()), join(&annotations)));
        count += annotations.len();
    }

    if details.is_empty() {
        return None;
    }
    violation(pluralize("forbidden AppArmor profile", "forbidden AppArmor profiles", count), details.join("; "))
}

fn baseline_seccomp(pod: &PodView) -> Option<Violation> {
    let offenders = Offenders::find(pod, |settings| is_forbidden_profile(settings.seccomp_type))?;
    let types: BTreeSet<_> = offenders.settings.iter().map(|settings| settings.seccomp_type).collect();
    let setters = offenders.describe();
    let types = join_quoted(types);
    violation("seccompProfile", format!("{setters} must not set securityContext.seccompProfile.type to {types}"))
}

fn restricted_seccomp(pod: &PodView) -> Option<Violation> {
    if is_windows(pod) {
        return None;
    }
    if let Some(violation) = baseline_seccomp(pod) {
        return Some(violation);
    }

    let unset = containers_where(pod, |container| container_settings(container).seccomp_type.is_empty());
    if !pod_settings(pod).seccomp_type.is_empty() || unset.is_empty() {
        return None;
    }

    let detail = format!(
        "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
        describe_containers(&unset)
    );
    violation("seccompProfile", detail)
}

const SAFE_SYSCTLS: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
];

fn sysctls(pod: &PodView) -> Option<Violation> {
    let sysctls = pod.spec.security_context.as_ref()?.sysctls.iter().flatten();
    let names: Vec<_> =
        sysctls.map(|sysctl| sysctl.name.as_str()).filter(|name| !SAFE_SYSCTLS.contains(name)).collect();
    if names.is_empty() { None } else { violation("forbidden sysctls", join(names)) }
}

fn windows_host_process(pod: &PodView) -> Option<Violation> {
    let setters = Offenders::find(pod, |settings| settings.host_process)?.describe();
    violation("hostProcess", format!("{setters} must not set securityContext.windowsOptions.hostProcess=true"))
}

fn privilege_escalation(pod: &PodView) -> Option<Violation> {
    let names = containers_where(pod, |container| {
        container.security_context.and_then(|context| context.allow_privilege_escalation) != Some(false)
    });
    if is_windows(pod) || names.is_empty() {
        return None;
    }
    let detail = format!("{} must set securityContext.allowPrivilegeEscalation=false", describe_containers(&names));
    violation("allowPrivilegeEscalation != false", detail)
}

fn run_as_non_root(pod: &PodView) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if let Some(offenders) = Offenders::find(pod, |settings| settings.run_as_non_root == Some(false)) {
        return violation(REASON, format!("{} must not set securityContext.runAsNonRoot=false", offenders.describe()));
    }

    let unset = containers_where(pod, |container| container_settings(container).run_as_non_root.is_none());
    if pod_settings(pod).run_as_non_root == Some(true) || unset.is_empty() {
        return None;
    }
    violation(REASON, format!("pod or {} must set securityContext.runAsNonRoot=true", describe_containers(&unset)))
}

fn run_as_user(pod: &PodView) -> Option<Violation> {
    let setters = Offenders::find(pod, |settings| settings.run_as_user == Some(0))?.describe();
    violation("runAsUser=0", format!("{setters} must not set runAsUser=0"))
}
