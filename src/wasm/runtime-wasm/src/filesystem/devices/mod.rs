//! The character devices of a container, as streams.
//!
//! Device nodes would need root. Instead, each device has a placeholder in the container's private directory: a socket node, which
//! anyone may create, no guest can forge, and nothing can open. [`lookup`] inspects the target of every `open`, and redirects a
//! placeholder to the host's device.
//!
//! wasmtime reads and writes files at an offset, on a blocking thread, which suits no device. So its table gets only an `O_PATH`
//! handle, on which any function that is not shadowed fails, and all I/O goes through a [`DeviceFile`].

mod file;
pub(super) mod lookup;
pub(super) mod p1;
pub(super) mod p2;
pub(super) mod p3;
mod serial;
pub(super) mod standard;

use std::{
    cell::OnceCell,
    fs, io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use mount_utils::subpath::is_subpath;
use pod_annotations::SERIAL;

pub(crate) use self::file::DeviceFile;
pub(super) use self::file::OpenRequest;
use self::serial::LineSettings;
pub use self::serial::SerialError;
use super::{Mount, MountError, mount_point};
use crate::{DeviceNode, Supervisor, container::spec::ContainerSpec};

/// The file in a container's directory that lists the paths of its validated devices, separated by NUL.
const VALIDATED: &str = "devices";

/// A device of the host that a container may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Resolved at every `open`, so that a symlink follows a device that is plugged in again.
    host: PathBuf,
    pub(super) container: String,
    is_readable: bool,
    is_writable: bool,
    line: Option<LineSettings>,
}

/// A device that a container cannot use.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The permissions are not those of a device cgroup.
    #[error("failed to add device {host}: permissions {permissions:?} are not a combination of r, w and m")]
    Permissions {
        /// The path on the host.
        host: PathBuf,
        /// The invalid value.
        permissions: String,
    },
    /// The device is missing or inaccessible.
    #[error("failed to add device {host}: {source}")]
    Source {
        /// The path on the host.
        host: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The source is a block device, or no device at all.
    #[error("failed to add device {0}: WebAssembly containers can use only character devices")]
    NotCharacterDevice(PathBuf),
    /// The path in the container is invalid, or the container's directory cannot be written.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// The line settings are invalid or cannot be applied.
    #[error("invalid annotation {SERIAL}: {0}")]
    Serial(#[from] SerialError),
}

impl Device {
    /// Converts a device of CRI. `container` defaults to `host`, and `permissions` to all.
    ///
    /// # Errors
    /// Fails if the permissions or the path in the container are invalid.
    pub fn new(host: &str, container: &str, permissions: &str) -> Result<Self, DeviceError> {
        let permissions = if permissions.is_empty() { "rwm" } else { permissions };
        if !permissions.chars().all(|letter| matches!(letter, 'r' | 'w' | 'm')) {
            return Err(DeviceError::Permissions { host: host.into(), permissions: permissions.to_owned() });
        }

        Ok(Self {
            host: host.into(),
            container: mount_point(if container.is_empty() { host } else { container })?,
            is_readable: permissions.contains('r'),
            is_writable: permissions.contains('w'),
            line: None,
        })
    }

    fn from_mount(mount: Mount) -> Result<Self, DeviceError> {
        Ok(Self {
            container: mount_point(&mount.container)?,
            host: mount.host,
            is_readable: true,
            is_writable: !mount.read_only,
            line: None,
        })
    }

    /// Adds this device to `devices`. It replaces an earlier one at the same path.
    fn add_to(self, devices: &mut Vec<Self>, validated: &Validated<'_>) -> Result<(), DeviceError> {
        if !validated.contains(&self.container) {
            match validated.supervisor.inspect_device(&self.host) {
                Ok(DeviceNode::Character(_)) => {}
                Ok(DeviceNode::Block | DeviceNode::Other) => return Err(DeviceError::NotCharacterDevice(self.host)),
                Err(source) => return Err(DeviceError::Source { host: self.host, source }),
            }
        }

        devices.retain(|other| other.container != self.container);
        devices.push(self);
        Ok(())
    }
}

/// Moves the mounts of devices to `spec.devices`, validates all devices, and gives them their line settings. This blocks.
pub(crate) fn resolve(spec: &mut ContainerSpec) -> Result<(), DeviceError> {
    let validated = Validated::new(&spec.dir, &*spec.supervisor);
    let is_device = |mount: &mut Mount| {
        // Another container of the Pod could have created any device node at a subPath.
        if is_subpath(&mount.host) || spec.deferred.is_deferred(Path::new(&mount.container)) {
            return false;
        }
        match fs::metadata(&mount.host).map(|metadata| metadata.file_type()) {
            Ok(kind) => kind.is_char_device() || kind.is_block_device(),
            // This process does not see the host's devices.
            Err(_) => match spec.supervisor.inspect_device(&mount.host) {
                Ok(node) => node != DeviceNode::Other,
                Err(_) => mount_point(&mount.container).is_ok_and(|path| validated.contains(&path)),
            },
        }
    };

    let mut devices = Vec::new();
    for mount in spec.mounts.extract_if(.., is_device) {
        Device::from_mount(mount)?.add_to(&mut devices, &validated)?;
    }
    for device in std::mem::take(&mut spec.devices) {
        device.add_to(&mut devices, &validated)?;
    }

    if let Some(annotation) = spec.pod.annotations.get(SERIAL.key) {
        serial::assign(annotation, &spec.name, &mut devices)?;
    }
    if !devices.iter().all(|device| validated.contains(&device.container)) {
        devices.iter().try_for_each(|device| serial::check(device, &*spec.supervisor))?;
        validated.save(&devices)?;
    }

    spec.devices = devices;
    Ok(())
}

/// The devices with which an earlier runtime has created the container. It resumes with them even while they are unplugged.
struct Validated<'a> {
    supervisor: &'a dyn Supervisor,
    file: PathBuf,
    /// Read on demand.
    paths: OnceCell<String>,
}

impl<'a> Validated<'a> {
    fn new(dir: &Path, supervisor: &'a dyn Supervisor) -> Self {
        Self { supervisor, file: dir.join(VALIDATED), paths: OnceCell::new() }
    }

    fn contains(&self, container: &str) -> bool {
        let read = || self.supervisor.create_dir().and_then(|()| fs::read_to_string(&self.file));
        let paths = self.paths.get_or_init(|| read().unwrap_or_default());
        paths.split('\0').any(|path| path == container)
    }

    fn save(&self, devices: &[Device]) -> Result<(), MountError> {
        let paths: Vec<_> = devices.iter().map(|device| device.container.as_str()).collect();
        let written = self.supervisor.create_dir().and_then(|()| fs::write(&self.file, paths.join("\0")));
        written.map_err(|source| MountError::Prepare { action: "create", path: self.file.clone(), source })
    }
}
