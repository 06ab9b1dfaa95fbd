//! The databases of one namespace, reached through the API server.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

use component_base::OsEntropy;
use futures::FutureExt;
use guest_data_client::Dispatch;
use sqlite_client::{Database, Transport};
use sqlite_proto::{DatabaseInfo, LOCK_TTL, MESSAGE_BYTES_MAX, PATH, Reply};
use tokio::{sync::oneshot, time::timeout};

use super::{LOCK_TIMEOUT, SqlError};
use crate::guest_api::{PostError, post};

/// A client of a namespace's databases.
pub struct Catalog {
    transport: Arc<Transport>,
    client: kube::Client,
    namespace: String,
    /// Resolves once the last clone of the transport is dropped.
    transport_dropped: oneshot::Receiver<Infallible>,
}

impl Catalog {
    pub(crate) fn new(api: kube::Client, namespace: String) -> Self {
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

    pub(crate) fn client(&self) -> &kube::Client {
        &self.client
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) async fn list(&self) -> Result<Vec<DatabaseInfo>, SqlError> {
        Ok(sqlite_client::list(self.transport.clone(), &self.namespace).await?)
    }

    /// Returns the labels and sizes of the databases of `app`.
    pub(crate) async fn labels(&self, app: &str) -> Result<BTreeMap<String, u64>, SqlError> {
        let prefix = format!("{app}/");
        let all = self.list().await?;
        Ok(all.iter().filter_map(|info| Some((info.name.strip_prefix(&prefix)?.to_owned(), info.size))).collect())
    }

    /// Deletes the database `APP/LABEL`.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), SqlError> {
        let mut lock = self.open(name).lock(LOCK_TIMEOUT).await?;
        Ok(lock.begin_commit(0).finish().await?)
    }

    /// Returns the size of a database in bytes, or [`SqlError::NotFound`].
    pub async fn size(&self, name: &str) -> Result<u64, SqlError> {
        let databases = self.list().await?;
        let size = databases.iter().find(|database| database.name == name).map(|database| database.size);
        size.ok_or_else(|| SqlError::NotFound {
            name: name.to_owned(),
            namespace: self.namespace.clone(),
            existing: databases.into_iter().map(|database| database.name).collect(),
        })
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
