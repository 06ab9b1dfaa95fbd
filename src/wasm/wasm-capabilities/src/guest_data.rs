//! A worker's clients for the cluster's key-value stores and SQLite databases.

use guest_data_client::keyvalue;
use guest_data_relay::RelayClient;
use runtime_ipc::restricted::SharedConnector;

use crate::{database::Registry, sqlite::OpenDatabases};

/// The clients that all containers of a worker share.
pub struct GuestData {
    pub(crate) agent: SharedConnector,
    /// By namespace, so that the operations of its containers are batched together.
    pub(crate) key_value_clients: Registry<String, keyvalue::Client>,
    /// By namespace, because the agent limits a namespace's connections.
    pub(crate) sqlite_clients: Registry<String, RelayClient>,
    pub(crate) databases: OpenDatabases,
}

impl GuestData {
    /// Creates no client yet.
    pub fn new(agent: SharedConnector) -> Self {
        Self {
            agent,
            key_value_clients: Registry::new(),
            sqlite_clients: Registry::new(),
            databases: OpenDatabases::default(),
        }
    }
}
