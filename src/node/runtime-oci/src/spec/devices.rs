//! A container's device nodes and device cgroup rules.

use std::{
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use cri::v1;
use rustix::fs::{major, minor};
use serde_json::{Value, json};

use super::SpecError;

/// Entries of `/dev` that are per-container and never taken from the host.
const PER_CONTAINER: [&str; 7] = ["pts", "shm", "fd", "mqueue", "console", "ptmx", ".udev"];

/// The devices that libcontainer creates in every container.
const DEFAULT_DEVICES: [&str; 6] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/tty", "/dev/urandom", "/dev/random"];

/// A host device exposed to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    host: PathBuf,
    destination: PathBuf,
    kind: &'static str,
    major: u32,
    minor: u32,
    mode: u32,
    uid: u32,
    gid: u32,
    access: String,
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
        collect(host, destination, access, &mut found)
            .map_err(|source| SpecError::Device { path: host.to_owned(), source })?;
        if found.len() == before {
            return Err(SpecError::NotADevice(host.to_owned()));
        }
    }

    Ok(found)
}

/// Adds all host devices, for a privileged container. A requested device replaces the one at its path.
///
/// # Errors
/// Fails if `/dev` cannot be read.
pub fn with_host_devices(requested: Vec<Device>) -> Result<Vec<Device>, SpecError> {
    let mut found = Vec::new();
    collect(Path::new("/dev"), Path::new("/dev"), "rwm", &mut found).map_err(SpecError::HostDevices)?;
    found.retain(|device| requested.iter().all(|other| other.destination != device.destination));
    found.extend(requested);
    Ok(found)
}

fn collect(host: &Path, destination: &Path, access: &str, found: &mut Vec<Device>) -> io::Result<()> {
    let data = fs::metadata(host)?;
    let kind = data.file_type();
    if kind.is_dir() {
        for entry in fs::read_dir(host)? {
            let entry = entry?;
            let name = entry.file_name();
            let is_per_container = host == Path::new("/dev") && PER_CONTAINER.iter().any(|hidden| name == *hidden);
            // Symlinks are aliases, and the walk finds their targets anyway.
            if !is_per_container && !entry.file_type()?.is_symlink() {
                match collect(&entry.path(), &destination.join(&name), access, found) {
                    // The device may have been unplugged meanwhile.
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }
    } else if kind.is_char_device() || kind.is_block_device() {
        found.push(Device {
            host: host.to_owned(),
            destination: destination.to_owned(),
            kind: if kind.is_char_device() { "c" } else { "b" },
            major: major(data.rdev()),
            minor: minor(data.rdev()),
            mode: data.mode() & 0o777,
            uid: data.uid(),
            gid: data.gid(),
            access: access.to_owned(),
        });
    }

    Ok(())
}

/// Formats the devices as the OCI spec's `linux.devices`.
pub fn nodes(devices: &[Device]) -> Value {
    let node = |device: &Device| {
        json!({
            "path": node_path(&device.destination), "type": device.kind, "major": device.major, "minor": device.minor,
            "fileMode": device.mode, "uid": device.uid, "gid": device.gid,
        })
    };
    devices.iter().map(node).collect()
}

/// Spells `destination` so that libcontainer accepts it. The OCI spec allows a device anywhere, but libcontainer requires the prefix
/// `/dev`, and then resolves the path within the container's root. A bind mount is no substitute: through it, the container could
/// change the owner and mode of the host's node.
fn node_path(destination: &Path) -> PathBuf {
    if destination.starts_with("/dev") {
        return destination.to_owned();
    }
    Path::new("/dev/..").join(destination.strip_prefix("/").unwrap_or(destination))
}

/// Returns (container path, host path) pairs for bind-mounting the devices, omitting the default ones.
pub fn bind_mounts(devices: &[Device]) -> Vec<(String, PathBuf)> {
    let requested =
        devices.iter().filter(|device| !DEFAULT_DEVICES.iter().any(|default| device.destination == Path::new(default)));
    requested.map(|device| (device.destination.to_string_lossy().into_owned(), device.host.clone())).collect()
}

/// Builds the device cgroup rules. A privileged container may use everything. Others may use the default devices,
/// terminals and `devices`, and may `mknod` but not open any other device.
pub fn rules(devices: &[Device], privileged: bool) -> Value {
    if privileged {
        return json!([{"allow": true, "access": "rwm"}]);
    }

    // null, zero, full, random, urandom; tty, console, ptmx; pts
    let common = [(1, Some(3)), (1, Some(5)), (1, Some(7)), (1, Some(8)), (1, Some(9))];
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

    rules.extend(devices.iter().map(|device| {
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
        assert_eq!(nodes(&found)[0]["path"], "/dev/nothing");
        let rules = rules(&found, false);
        let last = rules.as_array().and_then(|rules| rules.last()).expect("a rule");
        assert_eq!(last, &json!({"allow": true, "type": "c", "major": 1, "minor": 3, "access": "r"}));
        assert!(requested(&[device("/dev/none", "", "")]).is_err());
        assert!(requested(&[device("/etc/passwd", "", "")]).expect_err("a file").to_string().contains("not a device"));
    }

    #[test]
    fn host_ptys_are_not_listed_as_devices() {
        let all = with_host_devices(Vec::new()).expect("devices");
        assert!(all.iter().any(|device| device.destination == Path::new("/dev/null")));
        assert!(!all.iter().any(|device| device.destination.starts_with("/dev/pts")));
    }
}
