//! Runs a guest's statements in the embedded SQLite, on blocking threads, and cancels them when the call is dropped.
//!
//! Every guest connection is a new SQLite connection, so no session state passes between requests. A statement first runs
//! optimistically. If it writes, is part of a transaction or finds the file locked, it queues for the database's write lock and
//! runs again. All containers on the node share that lock, and for a replicated database those on other nodes too. So they
//! never see `SQLITE_BUSY` from each other, and a queued statement holds no thread.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rusqlite::ErrorCode;
use sqlite_client::{Access, Database};
use tokio::{
    runtime::Handle,
    sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit},
    task::spawn_blocking,
    time::timeout,
};

use super::{
    Error, Location, Sqlite,
    handle::Grant,
    schema::Statement,
    session::{LOCK_TIMEOUT, Output, Query, Session},
};
use crate::{data_dir::DataDir, database::Registry};

/// The write locks, by the device and inode of the directory and the file's name.
static WRITE_LOCKS: Registry<(u64, u64, String), Mutex<()>> = Registry::new();

/// A guest's connection. Its calls run one at a time, in order.
#[derive(Clone)]
pub(super) struct Connection {
    sqlite: Arc<Sqlite>,
    name: Arc<str>,
    /// Only the writes of the guest count as a use of an ephemeral database.
    is_for_guest: bool,
    slot: Arc<Mutex<SessionSlot>>,
    shared: SharedDatabase,
}

/// The state that all connections to a database share.
#[derive(Clone)]
enum SharedDatabase {
    /// The write lock.
    File(Arc<Mutex<()>>),
    Replicated(Arc<Database>),
}

/// Closes the session on a blocking thread, because closing can roll back a transaction.
struct SessionSlot {
    session: Option<Session>,
    runtime: Handle,
}

impl SessionSlot {
    fn session(&mut self) -> Result<&mut Session, Error> {
        self.session.as_mut().ok_or(Error::Closed)
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        let session = self.session.take();
        self.runtime.spawn_blocking(move || drop(session));
    }
}

struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Connection {
    /// Opens or creates the database `name`. This blocks.
    pub(super) fn open(
        sqlite: Arc<Sqlite>,
        name: &str,
        is_for_guest: bool,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let (session, shared) = match (sqlite.files.get(name), &sqlite.location) {
            (Some((dir, file)), _) => open_file(&sqlite, dir, file.clone(), permit)?,
            (None, Location::Scratch(dir, _) | Location::Dir(dir)) => {
                open_file(&sqlite, dir, format!("{name}.db"), permit)?
            }
            (None, Location::Cluster(cluster)) => {
                (Session::open_replicated(&sqlite.host, permit)?, SharedDatabase::Replicated(cluster.database(name)))
            }
        };
        let slot = Arc::new(Mutex::new(SessionSlot { session: Some(session), runtime: Handle::current() }));
        Ok(Self { sqlite, name: name.into(), is_for_guest, slot, shared })
    }

    /// The connection must be in a write transaction.
    pub(super) async fn run_script(&self, statements: Vec<Statement>) -> Result<(), Error> {
        let slot = self.slot.clone().lock_owned().await;
        run(slot, move |session, cancelled| session.run_script(&statements, &cancelled)).await.map(drop)
    }

    pub(super) async fn copy_to(&self, dir: OwnedFd, name: String) -> Result<(), Error> {
        let slot = self.slot.clone().lock_owned().await;
        run(slot, move |session, cancelled| session.copy_to(dir, &name, &cancelled)).await.map(drop)
    }

    pub(super) async fn execute(&self, query: &Arc<Query>) -> Result<Output, Error> {
        let mut slot = self.slot.clone().lock_owned().await;
        self.prepare_first_attempt(slot.session()?, query).await?;
        loop {
            // The lock holder needs no permit, because long reads must not delay its commit.
            let permit = match slot.session()?.handle.is_locked() {
                true => None,
                false => self.sqlite.shared.reader_threads.clone().acquire_owned().await.ok(),
            };
            let query = query.clone();
            let execute = move |session: &mut Session, cancelled| {
                let _permit = permit;
                session.execute(&query, cancelled)
            };

            slot = match run(slot, execute).await? {
                (mut slot, Some(output)) => {
                    if self.is_for_guest && slot.session()?.has_written {
                        self.sqlite.report_write(&self.name);
                    }
                    return Ok(output);
                }
                (slot, None) => slot,
            };
            self.lock_for_writing(slot.session()?).await?;
        }
    }

    /// A connection that still runs a cancelled call counts as in a transaction.
    pub(super) fn is_in_transaction(&self) -> bool {
        !self.slot.try_lock().is_ok_and(|slot| slot.session.as_ref().is_none_or(|it| it.handle.is_autocommit()))
    }

    pub(super) async fn last_insert_rowid(&self) -> i64 {
        self.slot.lock().await.session.as_ref().map_or(0, Session::last_insert_rowid)
    }

    pub(super) async fn changes(&self) -> u64 {
        self.slot.lock().await.session.as_ref().map_or(0, Session::changes)
    }

    /// A replicated database needs a snapshot for an optimistic attempt. That costs a round trip, which an obvious write skips.
    async fn prepare_first_attempt(&self, session: &mut Session, query: &Query) -> Result<(), Error> {
        let SharedDatabase::Replicated(database) = &self.shared else { return Ok(()) };
        if session.handle.is_locked() {
            return Ok(());
        }
        if query.is_obviously_write() || !session.handle.is_autocommit() {
            return self.lock_for_writing(session).await;
        }

        let snapshot = database.snapshot().await?;
        session.handle.begin(Grant::Replicated(Access::Read(snapshot)));
        Ok(())
    }

    async fn lock_for_writing(&self, session: &mut Session) -> Result<(), Error> {
        let grant = match &self.shared {
            SharedDatabase::File(lock) => {
                Grant::FileLock(timeout(LOCK_TIMEOUT, lock.clone().lock_owned()).await.map_err(|_| Error::Locked)?)
            }
            SharedDatabase::Replicated(database) => {
                Grant::Replicated(Access::Write(database.lock(LOCK_TIMEOUT).await?))
            }
        };
        session.handle.begin(grant);
        Ok(())
    }
}

fn open_file(
    sqlite: &Sqlite,
    dir: &DataDir,
    file: String,
    permit: OwnedSemaphorePermit,
) -> Result<(Session, SharedDatabase), Error> {
    let dir = dir.open(&*sqlite.host).map_err(Error::OpenDir)?;
    let stat = rustix::fs::fstat(&dir).map_err(|error| Error::OpenDir(error.into()))?;
    let session = Session::open_file(&sqlite.host, dir, &file, permit).map_err(explain)?;
    Ok((session, SharedDatabase::File(WRITE_LOCKS.get((stat.st_dev, stat.st_ino, file)))))
}

/// Runs `work` on a blocking thread, which owns `slot` until it is done. Dropping the future sets the flag.
async fn run<T: Send + 'static>(
    mut slot: OwnedMutexGuard<SessionSlot>,
    work: impl FnOnce(&mut Session, Arc<AtomicBool>) -> Result<T, Error> + Send + 'static,
) -> Result<(OwnedMutexGuard<SessionSlot>, T), Error> {
    let cancelled = Arc::new(AtomicBool::new(false));
    let _cancel = CancelOnDrop(cancelled.clone());
    let task = spawn_blocking(move || {
        let output = work(slot.session()?, cancelled).map_err(explain)?;
        Ok((slot, output))
    });
    task.await.map_err(|_| Error::Closed)?
}

/// Replaces SQLite's "unable to open database file", which gives no cause and has a host path.
fn explain(error: Error) -> Error {
    if error.code() == Some(ErrorCode::CannotOpen) { Error::OpenFile } else { error }
}
