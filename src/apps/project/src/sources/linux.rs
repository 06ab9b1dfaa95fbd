//! File events from inotify, with one watch per directory.

use std::{io, path::Path};

use futures::{FutureExt, StreamExt};
use inotify::{EventStream, Inotify, WatchMask};

pub struct Events(EventStream<Vec<u8>>);

impl Events {
    pub const IS_RECURSIVE: bool = false;

    pub fn new() -> io::Result<Self> {
        Ok(Self(Inotify::init()?.into_event_stream(vec![0; 4096])?))
    }

    pub fn watch(&self, dir: &Path) -> io::Result<()> {
        let mask = WatchMask::CLOSE_WRITE | WatchMask::CREATE | WatchMask::DELETE | WatchMask::MOVE;
        match self.0.watches().add(dir, mask | WatchMask::MOVE_SELF) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                Err(io::Error::other("too many directories; raise the sysctl fs.inotify.max_user_watches"))
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => Ok(()),
            result => result.map(drop),
        }
    }

    pub async fn wait(&mut self) -> io::Result<()> {
        self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)?.map(drop)
    }

    /// Discards the events so far.
    pub fn discard(&mut self) -> io::Result<()> {
        while let Some(Some(event)) = self.0.next().now_or_never() {
            event?;
        }
        Ok(())
    }
}
