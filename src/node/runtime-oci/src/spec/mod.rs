//! Builds the OCI runtime spec (`config.json`) from a CRI container config and its image, with containerd's defaults.

mod app_armor;
pub mod capabilities;
pub mod devices;
mod error;
pub mod mounts;
pub mod process;
pub mod resources;
pub mod seccomp;
pub mod user;

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
};

use cri::v1::{self, NamespaceMode};
use serde_json::{Value, json};

use crate::{
    cdi::{ContainerEdits, Hook, HookName},
    cgroup::Cgroup,
    terminal::TERM,
};
pub use error::SpecError;
use process::{Bounds, Process};
use user::User;

/// The container defaults from an image's config.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Image {
    /// The image's `ENTRYPOINT`.
    pub entrypoint: Vec<String>,
    /// The image's `CMD`: the entrypoint's arguments, or the command if there is no entrypoint.
    pub cmd: Vec<String>,
    /// Environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// `USER` or `USER:GROUP`, by name or ID. Empty means root.
    pub user: String,
    /// The signal that stops the container. Empty means SIGTERM.
    pub stop_signal: String,
}

/// The inputs for building a container's OCI spec.
#[derive(Debug)]
pub struct SpecInputs<'a> {
    /// The CRI container config.
    pub config: &'a v1::ContainerConfig,
    /// The mounts of `config` with their original sources. Staged sources do not exist yet.
    pub volumes: &'a [v1::Mount],
    /// The edits of the container's CDI devices.
    pub edits: &'a ContainerEdits,
    /// The image's defaults.
    pub image: &'a Image,
    /// The mounted root file system.
    pub root: &'a Path,
    /// The container's cgroup.
    pub cgroup: &'a Cgroup,
    /// The Pod's shared files, as (container path, host path) pairs.
    pub pod_files: &'a [(&'static str, PathBuf)],
    /// The symlink to the Pod's shared PID namespace.
    pub processes: &'a Path,
    /// The value of `HOSTNAME`.
    pub host_name: &'a str,
    /// The runtime's capability bounding set.
    pub capabilities: u64,
    /// The rlimit and OOM score that the runtime can grant.
    pub bounds: Bounds,
    /// The host ID range of the Pod's user namespace, if it has one.
    pub users: Option<&'a Range<u32>>,
}

/// Builds the OCI runtime spec. Also returns the resolved user.
///
/// # Errors
/// Fails if the user, command, a capability, a device or a security profile cannot be resolved.
pub fn oci_spec(inputs: &SpecInputs<'_>) -> Result<(Value, User), SpecError> {
    let SpecInputs { config, edits, image, root, cgroup, pod_files, host_name, .. } = inputs;
    let linux = config.linux.clone().unwrap_or_default();
    let security = linux.security_context.unwrap_or_default();
    let requested_resources = cgroup.applicable(linux.resources.unwrap_or_default())?;
    let privileged = security.privileged;
    let mut user = user::user(root, &security, &image.user)?;
    user.add_groups(edits.additional_gids.iter().copied().filter(|gid| *gid != 0))?;
    if let Some(users) = inputs.users {
        let known = |id: &&u32| usize::try_from(**id).is_ok_and(|id| id < users.len());
        if let Some(id) = [user.uid].iter().chain(&user.groups).find(|id| !known(id)) {
            return Err(SpecError::UnmappedId { id: *id, count: users.len() });
        }
    }

    let capabilities = capabilities::capabilities(security.capabilities.as_ref(), privileged, inputs.capabilities)?;
    let working_dir = if config.working_dir.is_empty() { &image.working_dir } else { &config.working_dir };

    // The container's own variables override these.
    let known: Vec<_> = config.tty.then(|| TERM.to_owned()).into_iter().chain(image.env.clone()).collect();
    let process = Process {
        arguments: process::arguments(&config.command, &config.args, image)?,
        environment: process::environment(&known, &config.envs, host_name, &user.home),
        working_dir,
        user: &user,
        capabilities: &capabilities,
        no_new_privileges: security.no_new_privs,
        oom_score_adj: requested_resources.oom_score_adj,
        bounds: inputs.bounds,
    };

    let mut devices = if privileged { devices::of_host(inputs.volumes)? } else { Vec::new() };
    devices.extend(devices::requested(&config.devices)?);
    for node in &edits.device_nodes {
        devices.push(devices::from_cdi(node, &user)?);
    }

    let mut resources = resources::limits(&requested_resources, cgroup.swap());
    resources["devices"] = devices::rules(&devices, privileged);
    let root_read_only = security.readonly_rootfs;

    let (nodes, device_mounts) = devices::nodes_and_bind_mounts(&devices, inputs.volumes, inputs.users.is_some())?;
    let context = mounts::MountContext {
        pod_files,
        devices: &device_mounts,
        cdi_mounts: &edits.mounts,
        cgroup,
        privileged,
        root_read_only,
    };
    let unless_privileged = |paths: &[String]| if privileged { Vec::new() } else { paths.to_vec() };
    let mut linux = json!({
        "cgroupsPath": cgroup.name(),
        "namespaces": namespaces(&security, inputs),
        "resources": resources,
        "devices": nodes,
        "rootfsPropagation": mounts::root_propagation(&config.mounts),
        "maskedPaths": unless_privileged(&security.masked_paths),
        "readonlyPaths": unless_privileged(&security.readonly_paths),
    });
    if !privileged && let Some(filter) = seccomp::filter(security.seccomp.as_ref(), &capabilities.granted)? {
        linux["seccomp"] = filter;
    }

    let mut process = process.to_json();
    if let Some(profile) = app_armor::profile(security.apparmor.as_ref(), &app_armor::loaded())? {
        process["apparmorProfile"] = profile.into();
    }

    let mut spec = json!({
        "ociVersion": "1.0.2",
        "root": {"path": root, "readonly": root_read_only},
        "process": process,
        "mounts": mounts::mounts(&config.mounts, &context),
        "linux": linux,
    });
    if !edits.hooks.is_empty() {
        spec["hooks"] = hooks(&edits.hooks);
    }
    Ok((spec, user))
}

/// Groups hooks by their name, as the OCI spec does.
fn hooks(hooks: &[Hook]) -> Value {
    let mut by_name: BTreeMap<HookName, Vec<&Hook>> = BTreeMap::new();
    for hook in hooks {
        by_name.entry(hook.hook_name).or_default().push(hook);
    }
    json!(by_name)
}

/// Lists the namespaces that the container creates or joins. It inherits the Pod's other namespaces from the shim.
fn namespaces(security: &v1::LinuxContainerSecurityContext, inputs: &SpecInputs<'_>) -> Vec<Value> {
    let has_users = inputs.users.is_some();
    let processes = inputs.processes;
    let mut own = vec![json!({"type": "mount"})];
    if has_users {
        own.push(json!({"type": "user"}));
    }

    match security.namespace_options.as_ref().map(v1::NamespaceOption::pid) {
        Some(NamespaceMode::Node) => {}
        Some(NamespaceMode::Pod) => own.push(json!({"type": "pid", "path": processes})),
        _ => own.push(json!({"type": "pid"})),
    }

    // On cgroup v1 the container's cgroups are bind-mounted instead.
    if inputs.cgroup.is_unified() && (!security.privileged || has_users) {
        own.push(json!({"type": "cgroup"}));
    }
    own
}

#[cfg(test)]
mod tests {
    use libcontainer::oci_spec::runtime::Spec;

    use super::*;

    fn build(config: &v1::ContainerConfig, image: &Image) -> Result<Value, SpecError> {
        let root = tempfile::tempdir().expect("a temporary directory");
        let cgroup = serde_json::from_value(json!({"name": "/p/c", "mounts": ["/sys/fs/cgroup"]})).expect("a group");
        let pod_files = [("/etc/hosts", PathBuf::from("/run/hosts"))];
        let built = oci_spec(&SpecInputs {
            config,
            volumes: &config.mounts,
            edits: &ContainerEdits::default(),
            image,
            root: root.path(),
            cgroup: &cgroup,
            pod_files: &pod_files,
            processes: Path::new("/run/processes"),
            host_name: "node",
            capabilities: u64::MAX,
            bounds: Bounds { open_files: [1 << 20; 2], oom_score_adj: -1000 },
            users: None,
        });
        built.map(|(spec, _user)| spec)
    }

    fn with(security: v1::LinuxContainerSecurityContext) -> v1::ContainerConfig {
        let linux = v1::LinuxContainerConfig { security_context: Some(security), resources: None };
        v1::ContainerConfig { command: vec!["true".to_owned()], linux: Some(linux), ..Default::default() }
    }

    #[test]
    fn spec_round_trips_through_libcontainer() {
        let security = v1::LinuxContainerSecurityContext {
            masked_paths: vec!["/proc/kcore".to_owned()],
            no_new_privs: true,
            ..Default::default()
        };

        for security in [security, v1::LinuxContainerSecurityContext { privileged: true, ..Default::default() }] {
            let oci_spec = build(&with(security), &Image::default()).expect("a document");
            let parsed: Spec = serde_json::from_value(oci_spec.clone()).expect("a valid spec");
            let back = serde_json::to_value(&parsed).expect("it encodes");

            // Capability sets are unordered and not compared. A key that libcontainer does not know would be missing.
            for part in [
                "/process/args",
                "/process/user",
                "/process/rlimits",
                "/mounts",
                "/linux/resources",
                "/linux/namespaces",
                "/linux/maskedPaths",
                "/linux/seccomp",
                "/linux/devices",
                "/root",
            ] {
                assert_eq!(back.pointer(part), oci_spec.pointer(part), "{part}");
            }

            let keys = |value: &Value, part: &str| {
                value.pointer(part).and_then(Value::as_object).map(|object| object.keys().cloned().collect::<Vec<_>>())
            };
            for part in ["", "/process", "/linux"] {
                assert_eq!(keys(&back, part), keys(&oci_spec, part), "{part}");
            }
        }
    }

    #[test]
    fn container_is_confined_unless_privileged() {
        let plain = build(&with(Default::default()), &Image::default()).expect("a document");
        assert!(plain["linux"]["seccomp"].is_object() && plain["process"].get("noNewPrivileges").is_none());
        assert_eq!(plain["process"]["capabilities"]["inheritable"], json!([]));
        let security = v1::LinuxContainerSecurityContext {
            privileged: true,
            masked_paths: vec!["/proc/kcore".to_owned()],
            ..Default::default()
        };
        let privileged = build(&with(security), &Image::default()).expect("a document");
        assert!(privileged["linux"].get("seccomp").is_none());
        assert_eq!(privileged["linux"]["maskedPaths"], json!([]));
    }

    #[test]
    fn missing_command_or_user_is_an_error() {
        let nothing = v1::ContainerConfig { command: Vec::new(), ..with(Default::default()) };
        assert!(build(&nothing, &Image::default()).expect_err("nothing to run").to_string().contains("no command"));
        let image = Image { user: "no-such-user".to_owned(), ..Image::default() };
        assert!(
            build(&with(Default::default()), &image).expect_err("no such user").to_string().contains("no-such-user")
        );
    }
}
