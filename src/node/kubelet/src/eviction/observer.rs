//! Measures the eviction signals: available memory, disk space, inodes and PIDs.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use cri::v1;
use fs_utils::filesystem::Space;
use tokio::sync::OnceCell;

use super::{
    Signal,
    pressure::{Observation, Observations},
};

/// Observes the node's available resources.
pub struct SignalObserver {
    /// The kubelet's root directory, which identifies `nodefs`.
    root: PathBuf,
    cri: cri::Clients,
    /// The mount point of `imagefs`, cached after the first successful query.
    images: OnceCell<PathBuf>,
}

/// The capacity and free space of a filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSystem {
    /// Space in bytes.
    pub space: Observation,
    /// Inodes. The capacity is 0 if the filesystem has no inode limit.
    pub inodes: Observation,
}

impl FileSystem {
    /// Measures the filesystem that contains `path`.
    ///
    /// # Errors
    /// Fails if `statvfs` fails, for example because the path does not exist.
    pub fn of(path: &Path) -> io::Result<Self> {
        let space = Space::of(path)?;
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        Ok(Self {
            space: Observation { available: number(space.available), capacity: number(space.usable) },
            inodes: Observation { available: number(space.free_inodes), capacity: number(space.inodes) },
        })
    }
}

impl SignalObserver {
    /// Creates an observer for the kubelet rooted at `root`.
    pub fn new(root: PathBuf, cri: cri::Clients) -> Self {
        Self { root, cri, images: OnceCell::new() }
    }

    /// Returns the directory in which the runtime stores images.
    ///
    /// # Errors
    /// Fails if the runtime does not report an image filesystem.
    pub async fn image_dir(&self) -> Result<&Path, tonic::Status> {
        let query = || async {
            let info = self.cri.images.clone().image_fs_info(v1::ImageFsInfoRequest {}).await?.into_inner();
            let filesystem = info.image_filesystems.into_iter().find_map(|usage| usage.fs_id);
            let filesystem =
                filesystem.ok_or_else(|| tonic::Status::not_found("the runtime reported no image filesystem"))?;
            Ok(PathBuf::from(filesystem.mountpoint))
        };
        self.images.get_or_try_init(query).await.map(PathBuf::as_path)
    }

    /// Returns whether images are on a different device than the kubelet's root directory.
    pub async fn has_image_disk(&self) -> bool {
        let device = |path: &Path| fs::metadata(path).map(|data| data.dev()).ok();
        let images = self.image_dir().await.ok().and_then(device);
        images.is_some_and(|images| Some(images) != device(&self.root))
    }

    /// Measures all signals, omitting those that are unavailable.
    pub async fn observe(&self) -> Observations {
        let mut observations = self.observe_disks().await;
        record(&mut observations, Signal::Memory, memory());
        record(&mut observations, Signal::Pids, processes());
        observations
    }

    /// Measures the disk signals, which takes one syscall per filesystem.
    pub async fn observe_disks(&self) -> Observations {
        let mut observations = Observations::new();
        let images = match self.image_dir().await {
            Ok(dir) => FileSystem::of(dir).ok(),
            Err(status) => {
                tracing::debug!(%status, "failed to locate the image filesystem");
                None
            }
        };

        let node = FileSystem::of(&self.root).ok();
        for (filesystem, space, inodes) in
            [(node, Signal::NodeFs, Signal::NodeFsInodes), (images, Signal::ImageFs, Signal::ImageFsInodes)]
        {
            record(&mut observations, space, filesystem.map(|filesystem| filesystem.space));
            record(&mut observations, inodes, filesystem.map(|filesystem| filesystem.inodes));
        }

        observations
    }
}

fn record(observations: &mut Observations, signal: Signal, observation: Option<Observation>) {
    if let Some(observation) = observation.filter(|observation| observation.capacity > 0) {
        observations.insert(signal, observation);
    }
}

/// Returns the available and total memory of the host, or of the enclosing cgroup if its limit is lower.
pub fn memory() -> Option<Observation> {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let memory = runtime_ipc::node_memory::read()?;
    Some(Observation { available: number(memory.available), capacity: number(memory.capacity) })
}

/// Returns the available and total PIDs. Each thread uses one.
fn processes() -> Option<Observation> {
    let read = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<i64>().ok();
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let capacity = limits.into_iter().filter_map(read).min()?;
    Some(Observation { available: capacity - thread_count(&fs::read_to_string("/proc/loadavg").ok()?)?, capacity })
}

/// Parses the thread count from `/proc/loadavg`, such as 80 from `0.20 0.18 0.12 1/80 11206`.
fn thread_count(load: &str) -> Option<i64> {
    load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_disk_and_pids_are_observed() {
        assert_eq!(thread_count("0.20 0.18 0.12 1/80 11206\n"), Some(80));
        let disk = FileSystem::of(Path::new("/")).expect("a file system");
        for Observation { available, capacity } in
            [memory().expect("memory"), processes().expect("processes"), disk.space]
        {
            assert!(0 < available && available <= capacity, "{available} of {capacity}");
        }
    }
}
