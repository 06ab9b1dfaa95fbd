//! Shares the mounts of an image among a worker's containers, so that most of them are created and removed without blocking.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use confinement::{Access, Attachment, MountView};
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// How long an image stays attached after its last container.
const LINGER: Duration = Duration::from_secs(3);

/// The attached paths of one worker. A key includes the inode, because the image store may replace a path.
#[derive(Default)]
pub(super) struct ImageMounts(Mutex<BTreeMap<(PathBuf, u64), Weak<Attachment>>>);

impl ImageMounts {
    pub fn contains(&self, path: &Path) -> bool {
        key(path).is_ok_and(|key| self.0.lock().get(&key).is_some_and(|mount| mount.strong_count() > 0))
    }

    /// Adds `path` to `lease`. This blocks unless it is attached already.
    pub fn attach(&self, view: &MountView, path: &Path, lease: &mut Lease) -> io::Result<()> {
        let key = key(path)?;
        let existing = self.0.lock().get(&key).and_then(Weak::upgrade);
        if let Some(mount) = existing {
            lease.0.push(mount);
            return Ok(());
        }

        let mount = Arc::new(view.attach(path, Access::ReadOnly).map_err(io::Error::other)?);
        let mut mounts = self.0.lock();
        mounts.retain(|_, mount| mount.strong_count() > 0);
        mounts.insert(key, Arc::downgrade(&mount));
        lease.0.push(mount);
        Ok(())
    }
}

fn key(path: &Path) -> io::Result<(PathBuf, u64)> {
    Ok((path.to_owned(), fs::metadata(path)?.ino()))
}

/// The image mounts of one container. They are released on a blocking thread, [`LINGER`] after this is dropped.
#[derive(Default)]
pub(super) struct Lease(Vec<Arc<Attachment>>);

impl Drop for Lease {
    fn drop(&mut self) {
        let mounts = std::mem::take(&mut self.0);
        if let Some(executor) = Handle::try_current().ok().filter(|_| !mounts.is_empty()) {
            executor.spawn(async move {
                tokio::time::sleep(LINGER).await;
                tokio::task::spawn_blocking(move || drop(mounts));
            });
        }
    }
}
