//! The databases of one namespace, reached through the API server.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use component_base::OsEntropy;
use futures::FutureExt;
use guest_data_client::Dispatch;
use sqlite_client::{Access, Connection, Database, Error, Snapshot, Transport};
use sqlite_proto::{DatabaseInfo, LOCK_TTL, MESSAGE_BYTES_MAX, PATH, Reply};
use tokio::{runtime::Handle, sync::oneshot, task::block_in_place, time::timeout};

use crate::guest_api::{PostError, post};

/// How long a command waits for the write lock of a database.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason that a query of a replicated database failed.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The servers did not return its pages.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// SQLite rejected the query, or the pages.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

/// A client of a namespace's databases.
pub struct Catalog {
    transport: Arc<Transport>,
    client: kube::Client,
    namespace: String,
    /// Resolves once the last clone of the transport is dropped.
    transport_dropped: oneshot::Receiver<Infallible>,
}

impl Catalog {
    /// Creates a handle. It sends no request.
    pub fn new(api: kube::Client, namespace: String) -> Self {
        let client = api.clone();
        let (guard, transport_dropped) = oneshot::channel();
        let transport = move |request| {
            let _owned_by_transport = &guard;
            let reply = post(api.clone(), PATH, request, MESSAGE_BYTES_MAX).map(|response| match response {
                Ok(response) => (Reply::from_response(response), Dispatch::Sent),
                Err(PostError::Rejected(message)) => (Reply::Rejected(message), Dispatch::Unsent),
                Err(PostError::Unavailable(message)) => (Reply::Unavailable(message), Dispatch::Sent),
            });
            reply.boxed()
        };
        Self { transport: Arc::new(transport), client, namespace, transport_dropped }
    }

    /// Returns the client of the cluster.
    pub fn client(&self) -> &kube::Client {
        &self.client
    }

    /// Returns the namespace of the databases.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Lists the databases.
    pub async fn list(&self) -> Result<Vec<DatabaseInfo>, Error> {
        sqlite_client::list(self.transport.clone(), &self.namespace).await
    }

    /// Returns the labels and sizes of the databases of `app`.
    pub async fn labels(&self, app: &str) -> Result<BTreeMap<String, u64>, Error> {
        let prefix = format!("{app}/");
        let all = self.list().await?;
        Ok(all.iter().filter_map(|info| Some((info.name.strip_prefix(&prefix)?.to_owned(), info.size))).collect())
    }

    /// Deletes the database `APP/LABEL`.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let mut lock = self.open(name).lock(LOCK_TIMEOUT).await?;
        lock.begin_commit(0).finish().await
    }

    /// Returns a handle to the database `APP/LABEL`, which need not exist.
    pub fn open(&self, name: &str) -> Arc<Database> {
        Database::new(self.transport.clone(), &self.namespace, name, &OsEntropy)
    }

    /// Waits for the background task that releases a dropped write lock. Without it, guests would wait until the lock
    /// expires.
    pub async fn close(self) {
        drop(self.transport);
        let _ = timeout(LOCK_TTL, self.transport_dropped).await;
    }
}

/// Runs queries on a version of a replicated database. This needs the multi-threaded runtime.
pub fn on_snapshot<T>(
    snapshot: &Snapshot,
    read: fn(&rusqlite::Connection) -> rusqlite::Result<T>,
) -> Result<T, DatabaseError> {
    let connection = Connection::open()?;
    connection.begin(Access::Read(snapshot.clone()), Handle::current());
    block_in_place(|| read(&connection))
        .map_err(|error| connection.take_error().map_or(error.into(), DatabaseError::Cluster))
}
