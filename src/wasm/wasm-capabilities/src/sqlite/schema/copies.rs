//! Copies of the database from before a batch of migrations.
//!
//! A copy is named after the first migration of its batch, and is written only from a version in which that migration
//! is pending. It takes effect when the batch commits its label to the record. So no attempt, whether it fails or loses
//! a race, touches the copy of the last successful batch, which is deleted only once the record names another.

use std::{fs::File, io, os::fd::OwnedFd};

use fs_utils::confined_dir::proc_fd_path;
use rustix::{
    fs::{AtFlags, Mode, OFlags},
    io::Errno,
};
use sqlite_client::migrations::{DATABASE, copy_label, is_copy_label};
use tokio::{sync::Mutex, time::timeout};

use super::{execute, file_stems, migrate::History};
use crate::{
    data_dir::DataDir,
    database::Registry,
    sqlite::{Error, Location, Sqlite, cluster::Cluster, connection::Connection, session::LOCK_TIMEOUT},
};

/// A replicated database that is only ever locked, and so takes no space.
const LOCK_LABEL: &str = "default.migration-lock";
const EXTENSION: &str = ".db";

/// The same locks for files, by the device and inode of the directory.
static FILE_LOCKS: Registry<(u64, u64), Mutex<()>> = Registry::new();

/// The location of a database's copies.
pub(super) enum Copies<'a> {
    /// Files beside the database `STEM.db`.
    Files { sqlite: &'a Sqlite, dir: &'a DataDir, stem: &'a str },
    /// Further labels of the app.
    Replicated(&'a Cluster),
}

impl<'a> Copies<'a> {
    /// Returns `None` for a database that is on a libSQL server or is deleted with the container.
    pub(super) fn of(sqlite: &'a Sqlite) -> Option<Self> {
        if sqlite.servers.contains_key(DATABASE) {
            return None;
        }
        match (sqlite.files.get(DATABASE), &sqlite.location) {
            (Some((dir, file)), _) => {
                Some(Self::Files { sqlite, dir, stem: file.strip_suffix(EXTENSION).unwrap_or(file) })
            }
            (None, Location::Dir(dir)) => Some(Self::Files { sqlite, dir, stem: DATABASE }),
            (None, Location::Cluster(cluster)) => Some(Self::Replicated(cluster)),
            (None, Location::Scratch(_) | Location::Unnamed(_)) => None,
        }
    }

    pub(super) fn label(&self, number: u64, in_use: Option<&str>) -> String {
        copy_label(self.database(), number, in_use)
    }

    /// Excludes the other replicas from copying, migrating and deleting copies. It does not block the guests' writes.
    pub(super) async fn lock(&self) -> Result<Box<dyn Send>, Error> {
        match self {
            Self::Files { sqlite, dir, .. } => {
                let stat = in_dir(sqlite, dir, |dir| Ok(rustix::fs::fstat(&dir)?)).await?;
                let lock = FILE_LOCKS.get((stat.st_dev, stat.st_ino));
                let guard = timeout(LOCK_TIMEOUT, lock.lock_owned()).await.map_err(|_| Error::Locked)?;
                Ok(Box::new(guard))
            }
            Self::Replicated(cluster) => {
                let lock = cluster.database(LOCK_LABEL).lock(LOCK_TIMEOUT).await?;
                Ok(Box::new(lock))
            }
        }
    }

    pub(super) async fn list(&self) -> Result<Vec<String>, Error> {
        let mut labels = match self {
            Self::Files { sqlite, dir, .. } => in_dir(sqlite, dir, |dir| file_stems(&dir, EXTENSION)).await?,
            Self::Replicated(cluster) => cluster.labels().await?,
        };
        labels.retain(|label| is_copy_label(self.database(), label));
        Ok(labels)
    }

    /// Copies the database durably. Returns false, with no effect, if it no longer has `history`.
    pub(super) async fn create(&self, label: &str, connection: &Connection, history: &History) -> Result<bool, Error> {
        match self {
            Self::Files { sqlite, dir, .. } => {
                // Writers queue during this read transaction, which ends before the copy is flushed to the disk.
                execute(connection, "BEGIN").await?;
                if !history.is_current(connection).await? {
                    execute(connection, "ROLLBACK").await?;
                    return Ok(false);
                }

                let name = format!("{label}{EXTENSION}");
                self.delete(label).await?;
                connection.copy_to(in_dir(sqlite, dir, Ok).await?, name.clone()).await?;
                execute(connection, "ROLLBACK").await?;
                in_dir(sqlite, dir, move |dir| sync_file(&dir, &name)).await?;
            }
            Self::Replicated(cluster) => {
                // The target is locked first, so that the commit conflicts with any copy that is made after the check.
                let mut target = cluster.database(label).lock(LOCK_TIMEOUT).await?;
                let source = cluster.database(DATABASE);
                let snapshot = source.snapshot().await?;
                if !history.is_current(connection).await? {
                    return Ok(false);
                }
                // The result can mix versions, so it must not overwrite another replica's copy.
                if target.snapshot().size() == 0 && target.prefill(snapshot).await? {
                    return Ok(true);
                }

                // Writers wait while the database is read again, and the pages that differ are written.
                let lock = source.lock(LOCK_TIMEOUT).await?;
                if !history.is_current(connection).await? {
                    return Ok(false);
                }
                target.replace(lock.snapshot()).await?;
            }
        }
        Ok(true)
    }

    pub(super) async fn delete(&self, label: &str) -> Result<(), Error> {
        match self {
            Self::Files { sqlite, dir, .. } => {
                let name = format!("{label}{EXTENSION}");
                in_dir(sqlite, dir, move |dir| delete_file(&dir, name)).await
            }
            Self::Replicated(cluster) => {
                let mut lock = cluster.database(label).lock(LOCK_TIMEOUT).await?;
                Ok(lock.begin_commit(0).finish().await?)
            }
        }
    }

    fn database(&self) -> &str {
        match self {
            Self::Files { stem, .. } => stem,
            Self::Replicated(_) => DATABASE,
        }
    }
}

/// Runs `work` on a blocking thread, with the opened directory.
async fn in_dir<T: Send + 'static>(
    sqlite: &Sqlite,
    dir: &DataDir,
    work: impl FnOnce(OwnedFd) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let dir = dir.clone();
    sqlite.run_blocking(move |host| work(dir.open(host).map_err(Error::OpenDir)?).map_err(Error::Io)).await
}

fn sync_file(dir: &OwnedFd, name: &str) -> io::Result<()> {
    // The guest may have replaced the file with a symlink or a FIFO.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    File::from(rustix::fs::openat(dir, name, flags, Mode::empty())?).sync_all()?;
    File::open(proc_fd_path(dir))?.sync_all()
}

/// Also deletes the journal of an interrupted copy.
fn delete_file(dir: &OwnedFd, name: String) -> io::Result<()> {
    for name in [format!("{name}-journal"), name] {
        match rustix::fs::unlinkat(dir, name.as_str(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
