//! Creates per-Pod volume directories with the right ownership and permissions.
//!
//! As upstream, they are world-writable. With `fsGroup` they belong to that group, and the setgid bit passes it on to
//! new files. `medium: Memory` volumes are tmpfs mounts, which also have the sticky bit.

use std::{
    ffi::CString,
    fs::{self, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::Path,
};

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use kubelet_base::{fields::NodeInfo, pod::PodExt, quantity, resources::PodResources};
use rustix::{
    io::Errno,
    mount::{MountFlags, UnmountFlags},
};

/// The extension of a directory or an image that is still being set up. Volume names contain no dot, so it cannot
/// collide.
pub const STAGING_EXTENSION: &str = "new";

const STICKY: u32 = 0o1000;

/// The ownership to apply to a Pod's volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Owners {
    /// The `fsGroup`.
    pub group: Option<u32>,
    /// The owner of token files, if all containers run as the same user.
    pub user: Option<u32>,
}

impl Owners {
    /// Returns the ownership that the kubelet can apply. Only root can chown, and only then do containers run as other
    /// users.
    pub fn applicable(pod: &Pod) -> Self {
        if rustix::process::geteuid().is_root() { Self::of(pod) } else { Self::default() }
    }

    /// Returns the ownership that the Pod's security context requests.
    pub fn of(pod: &Pod) -> Self {
        let pod_level = pod.pod_spec().and_then(|spec| spec.security_context.as_ref());
        let mut users = pod.init_containers().iter().chain(pod.containers()).map(|container| {
            let own = container.security_context.as_ref().and_then(|own| own.run_as_user);
            own.or_else(|| pod_level?.run_as_user)
        });
        let first = users.next().flatten();
        let user = first.filter(|_| users.all(|user| user == first));
        let id = |id: i64| u32::try_from(id).ok();
        Self { group: pod_level.and_then(|security| security.fs_group).and_then(id), user: user.and_then(id) }
    }
}

/// Creates a volume directory if it is missing. It appears atomically with its final group and mode.
pub(super) fn create_dir_atomically(path: &Path, group: Option<u32>) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let staging = path.with_extension(STAGING_EXTENSION);
    fs::create_dir_all(&staging)?;
    chown(&staging, None, group)?;
    fs::set_permissions(&staging, Permissions::from_mode(mode(group)))?;
    fs::rename(staging, path)
}

fn mode(group: Option<u32>) -> u32 {
    if group.is_some() { 0o2777 } else { 0o777 }
}

/// Mounts a tmpfs of at most `bytes` at `path`, unless one is already mounted.
pub(super) fn mount_memory(path: &Path, bytes: u64, group: Option<u32>) -> io::Result<()> {
    let owner = group.map(|group| format!(",gid={group}")).unwrap_or_default();
    mount_tmpfs(path, &format!("size={bytes},mode={:o}{owner}", mode(group) | STICKY))
}

/// Mounts a tmpfs with these `options` at `path`, unless one is already mounted.
pub(super) fn mount_tmpfs(path: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let device = |path: &Path| fs::metadata(path).map(|data| data.dev());
    if device(path)? != device(path.parent().unwrap_or(path))? {
        return Ok(());
    }

    let mount = |options: &str| -> io::Result<()> {
        Ok(rustix::mount::mount("tmpfs", path, "tmpfs", MountFlags::empty(), CString::new(options)?.as_c_str())?)
    };
    // Keep the contents out of swap. `noswap` requires Linux 6.4.
    match mount(&format!("{options},noswap")) {
        Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => mount(options),
        mounted => mounted,
    }
}

/// Unmounts the tmpfs volumes in `dir`.
pub(super) fn unmount_memory(dir: &Path) {
    for volume in fs::read_dir(dir).into_iter().flatten().flatten() {
        // This fails harmlessly for disk-backed volumes, which are not mount points.
        let _ = rustix::mount::unmount(volume.path(), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
    }
}

/// Returns the tmpfs size: the smallest of `sizeLimit`, the Pod's memory limit and node allocatable.
pub(super) fn memory_bytes(source: &EmptyDirVolumeSource, pod: &Pod, node: &NodeInfo) -> u64 {
    let pod_level = u64::try_from(PodResources::of(pod).limits.memory_limit_in_bytes).ok().filter(|bytes| *bytes > 0);
    let node_allocatable = node.allocatable.get("memory").and_then(quantity::positive);
    let own = source.size_limit.as_ref().and_then(quantity::positive);
    // A size of 0 means unlimited to the kernel.
    [own, pod_level, node_allocatable].into_iter().flatten().min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).expect("a pod")
    }

    #[test]
    fn user_is_set_only_if_all_containers_share_it() {
        let owners = |pod_level: Value, own: [Value; 2]| {
            let [one, other] = own.map(|own| json!({"name": "c", "securityContext": {"runAsUser": own}}));
            Owners::of(&pod(json!({"securityContext": pod_level, "initContainers": [one], "containers": [other]})))
        };
        assert_eq!(owners(json!({"fsGroup": 7}), [Value::Null, Value::Null]), Owners { group: Some(7), user: None });
        assert_eq!(owners(json!({"runAsUser": 5}), [Value::Null, 5.into()]), Owners { group: None, user: Some(5) });
        assert_eq!(owners(json!({"runAsUser": 5}), [Value::Null, 6.into()]).user, None);
        assert_eq!(owners(json!({}), [5.into(), Value::Null]).user, None);
    }

    #[test]
    fn volume_is_world_writable_and_propagates_fs_group() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let own = fs::metadata(dir.path()).expect("exists").gid();
        // Only root can chown to another group.
        let group = if rustix::process::geteuid().is_root() { own + 1234 } else { own };
        let mode_and_gid =
            |path: &Path| fs::metadata(path).map(|data| (data.mode() & 0o7777, data.gid())).expect("exists");
        let [plain, shared] = ["plain", "shared"].map(|name| dir.path().join("volumes").join(name));
        create_dir_atomically(&plain, None).expect("creation succeeds");
        create_dir_atomically(&shared, Some(group)).expect("creation succeeds");
        assert_eq!((mode_and_gid(&plain), mode_and_gid(&shared)), ((0o777, own), (0o2777, group)));

        fs::create_dir(shared.join("inner")).expect("a directory");
        fs::write(shared.join("inner/file"), "").expect("a file");
        assert_eq!(mode_and_gid(&shared.join("inner/file")).1, group);
        fs::set_permissions(&plain, Permissions::from_mode(0o700)).expect("chmod as a container would");
        create_dir_atomically(&plain, None).expect("exists");
        assert_eq!(mode_and_gid(&plain).0, 0o700, "the container's mode is preserved");
        assert_eq!(fs::read_dir(dir.path().join("volumes")).expect("the directory").count(), 2);
    }

    #[test]
    fn tmpfs_volume_has_size_limit_and_group_and_unmounts() {
        test_support::require_root!();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let volume = dir.path().join("cache");
        mount_memory(&volume, 1 << 20, Some(1234)).expect("mount succeeds");
        fs::write(volume.join("file"), "kept").expect("write succeeds");
        mount_memory(&volume, 1 << 20, Some(1234)).expect("exists");
        assert_eq!(fs::read_to_string(volume.join("file")).expect("the file"), "kept");

        let data = fs::metadata(&volume).expect("exists");
        assert_eq!((data.mode() & 0o7777, data.gid()), (0o3777, 1234));
        let full = fs::write(volume.join("large"), vec![0; 2 << 20]).expect_err("it is too large");
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        unmount_memory(dir.path());
        assert_eq!(fs::read_dir(&volume).expect("the directory").count(), 0);
    }

    #[test]
    fn tmpfs_size_is_capped_by_pod_memory_limit() {
        let node =
            NodeInfo { allocatable: [("memory".to_owned(), Quantity("1Gi".to_owned()))].into(), ..NodeInfo::default() };
        let bytes = |size: &str, limits: [&str; 2]| {
            let [one, other] = limits.map(|limit| match limit {
                "" => json!({"name": "c"}),
                limit => json!({"name": "c", "resources": {"limits": {"memory": limit}}}),
            });
            let source = EmptyDirVolumeSource { size_limit: Some(Quantity(size.to_owned())), ..Default::default() };
            memory_bytes(&source, &pod(json!({"containers": [one, other]})), &node) >> 20
        };
        assert_eq!(bytes("64Mi", ["", ""]), 64);
        assert_eq!(bytes("64Mi", ["16Mi", "16Mi"]), 32);
        assert_eq!(bytes("64Mi", ["16Mi", ""]), 64);
        assert_eq!(bytes("0", ["", ""]), 1024);
    }
}
