//! The calls that only the Raft leader serves. Its state lasts for one leadership, and none of it has to be durable.

use std::{collections::HashMap, sync::Arc, time::Duration};

use guest_data::{Leadership, blocking};
use parking_lot::Mutex;
use read_lease::Client;
use sqlite_proto::{
    Begin, Changes, DatabaseInfo, Databases, Head, Read, Reply, Retained, TransactionId, Write, page_count,
};
use storage::StoreError;
use tokio::{
    sync::{Notify, OnceCell, Semaphore},
    time::{Instant, timeout_at},
};

use crate::{
    Parts,
    change_log::ChangeLog,
    layout::{HEADS, HeadRecord, Keys, StoredHead},
    lock::WriteLock,
    quota::Usage,
    read,
    writer::{Progress, Writer, WriterState},
};

/// How long a call waits for the write lock or for a commit before it returns [`Reply::Busy`].
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum calls that wait for a write lock. They must leave request slots for the commits that they wait for.
const WAITERS_MAX: usize = 16;
/// The state of idle databases is dropped once there are more than this.
const CACHED_DATABASES: usize = 256;
/// A head includes the content of the changed pages if there are at most this many.
const ATTACHED_PAGES_MAX: usize = 16;

pub(crate) struct Leader {
    pub parts: Arc<Parts>,
    pub store: Leadership,
    /// Notified when a journal is created.
    pub journal_created: Notify,
    databases: Mutex<HashMap<Keys, Arc<Database>>>,
    usage: OnceCell<Mutex<Usage>>,
    waiters: Semaphore,
}

/// The leader's state for one database.
pub(crate) struct Database {
    pub keys: Keys,
    pub lock: WriteLock,
    pub changes: Mutex<ChangeLog>,
    pub writer: Arc<tokio::sync::Mutex<WriterState>>,
}

impl Database {
    fn is_idle(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1
            && self.lock.holder().is_none()
            && self.writer.try_lock().is_ok_and(|writer| writer.is_at_rest())
    }
}

impl Leader {
    pub fn new(parts: Arc<Parts>, store: Leadership) -> Self {
        Self {
            parts,
            store,
            journal_created: Notify::new(),
            databases: Mutex::default(),
            usage: OnceCell::new(),
            waiters: Semaphore::new(WAITERS_MAX),
        }
    }

    pub fn database(&self, keys: Keys) -> Arc<Database> {
        let mut databases = self.databases.lock();
        if let Some(database) = databases.get(&keys) {
            return database.clone();
        }

        if databases.len() >= CACHED_DATABASES {
            databases.retain(|_, database| !database.is_idle());
        }
        let database = Arc::new(Database {
            keys: keys.clone(),
            lock: WriteLock::default(),
            changes: Mutex::default(),
            writer: Arc::default(),
        });
        databases.insert(keys, database.clone());
        database
    }

    /// Returns the usage. The first call loads it, before any commit of the term.
    pub async fn usage(&self) -> Result<&Mutex<Usage>, StoreError> {
        let load = || async {
            let parts = self.parts.clone();
            let usage = blocking(move || Usage::load(&parts.replica)).await?;
            self.parts.metrics.set_stored_bytes(usage.total());
            Ok(Mutex::new(usage))
        };
        self.usage.get_or_try_init(load).await
    }

    pub async fn list(&self, uid: String) -> Result<Reply, StoreError> {
        self.store.confirm().await?;
        let parts = self.parts.clone();
        let heads = blocking(move || read::records::<HeadRecord>(&parts.replica, HEADS, &format!("{uid}/"))).await?;

        let existing = heads.into_iter().filter(|(_, head)| head.size > 0);
        let databases = existing.map(|(keys, head)| DatabaseInfo { name: keys.database, size: head.size }).collect();
        Ok(Reply::Databases(Databases { databases }))
    }

    pub async fn sync(&self, keys: Keys, begin: Begin) -> Result<Reply, StoreError> {
        // The lease comes first, so that a commit either precedes the read of the head or waits for the lease.
        let leases = &self.store.leases;
        let resource = keys.resource();
        let client = Client { id: begin.transaction.client, sequence: begin.transaction.sequence };
        let exclusive = begin.wants_exclusive_lease.then(|| leases.grant_exclusive(&resource, client.id)).flatten();
        let granted = exclusive.or_else(|| begin.wants_lease.then(|| leases.grant_short(&resource, client))?);
        let lease = match granted {
            Some(lease) if self.store.settle().await.is_ok() => lease,
            _ => Duration::ZERO,
        };

        let head = self.read_head(self.database(keys), begin).await?;
        let lease_micros = lease.as_micros().try_into().unwrap_or(0);
        Ok(Reply::Head(Head { lease_micros, is_lease_exclusive: exclusive.is_some(), ..head }))
    }

    pub async fn lock(self: Arc<Self>, keys: Keys, begin: Begin) -> Result<Reply, StoreError> {
        let database = self.database(keys);
        let deadline = Instant::now() + WAIT_MAX;
        if let Err(reply) = self.wait_for_lock(&database, begin.transaction, deadline).await {
            return Ok(reply);
        }

        // The previous holder may have left a commit unfinished. If that has no space, the database can still be deleted.
        let holder = database.clone();
        let recover = |mut writer: Writer| async move {
            Ok(match writer.recover().await? {
                Progress::Done => holder.lock.renew(begin.transaction),
                // That commit may finish at any time, so the lock is no lease.
                Progress::Suspended(_) => None,
            })
        };
        let Some(lock) = self.write(&database, deadline, recover).await? else { return Ok(Reply::Busy(())) };
        Ok(Reply::Head(Head { lock, ..self.read_head(database, begin).await? }))
    }

    /// Queues for the write lock. If that fails, returns the reply that makes the client retry.
    async fn wait_for_lock(
        &self,
        database: &Database,
        transaction: TransactionId,
        deadline: Instant,
    ) -> Result<(), Reply> {
        if database.lock.try_acquire(transaction) {
            return Ok(());
        }

        let _waiter = self.waiters.try_acquire().map_err(|_| Reply::Overloaded(()))?;
        timeout_at(deadline, database.lock.acquire(transaction)).await.map_err(|_| Reply::Busy(()))
    }

    pub async fn stage(self: Arc<Self>, keys: Keys, namespace: String, write: Write) -> Result<Reply, StoreError> {
        let stage = |mut writer: Writer| async move { writer.stage(namespace, write).await };
        Ok(self.write(&self.database(keys), Instant::now() + WAIT_MAX, stage).await?.unwrap_or(Reply::Busy(())))
    }

    pub async fn commit(self: Arc<Self>, keys: Keys, namespace: String, write: Write) -> Result<Reply, StoreError> {
        let database = self.database(keys);
        let deadline = Instant::now() + WAIT_MAX;
        let Write { transaction, keeps_lock, .. } = write;

        let committer = database.clone();
        let commit = |mut writer: Writer| async move {
            let reply = writer.commit(namespace, write).await?;
            // After a retry, the version may no longer be the latest.
            if keeps_lock
                && reply == Reply::Committed(writer.version())
                && let Some(terms) = committer.lock.renew(transaction)
            {
                return Ok(Reply::Retained(Retained { version: writer.version(), terms }));
            }

            committer.lock.release(transaction);
            Ok(reply)
        };

        Ok(match self.write(&database, deadline, commit).await? {
            // The client has lost the lock to another. Its retry commits if that one does not.
            Some(Reply::Busy(())) => {
                self.wait_for_lock(&database, transaction, deadline).await.err().unwrap_or(Reply::Busy(()))
            }
            reply => reply.unwrap_or(Reply::Busy(())),
        })
    }

    /// Runs `work` with the database's writer, and returns `None` at the deadline. Once started, `work` continues after that or a
    /// cancellation.
    async fn write<T: Send + 'static, F: Future<Output = Result<T, StoreError>> + Send + 'static>(
        self: &Arc<Self>,
        database: &Arc<Database>,
        deadline: Instant,
        work: impl FnOnce(Writer) -> F,
    ) -> Result<Option<T>, StoreError> {
        let done = async {
            let writer = Writer::acquire(self.clone(), database.clone()).await;
            let finished = tokio::spawn(work(writer)).await;
            finished.map_err(|error| StoreError::UnknownOutcome(error.to_string()))?
        };
        timeout_at(deadline, done).await.ok().transpose()
    }

    async fn read_head(&self, database: Arc<Database>, begin: Begin) -> Result<Head, StoreError> {
        self.store.confirm().await?;
        let resource = database.keys.resource();
        let parts = self.parts.clone();
        let head = blocking(move || {
            let head = read::head(&parts.replica, &database.keys)?;
            let changes = changes_since(&parts, &database, begin.cached_version, &head)?;
            Ok(Head { version: head.version, size: head.record.size, changes, ..Head::default() })
        })
        .await?;

        self.store.leases.reveal(&resource, begin.transaction.client).await;
        Ok(head)
    }
}

fn changes_since(
    parts: &Parts,
    database: &Database,
    cached_version: u64,
    head: &StoredHead,
) -> Result<Option<Changes>, StoreError> {
    let Some(numbers) = database.changes.lock().between(cached_version, head) else { return Ok(None) };

    let mut pages = Vec::new();
    if numbers.len() <= ATTACHED_PAGES_MAX {
        for &first in numbers.range(..page_count(head.record.size)) {
            let read = Read { version: head.version, first, count: 1 };
            pages.extend(read::pages(&parts.replica, &database.keys, read)?.into_iter().flatten());
        }
    }
    Ok(Some(Changes { numbers: numbers.into_iter().collect(), pages }))
}
