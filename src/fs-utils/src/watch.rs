//! File change notifications through inotify.
//!
//! All watches share one inotify instance, because Linux allows only 128 instances per user by default.

use std::{
    collections::HashMap,
    io,
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
    path::Path,
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::{
    fs::inotify::{self, CreateFlags, WatchFlags},
    io::Errno,
};
use tokio::{io::unix::AsyncFd, sync::Notify};

/// The events of interest for a log file or log directory.
const FLAGS: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::CREATE)
    .union(WatchFlags::MOVED_TO)
    .union(WatchFlags::MOVE_SELF)
    .union(WatchFlags::DELETE_SELF);

/// The events for directory entries that are created, removed, renamed or closed after a write.
const ENTRIES: WatchFlags = WatchFlags::CLOSE_WRITE
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVED_FROM)
    .union(WatchFlags::MOVED_TO)
    .union(WatchFlags::MOVE_SELF)
    .union(WatchFlags::DELETE_SELF);

/// A shared inotify instance that dispatches events to [`Watch`]es.
#[derive(Clone)]
pub struct FsWatch(Arc<Inner>);

struct Inner {
    instance: AsyncFd<OwnedFd>,
    subscribers: Mutex<HashMap<i32, Vec<Arc<Notify>>>>,
}

/// A watch on a file or directory, removed on drop.
pub struct Watch {
    hub: FsWatch,
    id: i32,
    changed: Arc<Notify>,
}

impl FsWatch {
    /// Creates the instance. Events are delivered only while [`FsWatch::run`] is running.
    ///
    /// # Errors
    /// Fails if the user has too many inotify instances.
    pub fn new() -> io::Result<Self> {
        let instance = open()?;
        Ok(Self(Arc::new(Inner { instance, subscribers: Mutex::default() })))
    }

    /// Watches a file or directory, including each write.
    ///
    /// # Errors
    /// Fails if the path does not exist or the user has too many watches.
    pub fn watch(&self, path: &Path) -> io::Result<Watch> {
        self.watch_for(path, FLAGS)
    }

    /// Watches a directory for added, removed and completely written files.
    ///
    /// # Errors
    /// Fails if the directory does not exist or the user has too many watches.
    pub fn watch_entries(&self, dir: &Path) -> io::Result<Watch> {
        self.watch_for(dir, ENTRIES)
    }

    fn watch_for(&self, path: &Path, flags: WatchFlags) -> io::Result<Watch> {
        let changed = Arc::new(Notify::new());
        // Hold the lock so that a concurrent drop cannot remove the watch before it is registered.
        let mut subscribers = self.0.subscribers.lock();
        let id = inotify::add_watch(self.0.instance.get_ref(), path, flags | WatchFlags::MASK_ADD)?;
        subscribers.entry(id).or_default().push(changed.clone());
        drop(subscribers);
        Ok(Watch { hub: self.clone(), id, changed })
    }

    /// Dispatches events until the future is dropped.
    pub async fn run(self) {
        let outcome = read(&self.0.instance, |id| {
            for changed in self.0.subscribers.lock().get(&id).into_iter().flatten() {
                changed.notify_one();
            }
        });
        if let Err(error) = outcome.await {
            tracing::error!(%error, "failed to read inotify events");
        }
    }
}

impl Watch {
    /// Waits for a change. Returns immediately if one occurred since the previous call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut subscribers = self.hub.0.subscribers.lock();
        if let Some(list) = subscribers.get_mut(&self.id) {
            list.retain(|other| !Arc::ptr_eq(other, &self.changed));
            if list.is_empty() {
                subscribers.remove(&self.id);
                // This fails if the file was deleted, which also removed the watch.
                let _ = inotify::remove_watch(self.hub.0.instance.get_ref(), self.id);
            }
        }
    }
}

/// Creates a non-blocking inotify instance.
///
/// # Errors
/// Fails if the user has too many inotify instances.
pub fn open() -> io::Result<AsyncFd<OwnedFd>> {
    let instance = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    // SAFETY: the `OwnedFd` keeps its descriptor open until it is dropped, and nothing replaces it.
    Ok(unsafe { AsyncFd::register(instance) }?)
}

/// Calls `event` with the watch descriptor of each event.
///
/// # Errors
/// Returns only if reading fails.
pub async fn read(instance: &AsyncFd<OwnedFd>, mut event: impl FnMut(i32)) -> io::Result<()> {
    loop {
        let mut ready = instance.readable().await?;
        let mut buffer = [MaybeUninit::uninit(); 4_096];
        let mut events = inotify::Reader::new(instance.get_ref().as_fd(), &mut buffer);
        loop {
            match events.next() {
                Ok(next) => event(next.wd()),
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        ready.clear_ready();
    }
}
