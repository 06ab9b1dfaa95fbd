//! Makes a container's files accessible to its worker.
//!
//! | File | The worker gets |
//! |---|---|
//! | Compiled code, image files and assets | A read-only mount |
//! | A volume | A mount, of only the subPath unless updates replace that. A deferred volume follows on request |
//! | The container's directory | A mount, on request. The runtime treats its content as untrusted |
//! | A writable file | A hard link in that directory, since the worker cannot link across mounts. A deferred file follows with the directory |
//! | A device, the log | A descriptor for each `open`: see [`super::requests`] |
//!
//! A host path that a container could have changed is resolved only before the container is created. A worker without a mount namespace
//! gets no mounts, but fixed Landlock rules. Those cannot exclude the journal, so its containers' directories are in `ROOT/guests`.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Read},
    os::{
        fd::OwnedFd,
        unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt},
    },
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use confinement::{Access, Attachment, MountView, PathRules};
use cri::v1;
use fs_utils::{confined_dir::proc_fd_path, ignore_not_found, untrusted};
use images::Entry;
use mount_utils::subpath::{is_subpath, open_subpath, volume_of};
use runtime_ipc::{
    deferred_files::{DeferredFiles, DeferredVolumes, MANAGED_LOG, create_file},
    published,
    restricted::mqtt_dir,
};
use runtime_wasm::{CA_BUNDLES, DeviceError, MountError};
use rustix::{
    fs::{AtFlags, CWD, FileType, Mode, OFlags, fstat, linkat},
    io::Errno,
};
use tonic::Status;

use super::{ContainerParts, WasmContainer, image_mounts::Lease};
use crate::{
    records::{GUESTS_DIR, SANDBOXES_DIR},
    state_dir::IMAGES_DIR,
    worker::protocol::NewContainer,
};

/// The subdirectory that the worker gets if the container's directory also has the mounts of image volumes.
const GUEST_DIR: &str = "guest";
/// More than the hosts file, the termination message or a CA bundle holds.
const COPY_BYTES_MAX: u64 = 1 << 20;

/// A path in a worker's Landlock rules.
pub(super) type Grant = (PathBuf, Access);

/// The files of one container.
#[derive(Default)]
pub(super) struct Files {
    image: Lease,
    attachments: Vec<Attachment>,
    /// Indexes into the container's mounts.
    deferred_files: Vec<usize>,
    /// Taken once they are attached.
    deferred_volumes: Option<Arc<DeferredVolumes>>,
    /// The host paths at which the container may open a device.
    pub devices: Vec<PathBuf>,
    has_dir: bool,
    pub has_log_link: bool,
}

impl WasmContainer {
    /// Provides all files that are not deferred, and describes the container to the worker. This blocks if [`Self::may_block`] says so.
    pub(super) fn provide_files(&self, parts: ContainerParts) -> Result<NewContainer, Status> {
        let ContainerParts { mut config, image, deferred, sandbox_config, service_env_version, .. } = parts;
        let mut files = self.files.lock();
        let files = files.as_mut().ok_or_else(|| Status::aborted("the container was removed"))?;

        if let Some(view) = self.view() {
            for path in image.paths() {
                let attached = self.worker.image_mounts.attach(view, &path, &mut files.image);
                attached.map_err(|error| Status::internal(format!("{}: {error}", path.display())))?;
            }
        }
        self.provide_mounts(files, &mut config.mounts, &deferred)?;
        for device in std::mem::take(&mut config.devices) {
            expand_device(device, &mut config.devices).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        files.devices.extend(config.devices.iter().map(|device| PathBuf::from(&device.host_path)));

        let has_spin_triggers = matches!(&image.entry, Entry::Spin(spin) if !spin.app.event_triggers.is_empty());
        if (has_spin_triggers || sandbox_config.annotations.contains_key(pod_annotations::TRIGGERS.key))
            && let Err(error) = self.provide_mqtt_dir(files)
        {
            tracing::warn!(%error, "a container cannot record its MQTT sessions");
        }
        files.attachments.shrink_to_fit();

        let DeferredFiles { files: deferred_files, volumes } = deferred;
        let deferred_volumes = volumes.as_ref().map(|volumes| volumes.mounts.clone());
        let cluster_ca = volumes.as_ref().and_then(|volumes| volumes.cluster_ca.as_deref()).map(str::to_owned);
        files.deferred_volumes = volumes.map(Arc::new);

        Ok(NewContainer {
            token: self.token,
            id: self.record.id.to_string(),
            config,
            image,
            sandbox: sandbox_config,
            runtime_handler: self.sandbox.runtime_handler.clone(),
            pod_ip: self.sandbox.ip,
            pod_ipv6: self.sandbox.ipv6,
            dir: self.dir(),
            log_path: log_path(&self.record.status()),
            service_env_version,
            deferred_files,
            deferred_volumes,
            cluster_ca,
        })
    }

    /// Returns whether a container needs a new mount, or has files outside the image store, which may be on a file server.
    pub(super) fn may_block(&self, parts: &ContainerParts) -> bool {
        let is_deferred = |mount: &v1::Mount| parts.deferred.is_deferred(Path::new(&mount.container_path));
        let has_image = || parts.image.paths().iter().all(|path| self.worker.image_mounts.contains(path));
        !parts.config.devices.is_empty()
            || !parts.config.mounts.iter().all(is_deferred)
            || (self.view().is_some() && !has_image())
    }

    /// Changes the host paths of `mounts` to those that the worker must use.
    fn provide_mounts(
        &self,
        files: &mut Files,
        mounts: &mut [v1::Mount],
        deferred: &DeferredFiles,
    ) -> Result<(), Status> {
        let is_deferred_file = |index: &usize| deferred.file(Path::new(&mounts[*index].container_path)).is_some();
        files.deferred_files = (0..mounts.len()).filter(is_deferred_file).collect();

        for (index, mount) in mounts.iter_mut().enumerate() {
            let host = PathBuf::from(&mount.host_path);
            let visible = if files.deferred_files.contains(&index) {
                Ok(self.link_path(index))
            } else if deferred.is_deferred(Path::new(&mount.container_path)) {
                continue;
            } else {
                self.provide_mount(files, index, &host, access_of(mount))
            };

            let failed = |source| MountError::Source { host, container: mount.container_path.clone(), source };
            let visible = visible.map_err(failed).map_err(|error| Status::invalid_argument(error.to_string()))?;
            mount.host_path = visible.to_string_lossy().into_owned();
        }
        Ok(())
    }

    fn provide_mount(&self, files: &mut Files, index: usize, host: &Path, access: Access) -> io::Result<PathBuf> {
        // A worker without mounts can open such a path itself, and can have replaced it with a symlink to any file.
        let is_node_path = node_grants(self.worker.context.root()).iter().any(|(dir, _)| host.starts_with(dir));
        if is_node_path && self.view().is_none() {
            return Ok(host.to_owned());
        }

        let open = || -> io::Result<_> { Ok(rustix::fs::open(host, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?) };
        let source = match open_subpath(host).unwrap_or_else(open) {
            Ok(source) => source,
            // The worker reports that, unless it resumes a container whose device is unplugged.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_subpath(host) => {
                files.devices.push(host.to_owned());
                return Ok(host.to_owned());
            }
            Err(error) => return Err(error),
        };

        let stat = fstat(&source)?;
        let is_small = stat.st_size.unsigned_abs() <= COPY_BYTES_MAX;
        match FileType::from_raw_mode(stat.st_mode) {
            // Another container of the Pod could have created any device node at a subPath.
            FileType::CharacterDevice | FileType::BlockDevice if !is_subpath(host) => {
                files.devices.push(host.to_owned());
                return Ok(host.to_owned());
            }
            // Each update deletes the directory that the subPath resolves to, so the worker has to resolve it again.
            FileType::Directory if is_subpath(host) && is_node_path && is_replaced_on_update(volume_of(host)) => {
                self.attach_path(files, volume_of(host), Access::ReadOnly)?;
                return Ok(host.to_owned());
            }
            // If the file is on another filesystem, the worker copies it.
            FileType::RegularFile if access == Access::ReadWrite => {
                let linked = self.add_to_dir(files, index, |link| hard_link(&proc_fd_path(&source), link));
                if linked.is_ok() {
                    return Ok(self.link_path(index));
                }
            }
            // A Landlock rule belongs to an inode, so it would not cover the file once the host has replaced it.
            FileType::RegularFile if self.has_landlock() && is_small && !is_subpath(host) => {
                let replace = |target: &Path| {
                    ignore_not_found(fs::remove_file(target))?;
                    copy(&File::open(proc_fd_path(&source))?, target)
                };
                if self.add_to_dir(files, index, replace).is_ok() {
                    return Ok(self.link_path(index));
                }
            }
            _ => {}
        }
        if self.view().is_none() {
            return Ok(host.to_owned());
        }

        // Another attachment may show the host's symlink at this path. Size limits name the node's paths, so those stay.
        let host = if is_node_path || is_subpath(host) { host.to_owned() } else { fs::canonicalize(host)? };
        self.attach_path(files, &host, access)?;
        Ok(MountView::path_of(&host))
    }

    /// Calls `create` with a path for [`Self::link_path`] that the worker cannot redirect.
    fn add_to_dir(
        &self,
        files: &mut Files,
        index: usize,
        create: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        self.create_dir(files)?;
        let dir = open_dir(&self.dir())?;
        create(&proc_fd_path(&dir).join(link_name(index)))
    }

    fn provide_mqtt_dir(&self, files: &mut Files) -> io::Result<()> {
        // CRI does not restrict the characters of a namespace.
        let namespace = &self.sandbox.metadata.namespace;
        if !matches!(Vec::from_iter(Path::new(namespace).components())[..], [Component::Normal(_)]) {
            return Err(io::ErrorKind::InvalidFilename.into());
        }

        let dir = mqtt_dir(self.worker.context.root(), namespace);
        create_mqtt_dir(&dir)?;
        self.attach_path(files, &dir, Access::ReadWrite)
    }

    /// Creates and attaches the container's directory, with a link to each deferred file. The worker writes their content.
    pub(super) fn create_dir(&self, files: &mut Files) -> io::Result<()> {
        if files.has_dir {
            return Ok(());
        }

        let dir = self.dir();
        fs::create_dir_all(&dir)?;

        let handle = open_dir(&dir)?;
        for (index, mount) in self.record.status().mounts.iter().enumerate() {
            if files.deferred_files.contains(&index) {
                let link = proc_fd_path(&handle).join(link_name(index));
                match link_deferred_file(Path::new(&mount.host_path), &link) {
                    // The guest keeps a root that an earlier release has populated.
                    Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
                    linked => linked?,
                }
            }
        }

        self.attach_path(files, &dir, Access::ReadWrite)?;
        files.has_dir = true;
        Ok(())
    }

    /// Makes the kubelet write the deferred volumes, and attaches them.
    pub(super) fn write_volumes(&self) -> io::Result<()> {
        let Some(volumes) = self.with_files(|files| Ok(files.deferred_volumes.clone()))? else { return Ok(()) };
        let requested = volumes.request();

        // Without the kubelet, they may still have been written for another container.
        let mut mounts = self.record.status().mounts;
        mounts.retain(|mount| volumes.mounts.iter().any(|path| path == Path::new(&mount.container_path)));
        if requested.is_err() && !mounts.iter().all(|mount| Path::new(&mount.host_path).exists()) {
            return requested;
        }

        self.with_files(|files| {
            if files.deferred_volumes.is_some() {
                for mount in &mounts {
                    self.attach_path(files, Path::new(&mount.host_path), access_of(mount))?;
                }
                files.deferred_volumes = None;
            }
            Ok(())
        })
    }

    /// Creates a log that the kubelet rotates, since it expects that to exist.
    pub(super) fn create_unmanaged_log(
        &self,
        annotations: &HashMap<String, String>,
        path: Option<&Path>,
    ) -> Result<(), Status> {
        let Some(path) = path.filter(|_| !annotations.contains_key(MANAGED_LOG)) else { return Ok(()) };
        cri::log::create(path)
            .map_err(|error| Status::internal(format!("failed to open log {}: {error}", path.display())))
    }

    /// Calls `work`, unless the container is released. That waits for `work`, so nothing is created after the container's exit.
    pub(super) fn with_files<T>(&self, work: impl FnOnce(&mut Files) -> io::Result<T>) -> io::Result<T> {
        work(self.files.lock().as_mut().ok_or(Errno::NOENT)?)
    }

    /// Returns the directory that the worker can write to.
    pub(super) fn dir(&self) -> PathBuf {
        if self.has_landlock() {
            return self.worker.context.root().join(GUESTS_DIR).join(&*self.record.id);
        }

        let dir = self.worker.context.root().join(SANDBOXES_DIR).join(&*self.sandbox.id).join(&*self.record.id);
        if self.record.images.len() > 1 { dir.join(GUEST_DIR) } else { dir }
    }

    fn link_path(&self, index: usize) -> PathBuf {
        self.dir().join(link_name(index))
    }

    fn attach_path(&self, files: &mut Files, path: &Path, access: Access) -> io::Result<()> {
        if let Some(view) = self.view() {
            files.attachments.push(view.attach(path, access).map_err(io::Error::other)?);
        }
        Ok(())
    }

    fn has_landlock(&self) -> bool {
        self.worker.started().is_some_and(|started| started.layers.landlock)
    }

    fn view(&self) -> Option<&MountView> {
        self.worker.started()?.view.as_ref()
    }
}

/// Returns whether `mount` is neither an image, nor in the kubelet's directory of the Pod `uid`, nor a provisioned volume.
pub fn is_host_access(root: &Path, uid: &str, mount: &v1::Mount) -> bool {
    let volume = volume_of(Path::new(&mount.host_path));
    let pod_dir = volume.ancestors().find(|dir| dir.ends_with(Path::new("pods").join(uid)));
    // Other kubelets bind the subPaths of all volumes there, including those of a hostPath.
    let is_in_pod_dir = pod_dir.is_some_and(|dir| !volume.starts_with(dir.join("volume-subpaths")));
    // The provisioner's paths are `volumes/ID/PVC`.
    let is_provisioned =
        volume.strip_prefix(root.with_file_name("volumes")).is_ok_and(|it| it.components().count() == 2);
    let is_image = mount.image.as_ref().is_some_and(|image| !image.image.is_empty());
    !(is_in_pod_dir || is_provisioned || is_image)
}

/// Returns whether the kubelet updates `volume` by swapping a symlink to its content.
fn is_replaced_on_update(volume: &Path) -> bool {
    let plugin =
        volume.parent().and_then(Path::file_name).and_then(|name| name.to_str()?.strip_prefix("kubernetes.io~"));
    matches!(plugin, Some("configmap" | "secret" | "projected" | "downward-api"))
}

pub(super) fn log_path(status: &v1::ContainerStatus) -> Option<PathBuf> {
    Some(&status.log_path).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Attaches the files that every worker reads. Guests run without them too.
pub(super) fn attach_common(view: &MountView, root: &Path) -> Vec<Attachment> {
    let attach = |path: PathBuf| {
        let attached = view.attach(&path, Access::ReadOnly);
        attached.inspect_err(|error| tracing::warn!(%error, "a Wasm worker lacks a file")).ok()
    };
    common_paths(root).filter_map(attach).collect()
}

fn common_paths(root: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let ca_bundle = CA_BUNDLES.into_iter().map(PathBuf::from).find(|path| path.is_file());
    // A hostPath volume can cover the bundle with the host's symlink to it.
    let ca_target = ca_bundle.as_ref().and_then(|path| fs::canonicalize(path).ok().filter(|target| target != path));
    // Creating the directory syncs it.
    let published = Some(published::dir(root)).filter(|dir| dir.is_dir()).or_else(|| published::create(root).ok());
    published.into_iter().chain(ca_bundle).chain(ca_target)
}

/// The sessions are replaceable, so this does not sync.
fn create_mqtt_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Returns the directories that the Landlock rules of all workers have.
fn node_grants(root: &Path) -> [Grant; 5] {
    [
        (root.join(IMAGES_DIR), Access::ReadOnly),
        (root.join(GUESTS_DIR), Access::ReadWrite),
        (mqtt_dir(root, ""), Access::ReadWrite),
        (root.with_file_name("kubelet").join("pods"), Access::ReadWrite),
        // The Secret and projected volumes in `pods` are symlinks to this directory.
        (root.with_file_name("kubelet").join("tmpfs"), Access::ReadOnly),
    ]
}

/// Returns the paths that a container needs in addition.
pub(super) fn grants(root: &Path, parts: &ContainerParts) -> Vec<Grant> {
    let common = node_grants(root);
    // The worker resolves a rule's path, and a container may have replaced a subPath with a symlink.
    let volumes = parts.config.mounts.iter().map(|it| (volume_of(Path::new(&it.host_path)).to_owned(), access_of(it)));
    let mut grants = Vec::from_iter(volumes.filter(|(path, _)| !common.iter().any(|(dir, _)| path.starts_with(dir))));
    grants.sort();
    grants.dedup();
    grants
}

/// Returns the device and inode number of each path that exists. This blocks.
pub(super) fn inodes(grants: &[Grant]) -> Vec<(u64, u64)> {
    grants.iter().filter_map(|(path, _)| path.metadata().ok()).map(|file| (file.dev(), file.ino())).collect()
}

/// Returns the Landlock rules of a new worker.
pub(super) fn path_rules(root: &Path, grants: &[Grant]) -> PathRules {
    // A rule needs its directory to exist. A container reports it if that has failed.
    let _ = create_mqtt_dir(&mqtt_dir(root, ""));
    let _ = fs::create_dir(root.join(GUESTS_DIR));

    let mut rules = PathRules { read_only: common_paths(root).collect(), read_write: Vec::new() };
    for (path, access) in node_grants(root).iter().chain(grants).cloned() {
        match access {
            Access::ReadOnly => rules.read_only.push(path),
            Access::ReadWrite => rules.read_write.push(path),
        }
    }
    rules
}

fn access_of(mount: &v1::Mount) -> Access {
    if mount.readonly { Access::ReadOnly } else { Access::ReadWrite }
}

fn link_name(index: usize) -> String {
    format!("mount-{index}")
}

/// Fails if a worker has replaced the directory with a symlink.
fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    untrusted::open(dir, OFlags::PATH | OFlags::DIRECTORY, 0).map(OwnedFd::from)
}

/// Links the opened file, because a worker can replace `host` at any time.
fn link_deferred_file(host: &Path, link: &Path) -> io::Result<()> {
    create_file(host, "")?;
    let file = OwnedFd::from(untrusted::open_regular_file(host)?);
    hard_link(&proc_fd_path(&file), link).or_else(|_| copy(&File::from(file), link))
}

/// Keeps an existing `link`, which an earlier runtime has created. Its name is not followed.
fn hard_link(source: &Path, link: &Path) -> io::Result<()> {
    match linkat(CWD, source, CWD, link, AtFlags::SYMLINK_FOLLOW) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn copy(source: &File, target: &Path) -> io::Result<()> {
    io::copy(&mut source.take(COPY_BYTES_MAX), &mut File::create_new(target)?).map(drop)
}

/// Adds `device` to `devices`, or if it is a directory the devices below it, without following symlinks.
fn expand_device(device: v1::Device, devices: &mut Vec<v1::Device>) -> Result<(), DeviceError> {
    let host = PathBuf::from(&device.host_path);
    if !host.is_dir() {
        devices.push(device);
        return Ok(());
    }

    let container = if device.container_path.is_empty() { &device.host_path } else { &device.container_path };
    for entry in walkdir::WalkDir::new(&host).min_depth(1) {
        let entry = entry.map_err(|error| DeviceError::Source { host: host.clone(), source: error.into() })?;
        if entry.file_type().is_char_device() || entry.file_type().is_block_device() {
            let relative = entry.path().strip_prefix(&host).expect("a walk stays below its root");
            devices.push(v1::Device {
                host_path: entry.path().to_string_lossy().into_owned(),
                container_path: Path::new(container).join(relative).to_string_lossy().into_owned(),
                permissions: device.permissions.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_of_the_kubelet_and_the_provisioner_are_no_host_access() {
        for (host_path, expected) in [
            ("/data/agent/kubelet/pods/uid/etc-hosts", false),
            ("/var/lib/kubelet/pods/uid/volumes/kubernetes.io~empty-dir/cache", false),
            ("/data/agent/volumes/id/pvc-1/./sub", false),
            ("/", true),
            ("/data/agent/volumes", true),
            ("/data/agent/kubelet/pods/other", true),
            ("/srv/./pods/uid", true),
            ("/var/lib/kubelet/pods/uid/volume-subpaths/host/web/0", true),
        ] {
            let mount = v1::Mount { host_path: host_path.to_owned(), ..Default::default() };
            assert_eq!(is_host_access(Path::new("/data/agent/runtime"), "uid", &mount), expected, "{host_path}");
        }
    }

    #[test]
    fn landlock_rules_exclude_the_journal() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let journal = root.path().join(SANDBOXES_DIR).join("journal");

        let rules = path_rules(root.path(), &[]);

        assert!(!rules.read_write.iter().chain(&rules.read_only).any(|path| journal.starts_with(path)));
        assert!(root.path().join(GUESTS_DIR).is_dir());
    }
}
