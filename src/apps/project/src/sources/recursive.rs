//! File events on macOS and Windows, where one watch covers a whole tree.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::FutureExt;
use notify::{RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::Notify;

pub struct Events {
    watchers: RefCell<BTreeMap<PathBuf, RecommendedWatcher>>,
    changed: Arc<Notify>,
}

impl Events {
    pub const IS_RECURSIVE: bool = true;

    pub fn new() -> io::Result<Self> {
        Ok(Self { watchers: RefCell::default(), changed: Arc::default() })
    }

    /// Replaces an earlier watch of `dir`, which has ended if the directory was deleted and created again.
    pub fn watch(&self, dir: &Path) -> io::Result<()> {
        let changed = self.changed.clone();
        // An error means that events were lost, so it triggers a scan too.
        let on_event = move |_: notify::Result<notify::Event>| changed.notify_one();
        let mut watcher = notify::recommended_watcher(on_event).map_err(io::Error::other)?;

        match watcher.watch(dir, RecursiveMode::Recursive) {
            // A build has just deleted it.
            Err(_) if !dir.exists() => self.changed.notify_one(),
            Err(error) => return Err(io::Error::other(error)),
            Ok(()) => {
                self.watchers.borrow_mut().insert(dir.to_owned(), watcher);
            }
        }
        Ok(())
    }

    pub async fn wait(&mut self) -> io::Result<()> {
        self.changed.notified().await;
        Ok(())
    }

    /// Discards the events so far.
    pub fn discard(&mut self) -> io::Result<()> {
        let _ = self.changed.notified().now_or_never();
        Ok(())
    }
}
