//! A container's device nodes and device cgroup rules.

use std::{
    collections::HashSet,
    fs, io,
    ops::RangeInclusive,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use cri::v1;
use fs_utils::path::normalize;
use rustix::fs::{major, minor};
use serde_json::{Value, json};
use walkdir::{DirEntry, WalkDir};

use super::{SpecError, user::User};
use crate::cdi::{DeviceNode, NodeType};

/// Entries of `/dev` that are per-container and never taken from the host.
const PER_CONTAINER: [&str; 7] = ["pts", "shm", "fd", "mqueue", "console", "ptmx", ".udev"];

/// The devices that libcontainer creates in every container.
pub const DEFAULT_DEVICES: [&str; 6] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/tty", "/dev/urandom", "/dev/random"];

/// The major numbers of the nodes in a devpts.
const PTY_MAJORS: RangeInclusive<u32> = 136..=143;

/// A host device exposed to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    host: PathBuf,
    destination: PathBuf,
    kind: NodeType,
    major: u32,
    minor: u32,
    mode: u32,
    uid: u32,
    gid: u32,
    /// Letters of `rwm`. Empty if the container gets only the node.
    access: String,
}

impl Device {
    /// Describes the node at `host`, if `data` is that of a device.
    fn of_node(host: &Path, data: &fs::Metadata, destination: &Path, access: &str) -> Option<Self> {
        let kind = match data.file_type() {
            kind if kind.is_char_device() => NodeType::Character,
            kind if kind.is_block_device() => NodeType::Block,
            _ => return None,
        };
        Some(Self {
            host: host.to_owned(),
            destination: normalize("/", destination),
            kind,
            major: major(data.rdev()),
            minor: minor(data.rdev()),
            mode: data.mode() & 0o777,
            uid: data.uid(),
            gid: data.gid(),
            access: access.to_owned(),
        })
    }

    /// A pseudo-terminal can be opened only through its node in the devpts, and not through a copy.
    fn is_pty(&self) -> bool {
        self.kind == NodeType::Character && PTY_MAJORS.contains(&self.major)
    }

    /// Returns the host path that the container sees at the device's destination, if that is in one of `volumes`.
    fn path_in(&self, volumes: &[v1::Mount]) -> Option<PathBuf> {
        let below = |volume: &v1::Mount| self.destination.strip_prefix(normalize("/", &volume.container_path)).ok();
        let enclosing = volumes.iter().filter_map(|volume| Some((volume, below(volume)?)));
        let (volume, rest) = enclosing.min_by_key(|(_, rest)| rest.as_os_str().len())?;
        Some(Path::new(&volume.host_path).iter().chain(rest).collect())
    }
}

/// Resolves the requested devices. A directory stands for all devices in it.
///
/// # Errors
/// Fails if a path does not exist or contains no device.
pub fn requested(devices: &[v1::Device]) -> Result<Vec<Device>, SpecError> {
    let mut found = Vec::new();
    for device in devices {
        let access = if device.permissions.is_empty() { "rwm" } else { &device.permissions };
        let host = Path::new(&device.host_path);
        let destination = Path::new(&device.container_path);
        let destination = if device.container_path.is_empty() { host } else { destination };
        let before = found.len();
        // The Pod's root may be unable to follow a symlink that the runtime can.
        fs::canonicalize(host)
            .and_then(|target| collect(&target, destination, access, &mut found))
            .map_err(|source| SpecError::Device { path: host.to_owned(), source })?;
        if found.len() == before {
            return Err(SpecError::NotADevice(host.to_owned()));
        }
    }

    Ok(found)
}

/// Resolves a node of a CDI device. The host's node supplies the type and the numbers, unless the spec has both.
///
/// # Errors
/// Fails if the host's node is needed and is missing or of another type.
pub fn from_cdi(node: &DeviceNode, user: &User) -> Result<Device, SpecError> {
    const DEFAULT_MODE: u32 = 0o666;

    let host = Path::new(node.host_path());
    let destination = Path::new(&node.path);
    let mut device = match node.node_type {
        Some(kind) if node.major != 0 || kind == NodeType::Fifo => Device {
            host: host.to_owned(),
            destination: normalize("/", destination),
            kind,
            major: node.major,
            minor: node.minor,
            mode: DEFAULT_MODE,
            uid: 0,
            gid: 0,
            access: node.access().to_owned(),
        },
        _ => {
            let failed = |source| SpecError::Device { path: host.to_owned(), source };
            let target = fs::canonicalize(host).map_err(failed)?;
            let data = fs::metadata(&target).map_err(failed)?;
            Device::of_node(&target, &data, destination, node.access())
                .ok_or_else(|| SpecError::NotADevice(host.to_owned()))?
        }
    };
    if node.node_type.is_some_and(|kind| kind != device.kind) {
        return Err(SpecError::DeviceTypeMismatch(host.to_owned()));
    }

    if node.major != 0 {
        device.major = node.major;
        device.minor = node.minor;
    }
    device.mode = node.file_mode.unwrap_or(device.mode) & 0o777;
    device.uid = node.uid.unwrap_or(user.uid);
    device.gid = node.gid.unwrap_or(user.gid);
    Ok(device)
}

/// Lists the host's devices for a privileged container, except at paths that `volumes` provide.
///
/// # Errors
/// Fails if `/dev` cannot be read.
pub fn of_host(volumes: &[v1::Mount]) -> Result<Vec<Device>, SpecError> {
    let mut found = Vec::new();
    collect(Path::new("/dev"), Path::new("/dev"), "rwm", &mut found).map_err(SpecError::HostDevices)?;
    found.retain(|device| !device.is_pty() && device.path_in(volumes).is_none());
    Ok(found)
}

fn collect(host: &Path, destination: &Path, access: &str, found: &mut Vec<Device>) -> io::Result<()> {
    let is_per_container = |entry: &DirEntry| {
        entry.depth() > 0 && PER_CONTAINER.iter().any(|name| entry.path() == Path::new("/dev").join(name))
    };

    // Symlinks are aliases, and the walk finds their targets anyway.
    for entry in WalkDir::new(host).into_iter().filter_entry(|entry| !is_per_container(entry)) {
        match entry.and_then(|entry| Ok((entry.metadata()?, entry.into_path()))) {
            Ok((data, path)) => {
                let below_host = path.iter().skip(host.iter().count());
                let destination: PathBuf = destination.iter().chain(below_host).collect();
                found.extend(Device::of_node(&path, &data, &destination, access));
            }
            // The device may have been unplugged meanwhile.
            Err(error) if error.io_error().is_some_and(|error| error.kind() == io::ErrorKind::NotFound) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns the OCI spec's `linux.devices`, and the (container path, host path) pairs of the devices that need a bind mount instead.
/// These are pseudo-terminals, and all devices in a user namespace, where `mknod` is not permitted. Of several devices at one path, the
/// last wins.
///
/// # Errors
/// Fails if a pseudo-terminal cannot be provided as requested.
pub fn nodes_and_bind_mounts(
    devices: &[Device],
    volumes: &[v1::Mount],
    has_user_namespace: bool,
) -> Result<(Value, Vec<(String, PathBuf)>), SpecError> {
    let mut nodes = Vec::new();
    let mut bind_mounts = Vec::new();
    let mut taken = HashSet::new();
    for device in devices.iter().rev().filter(|device| taken.insert(&device.destination)) {
        let Device { host, destination, kind, major, minor, mode, uid, gid, access } = device;
        let is_in_volume = || device.path_in(volumes).is_some_and(|path| path.symlink_metadata().is_ok());
        if destination.starts_with("/dev/pts") && !is_in_volume() {
            return Err(SpecError::InDevpts(destination.clone()));
        }
        if device.is_pty() && !(access.contains('r') && access.contains('w')) {
            return Err(SpecError::RestrictedTerminal(host.clone()));
        }

        if has_user_namespace || device.is_pty() {
            // libcontainer bind-mounts the default devices itself.
            if device.is_pty() || !DEFAULT_DEVICES.iter().any(|default| destination == Path::new(default)) {
                bind_mounts.push((destination.to_string_lossy().into_owned(), host.clone()));
            }
        } else if !is_in_volume() {
            // runc leaves an existing file alone, whereas libcontainer would fail.
            nodes.push(json!({
                "path": node_path(destination), "type": kind, "major": major, "minor": minor,
                "fileMode": mode, "uid": uid, "gid": gid,
            }));
        }
    }
    Ok((nodes.into(), bind_mounts))
}

/// Spells `destination` so that libcontainer accepts it. The OCI spec allows a device anywhere, but libcontainer requires the prefix
/// `/dev`, and then resolves the path within the container's root.
fn node_path(destination: &Path) -> PathBuf {
    if destination.starts_with("/dev") {
        return destination.to_owned();
    }
    Path::new("/dev/..").join(destination.strip_prefix("/").unwrap_or(destination))
}

/// Builds the device cgroup rules. A privileged container may use everything. Others may use the default devices,
/// terminals, `/dev/net/tun` and `devices`, and may `mknod` but not open any other device.
pub fn rules(devices: &[Device], privileged: bool) -> Value {
    if privileged {
        return json!([{"allow": true, "access": "rwm"}]);
    }

    // As in runc: null, zero, full, random, urandom, and tun, which needs `CAP_NET_ADMIN` to create a link.
    let common = [(1, Some(3)), (1, Some(5)), (1, Some(7)), (1, Some(8)), (1, Some(9)), (10, Some(200))];
    // tty, console, ptmx and pts.
    let terminals = [(5, Some(0)), (5, Some(1)), (5, Some(2)), (136, None)];

    let mut rules = vec![
        json!({"allow": false, "access": "rwm"}),
        json!({"allow": true, "type": "c", "access": "m"}),
        json!({"allow": true, "type": "b", "access": "m"}),
    ];
    rules.extend(common.into_iter().chain(terminals).map(|(major, minor): (u32, Option<u32>)| match minor {
        Some(minor) => json!({"allow": true, "type": "c", "major": major, "minor": minor, "access": "rwm"}),
        None => json!({"allow": true, "type": "c", "major": major, "access": "rwm"}),
    }));

    let accessible = devices.iter().filter(|device| device.kind != NodeType::Fifo && !device.access.is_empty());
    rules.extend(accessible.map(|device| {
        let Device { kind, major, minor, access, .. } = device;
        json!({"allow": true, "type": kind, "major": major, "minor": minor, "access": access})
    }));
    rules.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(host: &str, container: &str, permissions: &str) -> v1::Device {
        let [host_path, container_path, permissions] = [host, container, permissions].map(str::to_owned);
        v1::Device { container_path, host_path, permissions }
    }

    #[test]
    fn requested_device_gets_node_and_cgroup_rule() {
        let found = requested(&[device("/dev/null", "/dev/nothing", "r")]).expect("a device");
        assert_eq!(nodes_and_bind_mounts(&found, &[], false).expect("nodes").0[0]["path"], "/dev/nothing");
        let rules = rules(&found, false);
        let last = rules.as_array().and_then(|rules| rules.last()).expect("a rule");
        assert_eq!(last, &json!({"allow": true, "type": "c", "major": 1, "minor": 3, "access": "r"}));
        assert!(requested(&[device("/dev/none", "", "")]).is_err());
        assert!(requested(&[device("/etc/passwd", "", "")]).expect_err("a file").to_string().contains("not a device"));
    }

    #[test]
    fn host_ptys_are_not_listed_as_devices() {
        let all = of_host(&[]).expect("devices");
        assert!(all.iter().any(|device| device.destination == Path::new("/dev/null")));
        assert!(!all.iter().any(|device| device.destination.starts_with("/dev/pts")));
    }
}
