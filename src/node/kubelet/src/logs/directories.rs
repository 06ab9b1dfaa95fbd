//! The location of Pods' logs, and their removal.
//!
//! A node that runs as root uses `/var/log/pods`, with [symlinks](cri::log::Link) in `/var/log/containers`. Otherwise
//! logs are in `<root>/pods`. A sandbox keeps the directory that it was created with, so the logs of one Pod may be in several.

use std::{
    collections::{BTreeSet, HashSet},
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
};

use cri::log::Link;
use fs_utils::{filesystem::Space, ignore_not_found, untrusted::remove_tree};
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;
use parking_lot::Mutex;
use rustix::fs::Access;

use super::journal::Journal;
use crate::{ConfigError, pod::observed_pod::ObservedContainer};

const DEFAULT_DIR: &str = "/var/log/pods";
/// As upstream, this does not depend on the directory of the logs.
const LINK_DIR: &str = "/var/log/containers";
const DIRECTORY_MODE: u32 = 0o750;
/// On a filesystem other than the node's, a log file has at most the capacity divided by this.
const FILE_SIZE_DIVISOR: u64 = 100;
const FILE_BYTES_MIN: u64 = 64 << 10;

/// The value of `--pod-logs-dir`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodLogsDir {
    /// `/var/log/pods` if the node runs as root and can write there, and otherwise the data directory.
    Auto,
    /// The data directory, without symlinks.
    DataDir,
    /// An absolute path.
    Path(PathBuf),
}

impl FromStr for PodLogsDir {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        match text {
            "auto" => Ok(Self::Auto),
            "data-dir" => Ok(Self::DataDir),
            path if path.starts_with('/') && !path.contains('\n') => {
                Ok(Self::Path(Path::new(path).components().collect()))
            }
            _ => Err(ConfigError("expected an absolute path, auto or data-dir".to_owned())),
        }
    }
}

/// The log directories of this node's Pods.
pub struct PodLogs {
    /// The parent of new Pods' log directories.
    dir: PathBuf,
    /// `<root>/pods`, which no other node uses.
    private_dir: PathBuf,
    link_dir: PathBuf,
    creates_links: bool,
    journal: Mutex<Journal>,
    /// The names of the directories that wait for removal. They share one scan of the symlinks.
    pending_removals: Mutex<Vec<String>>,
    removing: tokio::sync::Mutex<()>,
}

/// Returns the name of a Pod's log directory.
pub fn directory_name(pod: &Pod) -> String {
    format!("{}_{}_{}", pod.namespace(), pod.name(), pod.uid())
}

impl PodLogs {
    /// Creates the directory that `setting` selects for the kubelet with the root directory `root`.
    ///
    /// # Errors
    /// Fails if an explicit directory is not writable, or the journal cannot be read.
    pub fn open(root: &Path, setting: &PodLogsDir) -> io::Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        let dir = match setting {
            PodLogsDir::Path(dir) => Some(prepare(dir)?),
            PodLogsDir::Auto if is_root => match prepare(Path::new(DEFAULT_DIR)) {
                Ok(dir) => Some(dir),
                Err(error) => {
                    tracing::warn!(%error, "failed to use {DEFAULT_DIR}, so log collectors will not find the logs of pods");
                    None
                }
            },
            PodLogsDir::Auto | PodLogsDir::DataDir => None,
        };

        // A collector may mount the directory before any container has logged.
        let creates_links = is_root && dir.is_some();
        if creates_links && let Err(error) = fs::create_dir_all(LINK_DIR) {
            tracing::warn!(%error, "failed to create {LINK_DIR}");
        }
        Self::new(root, dir, LINK_DIR.into(), creates_links)
    }

    fn new(root: &Path, dir: Option<PathBuf>, link_dir: PathBuf, creates_links: bool) -> io::Result<Self> {
        let private_dir = root.join("pods");
        Ok(Self {
            dir: dir.unwrap_or_else(|| private_dir.clone()),
            private_dir,
            link_dir,
            creates_links,
            journal: Mutex::new(Journal::open(root)?),
            pending_removals: Mutex::default(),
            removing: tokio::sync::Mutex::default(),
        })
    }

    /// The parent of the log directories of new sandboxes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory of the symlinks, if this node creates them.
    pub fn link_dir(&self) -> Option<&Path> {
        self.creates_links.then_some(self.link_dir.as_path())
    }

    /// Lowers the size limit of a log file on a small filesystem, such as a `/var/log` in RAM. Eviction protects only
    /// the node's own.
    pub fn file_bytes_max(&self, configured: u64) -> u64 {
        let space = Space::of(&self.dir).ok().filter(|space| space.capacity > 0 && !self.is_on_node_fs(&self.dir));
        space.map_or(configured, |space| (space.capacity / FILE_SIZE_DIVISOR).max(FILE_BYTES_MIN).min(configured))
    }

    /// Returns whether `path` is on the filesystem of the kubelet's root directory.
    pub fn is_on_node_fs(&self, path: &Path) -> bool {
        let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        device(path) == device(&self.private_dir)
    }

    /// Records the log directory of `pod` as this node's, and returns its path. This must precede its creation.
    pub fn claim(&self, pod: &Pod) -> PathBuf {
        let name = directory_name(pod);
        // A full disk must not keep the Pod from starting. Its logs then leak only if the kubelet misses its deletion.
        if self.dir != self.private_dir
            && let Err(error) = self.journal.lock().add(&self.dir, &name)
        {
            tracing::warn!(%error, pod = pod.display(), "failed to record log directory");
        }
        self.dir.join(name)
    }

    /// Returns the log directories of `pod` that exist.
    pub fn existing(&self, pod: &Pod) -> Vec<PathBuf> {
        let name = directory_name(pod);
        let dirs = self.parents().into_iter().map(|parent| parent.join(&name));
        dirs.filter(|dir| is_real_dir(dir)).collect()
    }

    fn parents(&self) -> BTreeSet<PathBuf> {
        let mut parents = self.journal.lock().parents().clone();
        parents.extend([self.dir.clone(), self.private_dir.clone()]);
        parents
    }

    /// Makes the logs of a Pod that an earlier kubelet has started visible to collectors. `containers` are sorted
    /// newest first.
    pub fn adopt(&self, containers: &[ObservedContainer]) {
        containers.iter().rev().for_each(|container| self.link(container));
    }

    /// Creates the symlink to the log of `container` if the log exists. Otherwise the runtime creates both with the
    /// first line.
    pub fn link(&self, container: &ObservedContainer) {
        if let Some(link) = self.link_of(container)
            && cri::log::rotation::exists(&container.log_path)
            && let Err(error) = link.create(&container.log_path)
        {
            tracing::warn!(%error, path = %container.log_path.display(), "failed to create symlink to container log");
        }
    }

    /// Removes the symlink to the log of `container`.
    pub fn unlink(&self, container: &ObservedContainer) {
        if let Some(Err(error)) = self.link_of(container).map(|link| link.remove(&container.log_path)) {
            tracing::warn!(%error, path = %container.log_path.display(), "failed to remove symlink to container log");
        }
    }

    fn link_of(&self, container: &ObservedContainer) -> Option<Link> {
        self.link_dir().map(|dir| Link { dir: dir.to_owned(), container_id: container.id.to_string() })
    }

    /// Lists the names of this node's log directories outside its data directory. They need not exist.
    ///
    /// # Errors
    /// Fails if the journal cannot be read.
    pub fn claimed(&self) -> io::Result<Vec<String>> {
        self.journal.lock().names()
    }

    /// Removes the log directories with these names, and the symlinks into them. Failures are only logged.
    pub async fn remove(self: &Arc<Self>, names: Vec<String>) {
        self.pending_removals.lock().extend(names);
        let _turn = self.removing.lock().await;
        let names = std::mem::take(&mut *self.pending_removals.lock());
        if names.is_empty() {
            // The previous holder of the lock has removed them.
            return;
        }

        let this = self.clone();
        // The journal is updated last, so that the next kubelet repeats a removal that fails or is interrupted.
        let remove = move || this.remove_files(&names).and_then(|()| this.journal.lock().remove(&names));
        if let Err(error) = component_base::blocking::run(remove).await {
            tracing::warn!(%error, "failed to remove pod logs");
        }
    }

    fn remove_files(&self, names: &[String]) -> io::Result<()> {
        let dirs = self.paths(names);
        let may_have_links = self.creates_links || dirs.iter().any(|dir| !dir.starts_with(&self.private_dir));
        let mut result = if may_have_links && !dirs.is_empty() { self.remove_links(names) } else { Ok(()) };
        for dir in dirs {
            // This removes a symlink without following it.
            result = result.and(ignore_not_found(remove_tree(&dir)));
        }
        result
    }

    /// Returns the directories and symlinks with these names.
    fn paths(&self, names: &[String]) -> Vec<PathBuf> {
        let parents = self.parents();
        let paths = parents.iter().flat_map(|parent| names.iter().map(move |name| parent.join(name)));
        paths.filter(|path| path.symlink_metadata().is_ok()).collect()
    }

    /// Finds the symlinks by their targets, because the runtime may have lost the containers whose IDs they are named
    /// after.
    fn remove_links(&self, names: &[String]) -> io::Result<()> {
        let pods: HashSet<&str> = names.iter().filter_map(|name| name.split('_').nth(1)).collect();
        let names: HashSet<&str> = names.iter().map(String::as_str).collect();
        let is_removed = |target: PathBuf| {
            let pod_dir = target.iter().nth_back(2).and_then(|name| name.to_str());
            pod_dir.is_some_and(|name| names.contains(name))
        };

        for entry in fs::read_dir(&self.link_dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let pod = name.to_str().and_then(|name| name.split('_').next());
            if pod.is_some_and(|pod| pods.contains(pod)) && fs::read_link(entry.path()).is_ok_and(is_removed) {
                ignore_not_found(fs::remove_file(entry.path()))?;
            }
        }
        Ok(())
    }
}

/// Returns the directories outside its data directory in which the kubelet with the root directory `root` has logs.
///
/// # Errors
/// Fails if the kubelet's record of them cannot be read.
pub fn external_log_dirs(root: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let logs = PodLogs::open(root, &PodLogsDir::DataDir)?;
    let paths = logs.paths(&logs.claimed()?);
    let parents = paths.iter().filter_map(|path| path.parent()).filter(|parent| *parent != logs.private_dir);
    Ok(parents.map(Path::to_owned).collect())
}

/// Removes the logs of a stopped kubelet from [`external_log_dirs`], and their symlinks. Those of other nodes remain.
///
/// # Errors
/// Fails if a log cannot be removed.
pub fn remove_external_logs(root: &Path) -> io::Result<()> {
    let logs = PodLogs::open(root, &PodLogsDir::DataDir)?;
    logs.remove_files(&logs.claimed()?)
}

fn prepare(dir: &Path) -> io::Result<PathBuf> {
    dir.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(dir)?;
    rustix::fs::access(dir, Access::WRITE_OK)?;
    Ok(dir.to_owned())
}

fn is_real_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

#[cfg(test)]
#[path = "directories_test.rs"]
mod tests;
