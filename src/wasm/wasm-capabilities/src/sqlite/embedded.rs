//! Runs a guest's statements in the embedded SQLite, and cancels them when the call is dropped.
//!
//! A short statement runs [inline](super::inline), and any other on a blocking thread. There it first runs
//! optimistically. If it writes, is part of a transaction or finds the file locked, it queues for the database's write lock and
//! runs again. All containers on the node share that lock, and for a replicated database those on other nodes too. So they
//! never see `SQLITE_BUSY` from each other, and a queued statement holds no thread. A guest's commit passes the lock on,
//! and its result is held back until its group is durable. Only for a file does that wait hold a thread.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rusqlite::ErrorCode;
use sqlite_client::{Access, CommitMode, Database, has_other_databases};
use tokio::{
    runtime::Handle,
    sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit},
    task::spawn_blocking,
    time::timeout,
};

use super::{
    Error, Location, Sqlite,
    cluster::Cluster,
    handle::Grant,
    schema::Statement,
    session::{Attempt, LOCK_TIMEOUT, Output, Query, Session},
};
use crate::{Host, data_dir::DataDir, database::Registry, is_remote_filesystem};

/// The write locks, by the device and inode of the directory and the file's name.
static WRITE_LOCKS: Registry<(u64, u64, String), Mutex<()>> = Registry::new();

/// A guest's connection. Its calls run one at a time, in order.
#[derive(Clone)]
pub(super) struct Connection {
    slot: Arc<Mutex<SessionSlot>>,
}

/// A session, and the database that it has opened.
pub(super) struct OpenDatabase {
    pub(super) session: Session,
    shared: SharedDatabase,
}

/// The state that all connections to a database share.
enum SharedDatabase {
    /// A session on a remote filesystem is not pooled, runs nothing inline and shares no commits.
    File {
        write_lock: Arc<Mutex<()>>,
        is_local: bool,
    },
    Replicated {
        database: Arc<Database>,
        is_grouped: bool,
    },
}

/// Returns the session to the pool, or closes it, once the guest and any cancelled call have dropped it.
struct SessionSlot {
    source: Source,
    database: Option<OpenDatabase>,
    /// A store can be dropped outside the runtime.
    runtime: Handle,
}

/// The arguments of `open`. A blocking thread that opens or closes a session holds a clone, and with it the permit.
#[derive(Clone)]
struct Source {
    sqlite: Arc<Sqlite>,
    name: Arc<str>,
    /// Only the guest's connections are pooled, and share commits.
    is_for_guest: bool,
    _permit: Arc<OwnedSemaphorePermit>,
}

impl SessionSlot {
    fn database(&mut self) -> Result<&mut OpenDatabase, Error> {
        self.database.as_mut().ok_or(Error::Closed)
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        let Some(mut database) = self.database.take() else { return };
        if database.session.reset() {
            self.source.sqlite.shared.pool.put(self.source.name.clone(), database, &self.runtime);
        } else {
            database.close(&self.runtime, self.source.clone());
        }
    }
}

struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Connection {
    /// Takes a connection to the database `name` from the pool, or opens or creates the database.
    pub(super) async fn open(
        sqlite: Arc<Sqlite>,
        name: &str,
        is_for_guest: bool,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let source = Source { sqlite, name: name.into(), is_for_guest, _permit: Arc::new(permit) };
        let runtime = Handle::current();
        let database = match source.take_idle(&runtime) {
            Some(database) => database,
            None => source.open().await?,
        };
        Ok(Self { slot: Arc::new(Mutex::new(SessionSlot { source, database: Some(database), runtime })) })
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
        let is_own_transaction = slot.database()?.session.handle.is_autocommit();
        slot.database()?.prepare_first_attempt(query).await?;

        let mut inline = slot.database()?.execute_inline(query);
        loop {
            let mut result;
            (slot, result) = match inline.take() {
                Some(result) => (slot, result.map(Attempt::Done)),
                None => attempt(slot, query.clone()).await?,
            };
            if let Some(receipt) = slot.database()?.session.receipt.take()
                && let Err(error) = receipt.wait().await
            {
                result = Err(Error::Cluster(error));
            }

            match result {
                Ok(Attempt::Done(output)) => return Ok(output),
                Ok(Attempt::NeedsLock) => slot.database()?.lock_for_writing().await?,
                Err(Error::Cluster(sqlite_client::Error::Conflict)) if is_own_transaction => {
                    slot.database()?.lock_for_writing().await?;
                }
                // This is the request's first statement, so the guest has no state to lose.
                Ok(Attempt::Stale) => {
                    let new = slot.source.clone().open().await?;
                    let stale = std::mem::replace(slot.database()?, new);
                    stale.close(&slot.runtime, ());
                    slot.database()?.prepare_first_attempt(query).await?;
                }
                Err(error) => {
                    // The interface's error for a full database has no message.
                    if let Error::Cluster(sqlite_client::Error::Full(message)) = &error {
                        slot.source.sqlite.host.log(&format!("sqlite: {message}"));
                    }
                    return Err(explain(error));
                }
            }
        }
    }

    /// A connection that still runs a cancelled call counts as in a transaction.
    pub(super) fn is_in_transaction(&self) -> bool {
        !self
            .slot
            .try_lock()
            .is_ok_and(|slot| slot.database.as_ref().is_none_or(|it| it.session.handle.is_autocommit()))
    }

    pub(super) async fn last_insert_rowid(&self) -> i64 {
        self.slot.lock().await.database.as_ref().map_or(0, |database| database.session.last_insert_rowid())
    }

    pub(super) async fn changes(&self) -> u64 {
        self.slot.lock().await.database.as_ref().map_or(0, |database| database.session.changes())
    }
}

/// The resolved location of one database.
enum Target<'a> {
    File(&'a DataDir, String),
    Replicated(&'a Cluster),
    Unnamed(&'static str),
}

impl Source {
    fn target(&self) -> Target<'_> {
        match (self.sqlite.files.get(&*self.name), &self.sqlite.location) {
            (Some((dir, file)), _) => Target::File(dir, file.clone()),
            (None, Location::Scratch(dir) | Location::Dir(dir)) => Target::File(dir, format!("{}.db", self.name)),
            (None, Location::Cluster(cluster)) => Target::Replicated(cluster),
            (None, Location::Unnamed(annotation)) => Target::Unnamed(annotation),
        }
    }

    /// Takes a pooled session, unless its file has been changed, replaced or deleted.
    fn take_idle(&self, runtime: &Handle) -> Option<OpenDatabase> {
        if !self.is_for_guest {
            return None;
        }

        let Sqlite { host, shared, .. } = &*self.sqlite;
        let database = shared.pool.take(host, &self.name, shared.connections.available_permits(), runtime)?;
        if let Some(file) = database.session.handle.file()
            && let Target::File(dir, name) = self.target()
            && !dir.stat(&**host, &name).is_ok_and(|stat| file.is_current(&stat))
        {
            database.close(runtime, ());
            return None;
        }
        Some(database)
    }

    async fn open(&self) -> Result<OpenDatabase, Error> {
        match self.target() {
            Target::File(dir, file) => {
                let source = self.clone();
                let dir = dir.clone();
                self.sqlite.run_blocking(move |host: &dyn Host| source.open_file(host, &dir, file)).await
            }
            Target::Replicated(cluster) => {
                let session = Session::open_replicated(&self.sqlite.host, self.is_for_guest)?;
                let database = cluster.database(&self.name);
                Ok(OpenDatabase {
                    session,
                    shared: SharedDatabase::Replicated { database, is_grouped: self.is_for_guest },
                })
            }
            Target::Unnamed(annotation) => Err(Error::NoWorkload(annotation)),
        }
    }

    /// This blocks.
    fn open_file(&self, host: &dyn Host, data_dir: &DataDir, file: String) -> Result<OpenDatabase, Error> {
        let dir = data_dir.open(host).map_err(Error::OpenDir)?;
        let stat = rustix::fs::fstat(&dir).map_err(|error| Error::OpenDir(error.into()))?;
        let is_local = rustix::fs::fstatfs(&dir).is_ok_and(|filesystem| !is_remote_filesystem(&filesystem));

        let is_reusable = self.is_for_guest && is_local;
        let mode = if is_reusable { self.sqlite.commit_mode } else { CommitMode::Journal };
        let session = Session::open_file(&self.sqlite.host, dir, &file, mode, is_reusable).map_err(explain)?;

        let write_lock = WRITE_LOCKS.get((stat.st_dev, stat.st_ino, file));
        Ok(OpenDatabase { session, shared: SharedDatabase::File { write_lock, is_local } })
    }
}

impl OpenDatabase {
    /// Closes the session without blocking, and then drops `guard`.
    pub(super) fn close(self, runtime: &Handle, guard: impl Send + 'static) {
        if !self.session.closes_quickly() {
            runtime.spawn_blocking(move || drop((self, guard)));
        }
    }

    fn execute_inline(&mut self, query: &Query) -> Option<Result<Output, Error>> {
        match self.shared {
            SharedDatabase::File { is_local: false, .. } => None,
            _ => self.session.execute_inline(query),
        }
    }

    /// An obvious write skips the optimistic attempt. For that, a replicated database needs a snapshot, which costs a round trip.
    async fn prepare_first_attempt(&mut self, query: &Query) -> Result<(), Error> {
        if self.session.handle.is_locked() {
            return Ok(());
        }
        if query.is_obviously_write() || !self.session.handle.is_autocommit() {
            return self.lock_for_writing().await;
        }

        if let SharedDatabase::Replicated { database, .. } = &self.shared {
            let snapshot = database.snapshot().await?;
            self.session.handle.begin(Grant::Replicated(Access::Read(snapshot)));
        }
        Ok(())
    }

    async fn lock_for_writing(&mut self) -> Result<(), Error> {
        let grant = match &self.shared {
            SharedDatabase::File { write_lock, .. } => {
                let guard = timeout(LOCK_TIMEOUT, write_lock.clone().lock_owned()).await;
                Grant::FileLock(guard.map_err(|_| Error::Locked)?)
            }
            // A failed group would not roll back the other databases.
            SharedDatabase::Replicated { database, is_grouped: true } if !has_other_databases(&self.session.handle) => {
                Grant::Replicated(Access::Write(database.lock_grouped(LOCK_TIMEOUT).await?))
            }
            SharedDatabase::Replicated { database, .. } => {
                Grant::Replicated(Access::Write(database.lock(LOCK_TIMEOUT).await?))
            }
        };
        self.session.handle.begin(grant);
        Ok(())
    }
}

/// Runs `query` once on a blocking thread.
async fn attempt(
    mut slot: OwnedMutexGuard<SessionSlot>,
    query: Arc<Query>,
) -> Result<(OwnedMutexGuard<SessionSlot>, Result<Attempt, Error>), Error> {
    // The lock holder needs no permit, because long reads must not delay its commit.
    let permit = match slot.database()?.session.handle.is_locked() {
        true => None,
        false => slot.source.sqlite.shared.reader_threads.clone().acquire_owned().await.ok(),
    };

    run(slot, move |session, cancelled| {
        let _permit = permit;
        Ok(session.execute(&query, cancelled))
    })
    .await
}

/// Runs `work` on a blocking thread, which owns `slot` until it is done. Dropping the future sets the flag.
async fn run<T: Send + 'static>(
    mut slot: OwnedMutexGuard<SessionSlot>,
    work: impl FnOnce(&mut Session, Arc<AtomicBool>) -> Result<T, Error> + Send + 'static,
) -> Result<(OwnedMutexGuard<SessionSlot>, T), Error> {
    let cancelled = Arc::new(AtomicBool::new(false));
    let _cancel = CancelOnDrop(cancelled.clone());
    let task = spawn_blocking(move || {
        let output = work(&mut slot.database()?.session, cancelled).map_err(explain)?;
        Ok((slot, output))
    });
    task.await.map_err(|_| Error::Closed)?
}

/// Replaces SQLite's "unable to open database file", which gives no cause and has a host path.
fn explain(error: Error) -> Error {
    if error.code() == Some(ErrorCode::CannotOpen) { Error::OpenFile } else { error }
}
