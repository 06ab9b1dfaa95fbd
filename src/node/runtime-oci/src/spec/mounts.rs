//! Builds the mount list of a container's OCI spec.

use std::path::Path;

use cri::v1::{self, MountPropagation};
use serde_json::{Value, json};

use super::devices::DEFAULT_DEVICES;
use crate::{cdi, cgroup::Cgroup};

/// The symlinks that libcontainer creates in every container.
const DEFAULT_LINKS: [&str; 6] = ["/dev/fd", "/dev/kcore", "/dev/ptmx", "/dev/stdin", "/dev/stdout", "/dev/stderr"];

/// The inputs for the mount list, besides the volumes.
#[derive(Debug)]
pub struct MountContext<'a> {
    /// The Pod's shared files, as (container path, host path) pairs.
    pub pod_files: &'a [(&'static str, std::path::PathBuf)],
    /// Bind-mounted devices, as (container path, host path) pairs.
    pub devices: &'a [(String, std::path::PathBuf)],
    /// The mounts of CDI devices. Those that are bind mounts are among the volumes too.
    pub cdi_mounts: &'a [cdi::Mount],
    /// The container's cgroup.
    pub cgroup: &'a Cgroup,
    /// Whether `/sys` and the cgroups are mounted writable.
    pub privileged: bool,
    /// Whether the root file system is read-only.
    pub root_read_only: bool,
}

/// Returns the mounts in mount order, parents before children.
pub fn mounts(requested: &[v1::Mount], context: &MountContext<'_>) -> Value {
    let mut all = default_mounts(context);
    all.extend(context.pod_files.iter().map(|(destination, file)| {
        // `/dev/shm` stays writable even with a read-only root.
        let read_only = context.root_read_only && destination.starts_with("/etc/");
        (destination.to_string(), bind(destination, file, &[if read_only { "ro" } else { "rw" }]))
    }));
    // A device can be written through a read-only mount, but the owner and mode of the host's node cannot be changed.
    all.extend(
        context.devices.iter().map(|(destination, device)| (destination.clone(), bind(destination, device, &["ro"]))),
    );

    // A volume or CDI mount replaces a default mount at the same path.
    let cdi_mount_at = |destination: &str| context.cdi_mounts.iter().find(|mount| mount.is_at(destination));
    all.retain(|(destination, _)| {
        cdi_mount_at(destination).is_none()
            && !requested.iter().any(|mount| same_path(&mount.container_path, destination))
    });
    let late = late(requested);
    let volumes = requested.iter().filter(|mount| !late.contains(mount));
    for mount in volumes {
        let mut json = volume(mount);
        if let Some(cdi_mount) = cdi_mount_at(&mount.container_path) {
            json["options"] = json!(cdi_mount.options);
        }
        all.push((mount.container_path.clone(), json));
    }

    for mount in context.cdi_mounts.iter().filter(|mount| !mount.is_bind()) {
        let cdi::Mount { container_path, fs_type, host_path, options } = mount;
        let json = json!({"destination": container_path, "type": fs_type, "source": host_path, "options": options});
        all.push((container_path.clone(), json));
    }
    all.sort_by_key(|(destination, _)| depth(destination));
    all.into_iter().map(|(_, mount)| mount).collect()
}

/// Returns the volumes to mount after libcontainer has finished, parents first. If a volume replaces `/dev`,
/// libcontainer would otherwise create its devices in the host's directory. It also fails if the path of one of them is taken.
pub fn late(requested: &[v1::Mount]) -> Vec<&v1::Mount> {
    let replaces_dev = requested.iter().any(|mount| same_path(&mount.container_path, "/dev"));
    let is_late = |mount: &&v1::Mount| {
        let is_default =
            DEFAULT_DEVICES.iter().chain(&DEFAULT_LINKS).any(|path| same_path(&mount.container_path, path));
        is_default || (replaces_dev && Path::new(&mount.container_path).starts_with("/dev"))
    };
    let mut late: Vec<&v1::Mount> = requested.iter().filter(is_late).collect();
    late.sort_by_key(|mount| depth(&mount.container_path));
    late
}

fn depth(destination: &str) -> usize {
    Path::new(destination).components().count()
}

/// Returns the propagation of the container's root: the widest that any volume requests. Only shims of older versions
/// pass `shared` on to libcontainer. See [`crate::mount_fixups`].
pub fn root_propagation(requested: &[v1::Mount]) -> &'static str {
    let is_requested = |propagation| requested.iter().any(|mount| mount.propagation() == propagation);
    if is_requested(MountPropagation::PropagationBidirectional) {
        "shared"
    } else if is_requested(MountPropagation::PropagationHostToContainer) {
        "slave"
    } else {
        "private"
    }
}

fn same_path(one: &str, other: &str) -> bool {
    Path::new(one).components().eq(Path::new(other).components())
}

fn volume(mount: &v1::Mount) -> Value {
    let access = match (mount.readonly, mount.recursive_read_only) {
        (true, true) => "rro",
        (true, false) => "ro",
        (false, _) => "rw",
    };
    let mut options = vec!["rbind", access];
    if mount.recursive_read_only {
        options.push("ro");
    }
    json!({"destination": mount.container_path, "type": "bind", "source": mount.host_path, "options": options})
}

fn bind(destination: &str, source: &Path, options: &[&str]) -> Value {
    let options: Vec<&str> = ["bind"].iter().chain(options).copied().collect();
    json!({"destination": destination, "type": "bind", "source": source, "options": options})
}

fn default_mounts(context: &MountContext<'_>) -> Vec<(String, Value)> {
    let sys_access = if context.privileged { "rw" } else { "ro" };
    let mount = |destination: &str, kind: &str, options: &[&str]| {
        (destination.to_owned(), json!({"destination": destination, "type": kind, "source": kind, "options": options}))
    };
    let mut all = vec![
        mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount("/dev/pts", "devpts", &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]),
        mount("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/sys", "sysfs", &["nosuid", "noexec", "nodev", sys_access]),
    ];
    if context.cgroup.is_unified() {
        all.push(mount("/sys/fs/cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", sys_access]));
        return all;
    }

    // Bind-mount the container's cgroup of each v1 hierarchy, where programs read their limits. libcontainer's `cgroup`
    // mount type would make the limits writable, and fails for co-mounted controllers. Like runc, omit the v2 hierarchy
    // of a hybrid host: programs that see it look for their limits there.
    all.push(mount("/sys/fs/cgroup", "tmpfs", &["nosuid", "noexec", "nodev", "mode=755", "size=64k"]));

    for (controllers, dir) in context.cgroup.v1_hierarchies() {
        let shared = controllers.split(',').filter(|one| *one != controllers);
        for name in std::iter::once(controllers).chain(shared) {
            let destination = format!("/sys/fs/cgroup/{name}");
            let mount = bind(&destination, &dir, &["nosuid", "noexec", "nodev", sys_access]);
            all.push((destination, mount));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(mounts: &[&str]) -> Cgroup {
        serde_json::from_value(json!({"name": "/pod/c", "mounts": mounts})).expect("a group")
    }

    fn destinations(requested: &[v1::Mount], cgroup: &Cgroup) -> Vec<String> {
        let pod_files = [("/etc/hosts", "/run/hosts".into())];
        let context = MountContext {
            pod_files: &pod_files,
            devices: &[],
            cdi_mounts: &[],
            cgroup,
            privileged: false,
            root_read_only: false,
        };
        let all = mounts(requested, &context);
        all.as_array()
            .expect("a list")
            .iter()
            .map(|mount| format!("{}={}", mount["destination"], mount["source"]).replace('"', ""))
            .collect()
    }

    fn mount(container: &str, propagation: MountPropagation) -> v1::Mount {
        let container_path = container.to_owned();
        v1::Mount { container_path, host_path: "/v".to_owned(), propagation: propagation as i32, ..Default::default() }
    }

    #[test]
    fn volumes_replace_defaults_and_parents_mount_first() {
        let plain = MountPropagation::PropagationPrivate;
        let requested = [mount("/etc/hosts/", plain), mount("/dev/shm/a/b", plain), mount("/data", plain)];
        let found = destinations(&requested, &group(&["/sys/fs/cgroup"]));
        assert!(found.contains(&"/etc/hosts/=/v".to_owned()) && !found.contains(&"/etc/hosts=/run/hosts".to_owned()));
        let at = |destination: &str| found.iter().position(|found| found.starts_with(destination)).expect("it exists");
        assert!(at("/data=") < at("/dev/pts=") && at("/dev/pts=") < at("/dev/shm/a/b="));
    }

    #[test]
    fn volumes_under_host_dev_are_mounted_late() {
        let plain = MountPropagation::PropagationPrivate;
        let requested = [mount("/dev/message", plain), mount("/devices", plain), mount("/dev/", plain)];
        let late: Vec<&str> = late(&requested).iter().map(|mount| mount.container_path.as_str()).collect();
        assert_eq!(late, ["/dev/", "/dev/message"]);
        let found = destinations(&requested, &group(&["/sys/fs/cgroup"]));
        assert!(found.contains(&"/devices=/v".to_owned()) && !found.contains(&"/dev/message=/v".to_owned()));
        assert!(super::late(&requested[..2]).is_empty());
    }

    #[test]
    fn v1_cgroups_are_mounted_under_every_controller_name() {
        let first = group(&["/sys/fs/cgroup/cpu,cpuacct", "/sys/fs/cgroup/memory"]);
        let found = destinations(&[], &first);
        for name in ["cpu,cpuacct", "cpu", "cpuacct"] {
            let destination = format!("/sys/fs/cgroup/{name}=/sys/fs/cgroup/cpu,cpuacct/pod/c");
            assert!(found.contains(&destination), "{destination}: {found:?}");
        }
        assert!(found.contains(&"/sys/fs/cgroup/memory=/sys/fs/cgroup/memory/pod/c".to_owned()));
    }

    #[test]
    fn root_propagation_is_widest_requested() {
        use MountPropagation::{
            PropagationBidirectional as Both, PropagationHostToContainer as In, PropagationPrivate as None,
        };
        let of = |modes: &[MountPropagation]| {
            root_propagation(&modes.iter().map(|mode| mount("/x", *mode)).collect::<Vec<_>>())
        };
        assert_eq!(
            [of(&[]), of(&[None]), of(&[None, In]), of(&[In, Both, None])],
            ["private", "private", "slave", "shared"]
        );
    }
}
