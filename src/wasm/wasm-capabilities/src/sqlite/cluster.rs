//! An app's replicated databases, reached through the node's agent.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use component_base::OsEntropy;
use futures::FutureExt;
use guest_data_relay::RelayClient;
use parking_lot::Mutex;
use sqlite_client::{Database, Transport};
use tokio::time::sleep;

use crate::{ContainerContext, GuestData};

/// A database's page cache outlives its last connection by up to this long, so that the next request finds it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The length of a Kubernetes object's name.
const APP_BYTES_MAX: usize = 253;

/// The databases by namespace and name. Containers share them, and with them the cache and the queue for the write lock.
pub(crate) type OpenDatabases = Mutex<BTreeMap<Key, Entry>>;

type Key = (String, String);

pub(crate) struct Entry {
    database: Weak<Database>,
    /// Whether it was opened since the last check for idleness.
    was_opened: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("expected cluster:NAME, with a name of up to {APP_BYTES_MAX} letters, digits or characters of `-_.`")]
pub(super) struct InvalidApp;

/// The databases of one app.
pub(super) struct Cluster {
    shared: Arc<GuestData>,
    namespace: String,
    app: String,
}

impl Cluster {
    /// Selects an app in the Pod's namespace. No later call takes a namespace, so a guest cannot name another.
    pub(super) fn new(context: &ContainerContext<'_>, app: &str) -> Result<Self, InvalidApp> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=APP_BYTES_MAX).contains(&app.len()) || !app.bytes().all(is_allowed) {
            return Err(InvalidApp);
        }

        // The namespace may have been re-created since a lease was granted.
        for ((namespace, _), entry) in context.guest_data.databases.lock().iter() {
            if namespace == context.namespace
                && let Some(database) = entry.database.upgrade()
            {
                database.release_lease();
            }
        }

        Ok(Self { shared: context.guest_data.clone(), namespace: context.namespace.to_owned(), app: app.to_owned() })
    }

    pub(super) fn database(&self, label: &str) -> Arc<Database> {
        let key = self.key(label);
        let mut databases = self.shared.databases.lock();
        if let Some(entry) = databases.get_mut(&key)
            && let Some(database) = entry.database.upgrade()
        {
            entry.was_opened = true;
            return database;
        }

        let database = Database::leased(self.transport(), &key.0, &key.1, &OsEntropy);
        databases.insert(key.clone(), Entry { database: Arc::downgrade(&database), was_opened: false });
        tokio::spawn(retain_until_idle(self.shared.clone(), key, database.clone()));
        database
    }

    /// Makes `database` the app's database `label`, while the caller holds it.
    #[cfg(test)]
    pub(super) fn set_database(&self, label: &str, database: &Arc<Database>) {
        self.shared
            .databases
            .lock()
            .insert(self.key(label), Entry { database: Arc::downgrade(database), was_opened: false });
    }

    /// Returns the labels of the app's databases that are not empty.
    pub(super) async fn labels(&self) -> Result<Vec<String>, sqlite_client::Error> {
        let databases = sqlite_client::list(self.transport(), &self.namespace).await?;
        let prefix = format!("{}/", self.app);
        Ok(databases.iter().filter_map(|database| database.name.strip_prefix(&prefix)).map(str::to_owned).collect())
    }

    fn key(&self, label: &str) -> Key {
        (self.namespace.clone(), format!("{}/{label}", self.app))
    }

    fn transport(&self) -> Arc<Transport> {
        let create = || RelayClient::new(self.shared.agent.clone(), &self.namespace);
        let agent = self.shared.sqlite_clients.get_or_else(self.namespace.clone(), create);
        Arc::new(move |request| agent.clone().sqlite(request).boxed())
    }
}

async fn retain_until_idle(shared: Arc<GuestData>, key: Key, database: Arc<Database>) {
    loop {
        sleep(IDLE_TIMEOUT).await;
        let mut databases = shared.databases.lock();
        let was_opened = databases.get_mut(&key).is_some_and(|entry| std::mem::take(&mut entry.was_opened));
        if !was_opened && Arc::strong_count(&database) == 1 {
            databases.remove(&key);
            return;
        }
    }
}
