//! A container's file system, as WASI preopens.
//!
//! WASI has no mount table. A guest gets a list of open directories with their names, and its libc resolves a path in
//! the preopen with the longest matching name. So the root and each mounted directory are preopens, and a mounted
//! *file* is linked or copied into the container's private root (see [`rootfs`]). So is a placeholder for each of its
//! [`devices`]. A path that a guest resolves in the wrong directory gets a [`redirect`].
//!
//! Paths that the host resolves for a guest follow the same rule, and a symlink never leaves its preopen.

mod deferred;
pub(crate) mod devices;
mod file_permits;
mod redirect;
mod rootfs;
pub(crate) mod shadows;
mod termination_log;
#[cfg(test)]
mod tests;

use std::{
    fs, io,
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use disk_quota::DiskQuota;
use fs_utils::{
    confined_dir::{ConfinedDir, Symlinks, proc_fd_path, read_regular_file},
    path::normalize,
};
use mount_utils::subpath::open_subpath;
use parking_lot::Mutex;
use runtime_ipc::deferred_files::{DeferredFiles, SERVICE_ACCOUNT_DIR, VolumesRequired};
use rustix::fs::OFlags;
use wasm_shell::ResolvedPath;
use wasmtime::error::Context as _;
use wasmtime_wasi::{FsPerms, WasiCtxBuilder};

use self::devices::Device;
pub(crate) use self::{deferred::check_host_access, file_permits::FilePermits, termination_log::TerminationLog};
use crate::Supervisor;

/// The kubelet mounts this file into every container.
pub(crate) const HOSTS: &str = "/etc/hosts";
/// Writable in a Linux container whatever its root is, and the default location of the termination log.
const DEV: &str = "/dev";
const TMP: &str = "/tmp";

/// A host directory or file that is mounted into a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The source on the host.
    pub host: PathBuf,
    /// The absolute mount point in the container.
    pub container: String,
    /// Whether writes are denied.
    pub read_only: bool,
}

/// An error in setting up a container's file system.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mount's source is missing or inaccessible.
    #[error("failed to mount {host} at {container}: {source}")]
    Source {
        /// The source on the host.
        host: PathBuf,
        /// The mount point.
        container: String,
        /// The cause.
        source: io::Error,
    },
    /// The mount point is relative or contains `..`.
    #[error("mount path {container:?} is not an absolute path without ..")]
    Path {
        /// The mount point.
        container: String,
    },
    /// A file is mounted inside a mounted directory, which preopens cannot express.
    #[error("mount {container}: a single file cannot be mounted into the mount {parent} of a WebAssembly container")]
    FileInMount {
        /// The file's mount point.
        container: String,
        /// The directory's mount point.
        parent: String,
    },
    /// The container can read volumes that the kubelet has deferred.
    #[error(transparent)]
    Deferred(#[from] VolumesRequired),
    /// The container's private directory cannot be written.
    #[error("failed to {action} {path}: {source}")]
    Prepare {
        /// The operation.
        action: &'static str,
        /// The path on the host.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// The inputs of a [`Filesystem`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct FilesystemSpec<'a> {
    /// The container's private directory, created on demand.
    pub dir: &'a Path,
    pub supervisor: &'a Arc<dyn Supervisor>,
    pub quota: &'a Arc<DiskQuota>,
    pub image_files: Option<&'a Path>,
    /// See [`ContainerSpec::durable_root`](crate::ContainerSpec::durable_root).
    pub durable_root: Option<&'a Path>,
    pub read_only_root: bool,
    pub mounts: &'a [Mount],
    pub devices: &'a [Device],
    pub deferred: &'a Arc<DeferredFiles>,
    /// Empty for `/`.
    pub working_dir: &'a str,
    /// Whether the program imports a file API. If not, nothing is created until exec or a host capability needs it.
    pub eager: bool,
}

/// A container's file system. It holds paths only, and no file descriptor.
#[derive(Debug)]
pub(crate) struct Filesystem {
    supervisor: Arc<dyn Supervisor>,
    quota: Arc<DiskQuota>,
    image_files: Option<PathBuf>,
    /// Sorted by name, so `/` is first and parents precede their children.
    preopens: Vec<Preopen>,
    file_mounts: Vec<Mount>,
    devices: Box<[Device]>,
    deferred: Arc<DeferredFiles>,
    working_dir: PathBuf,
    eager: bool,
    has_durable_root: bool,
    /// Whether the private directories have been created and populated.
    prepared: Mutex<bool>,
}

#[derive(Debug, Clone)]
struct Preopen {
    mount: Mount,
    /// Whether the directory belongs to the container and is not a volume.
    private: bool,
}

impl Filesystem {
    /// Validates the mounts. The root is populated now if that may be slow or fail, and otherwise by the first instance.
    pub fn new(spec: FilesystemSpec<'_>) -> Result<Self, MountError> {
        if spec.eager && spec.deferred.volumes.is_some() {
            return Err(VolumesRequired.into());
        }

        let private = |name: &str, container: &str, read_only| Preopen {
            mount: Mount { host: spec.dir.join(name), container: container.to_owned(), read_only },
            private: true,
        };
        let mut root = private("root", "/", spec.read_only_root);
        if let Some(dir) = spec.durable_root {
            dir.clone_into(&mut root.mount.host);
        }

        let mut filesystem = Self {
            supervisor: spec.supervisor.clone(),
            quota: spec.quota.clone(),
            image_files: spec.image_files.map(Path::to_owned),
            preopens: vec![root],
            file_mounts: Vec::with_capacity(spec.deferred.files.len()),
            devices: spec.devices.into(),
            deferred: spec.deferred.clone(),
            working_dir: normalize("/", spec.working_dir),
            eager: spec.eager,
            has_durable_root: spec.durable_root.is_some(),
            prepared: Mutex::new(false),
        };

        for mount in spec.mounts {
            let mount = Mount { container: mount_point(&mount.container)?, ..mount.clone() };
            let is_dir = match Path::new(&mount.container) {
                path if spec.deferred.file(path).is_some() => Ok(false),
                path if spec.deferred.pending_volume(path).is_some() => Ok(true),
                _existing => fs::metadata(&mount.host).map(|metadata| metadata.is_dir()),
            };
            match is_dir {
                Ok(true) => filesystem.add_preopen(Preopen { mount, private: false }),
                Ok(false) => filesystem.file_mounts.push(mount),
                Err(source) => return Err(MountError::Source { host: mount.host, container: mount.container, source }),
            }
        }

        let (above_dev, _) = filesystem.preopen_of(Path::new(DEV));
        let is_usable = above_dev.mount.container == DEV || (above_dev.private && !above_dev.mount.read_only);
        if !is_usable && filesystem.mounted_files().any(|path| path.starts_with(DEV)) {
            filesystem.add_preopen(private("dev", DEV, false));
        }

        filesystem.preopens.shrink_to_fit();
        let is_deferred = |mount: &Mount| spec.deferred.file(Path::new(&mount.container)).is_some();
        let has_files = spec.image_files.is_some() || !spec.devices.is_empty();
        if spec.eager && (has_files || !filesystem.file_mounts.iter().all(is_deferred)) {
            filesystem.prepare()?;
        }
        Ok(filesystem)
    }

    /// Returns the same files for a program that exec runs in the absolute `working_dir`.
    pub fn with_working_dir(&self, working_dir: &Path) -> Result<Self, MountError> {
        self.prepare()?;
        for preopen in &self.preopens {
            let Mount { host, container, .. } = preopen.mount.clone();
            self.request_volume(preopen).map_err(|source| MountError::Source { host, container, source })?;
        }

        Ok(Self {
            supervisor: self.supervisor.clone(),
            quota: self.quota.clone(),
            image_files: None,
            preopens: self.preopens.clone(),
            file_mounts: self.file_mounts.clone(),
            devices: self.devices.clone(),
            deferred: self.deferred.clone(),
            working_dir: working_dir.to_owned(),
            eager: true,
            has_durable_root: self.has_durable_root,
            prepared: Mutex::new(true),
        })
    }

    /// Returns the number of mounted directories that every instance holds open.
    pub fn preopen_count(&self) -> u32 {
        if self.eager { self.preopens.len() as u32 } else { 0 }
    }

    /// Gives a new instance its preopens and working directory.
    pub fn configure_wasi(&self, builder: &mut WasiCtxBuilder, is_module: bool) -> wasmtime::Result<()> {
        if !self.eager {
            return Ok(());
        }

        // Most guests import a file API without using it, so they can go on serving on a disk that has turned read-only.
        let empty_dir = match self.prepare() {
            Err(MountError::Prepare { source, .. }) if source.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                Some(rootfs::empty_dir().context("the disk is read-only")?)
            }
            prepared => prepared.map(|()| None)?,
        };

        for Preopen { mount, private } in &self.preopens {
            if let Some(dir) = empty_dir.as_ref().filter(|_| *private && !self.has_durable_root) {
                builder.preopened_dir(proc_fd_path(dir), &mount.container, permissions(true))?;
                continue;
            }
            with_source(&mount.host, |host| {
                builder.preopened_dir(host, &mount.container, permissions(mount.read_only)).map(drop)
            })
            .with_context(|| format!("failed to open {} for {}", mount.host.display(), mount.container))?;
        }

        if self.working_dir.parent().is_some() {
            builder.initial_cwd(self.working_dir.to_string_lossy());
            if is_module {
                self.preopen_working_dir(builder)?;
            }
        }
        Ok(())
    }

    /// Reads up to `max_bytes` of a regular file. A relative path starts at the working directory. This creates no deferred file and
    /// requests no volume.
    pub fn read(&self, guest_path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
        let path = normalize(&self.working_dir, guest_path);
        if let Some(content) = self.deferred_content(&path) {
            return Ok(content.into());
        }
        self.with_file(&path, |host| read_regular_file(host, max_bytes))
    }

    /// Returns the metadata of the file that [`Self::read`] would read, unless that is deferred.
    pub fn metadata(&self, guest_path: &Path) -> io::Result<fs::Metadata> {
        self.with_file(&normalize(&self.working_dir, guest_path), |host| fs::metadata(host))
    }

    /// Calls `use_file` with a host path of the file at the normalized `path`.
    fn with_file<T>(&self, path: &Path, use_file: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        if let Some(mount) = self.file_mount(path) {
            return with_source(&mount.host, use_file);
        }

        let (preopen, relative) = self.preopen_of(path);
        let file = if preopen.private && !*self.prepared.lock() {
            self.open_in_image(path)?
        } else {
            preopen.open(Symlinks::Beneath)?.open_at(relative, OFlags::PATH)?
        };
        use_file(&proc_fd_path(&file))
    }

    /// Opens a directory for reading. Its entries are untrusted, and the descriptor does not enforce a read-only mount.
    pub fn open_dir(&self, guest_path: &Path) -> io::Result<OwnedFd> {
        let path = normalize(&self.working_dir, guest_path);

        // Probing for an optional directory must not populate the root of every container.
        let is_created = self.created_paths().any(|created| created.starts_with(&path));
        if self.preopen_of(&path).0.private && !is_created && !*self.prepared.lock() {
            self.open_in_image(&path)?;
        }

        let ResolvedPath { root, relative, .. } = self.resolve(&path)?;
        Ok(root.open_at(&relative, OFlags::RDONLY | OFlags::DIRECTORY)?)
    }

    /// Opens the preopen in which the guest would resolve `guest_path`.
    pub fn resolve(&self, guest_path: &Path) -> io::Result<ResolvedPath> {
        let path = normalize(&self.working_dir, guest_path);
        let (preopen, relative) = self.preopen_of(&path);
        if preopen.private {
            self.prepare().map_err(io::Error::other)?;
        }
        self.request_volume(preopen)?;

        let file_mount = self.file_mount(&path).filter(|_| preopen.private);
        Ok(ResolvedPath {
            root: preopen.open(Symlinks::Beneath)?,
            relative: relative.to_owned(),
            read_only: preopen.mount.read_only || file_mount.is_some_and(|mount| mount.read_only),
            is_mount_point: file_mount.is_some() || relative.as_os_str().is_empty(),
        })
    }

    /// The container's disk quota, which all of its programs and capabilities share.
    pub fn quota(&self) -> &Arc<DiskQuota> {
        &self.quota
    }

    pub fn supervisor(&self) -> &Arc<dyn Supervisor> {
        &self.supervisor
    }

    /// The absolute working directory of the container.
    pub fn working_dir(&self) -> &Path {
        &self.working_dir
    }

    /// Preview 1 has no working directory, so its libc resolves relative paths in a preopen named `.`. That preopen
    /// also shadows `/`, which [`redirect`] makes up for. The most common absolute paths get preopens of their own.
    fn preopen_working_dir(&self, builder: &mut WasiCtxBuilder) -> wasmtime::Result<()> {
        let working_dir = self.working_dir.as_path();
        let open = |path: &Path| {
            let (preopen, relative) = self.preopen_of(path);
            let dir = preopen.open(Symlinks::InRoot).ok()?.open_at(relative, OFlags::PATH | OFlags::DIRECTORY).ok()?;
            Some((dir, permissions(preopen.mount.read_only)))
        };
        let Some((dir, permissions)) = open(working_dir) else { return Ok(()) };
        builder.preopened_dir(proc_fd_path(&dir), ".", permissions)?;

        for path in [working_dir, Path::new(TMP), Path::new(DEV)] {
            let is_preopen = self.preopen_of(path).1.as_os_str().is_empty();
            let is_ambiguous = open(&working_dir.join(path.strip_prefix("/")?)).is_some();
            if let Some((dir, permissions)) = open(path).filter(|_| !is_preopen && !is_ambiguous) {
                builder.preopened_dir(proc_fd_path(&dir), path.to_string_lossy(), permissions)?;
            }
        }
        Ok(())
    }

    /// A later mount replaces an earlier one at the same path.
    fn add_preopen(&mut self, preopen: Preopen) {
        match self.preopens.binary_search_by(|other| other.mount.container.cmp(&preopen.mount.container)) {
            Ok(index) => self.preopens[index] = preopen,
            Err(index) => self.preopens.insert(index, preopen),
        }
    }

    /// Returns the preopen with the longest name that matches the normalized `path`, and the rest of the path.
    fn preopen_of<'p>(&self, path: &'p Path) -> (&Preopen, &'p Path) {
        let matching = |preopen| Some((preopen, path.strip_prefix(Preopen::name(preopen)).ok()?));
        self.preopens.iter().rev().find_map(matching).unwrap_or((&self.preopens[0], path))
    }

    /// Returns the content of a file that the kubelet sent instead of writing it.
    fn deferred_content(&self, path: &Path) -> Option<&str> {
        let service_account = Path::new(SERVICE_ACCOUNT_DIR);
        if path.strip_prefix(service_account).is_ok_and(|name| name == Path::new("ca.crt")) {
            return self.deferred.pending_volume(service_account)?.cluster_ca.as_deref();
        }
        self.deferred.file(path).filter(|_| !*self.prepared.lock())
    }

    /// Blocks until the kubelet has written the volume of `preopen`, if it is deferred.
    fn request_volume(&self, preopen: &Preopen) -> io::Result<()> {
        let Some(volumes) = self.deferred.pending_volume(preopen.name()) else { return Ok(()) };
        // It may have been written for another container.
        volumes.request().or_else(|error| if preopen.mount.host.exists() { Ok(()) } else { Err(error) })
    }

    fn file_mount(&self, path: &Path) -> Option<&Mount> {
        self.file_mounts.iter().rfind(|mount| Path::new(&mount.container) == path)
    }

    /// The paths that exist in the container even if the image lacks them.
    fn created_paths(&self) -> impl Iterator<Item = &Path> {
        self.preopens.iter().map(Preopen::name).chain(self.mounted_files()).chain([Path::new(TMP), &self.working_dir])
    }

    /// The paths of the mounted files and devices.
    fn mounted_files(&self) -> impl Iterator<Item = &Path> {
        let files = self.file_mounts.iter().map(|mount| Path::new(&mount.container));
        files.chain(self.devices.iter().map(|device| Path::new(&device.container)))
    }

    fn open_in_image(&self, path: &Path) -> io::Result<OwnedFd> {
        let image = self.image_files.as_deref().ok_or(rustix::io::Errno::NOENT)?;
        let relative = path.strip_prefix("/").unwrap_or(path);
        Ok(ConfinedDir::open(image, Symlinks::Beneath)?.open_at(relative, OFlags::PATH)?)
    }

    fn prepare(&self) -> Result<(), MountError> {
        let mut prepared = self.prepared.lock();
        if !*prepared {
            rootfs::populate_once(self)?;
            *prepared = true;
        }
        Ok(())
    }
}

impl Preopen {
    fn name(&self) -> &Path {
        Path::new(&self.mount.container)
    }

    fn open(&self, symlinks: Symlinks) -> io::Result<ConfinedDir> {
        with_source(&self.mount.host, |host| ConfinedDir::open(host, symlinks))
    }
}

/// Calls `use_source` with a path that is safe to open. A subPath is resolved again on every use, since a container
/// may have replaced it with a symlink to the host's files.
fn with_source<T, E: From<io::Error>>(host: &Path, use_source: impl FnOnce(&Path) -> Result<T, E>) -> Result<T, E> {
    match open_subpath(host).transpose()? {
        Some(subpath) => use_source(&proc_fd_path(&subpath)),
        None => use_source(host),
    }
}

fn permissions(read_only: bool) -> FsPerms {
    if read_only { FsPerms::ReadOnly } else { FsPerms::ReadWrite }
}

fn mount_point(container: &str) -> Result<String, MountError> {
    let path = Path::new(container);
    if !path.is_absolute() || path.components().any(|component| component == Component::ParentDir) {
        return Err(MountError::Path { container: container.to_owned() });
    }
    Ok(normalize("/", path).to_string_lossy().into_owned())
}
