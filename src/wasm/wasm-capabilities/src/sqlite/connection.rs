//! A guest's connection, to a database of any kind.

use std::{os::fd::OwnedFd, sync::Arc};

use tokio::{sync::Semaphore, time::timeout};

use super::{
    Error, Sqlite,
    bindings::Value,
    embedded, libsql,
    schema::{SchemaFiles, Statement},
    session::{Output, Query},
};
use crate::{
    Host,
    database::{ACQUIRE_TIMEOUT, TooManyConnections},
};

/// Idle instances leave this many of a container's connections to new ones, such as those of triggers.
const SPARE_CONNECTIONS: usize = 8;

/// A guest's connection. Its calls run one at a time, in order.
#[derive(Clone)]
pub struct Connection {
    host: Arc<dyn Host>,
    backend: Backend,
    /// The connections that the container has left.
    permits: Arc<Semaphore>,
}

#[derive(Clone)]
enum Backend {
    Embedded(embedded::Connection),
    Libsql(libsql::Connection),
}

impl Connection {
    /// Opens or creates the database `name` for the guest, once its schema file and migrations have been applied.
    pub(super) async fn open(sqlite: Arc<Sqlite>, name: String) -> Result<Self, Error> {
        sqlite.check_name(&name)?;
        if let Some(files) = SchemaFiles::of(&sqlite)
            // Boxed, because every call of a guest would otherwise have the size of this future.
            && let Err(error) = Box::pin(files.apply(&name)).await
        {
            sqlite.host.log(&format!("sqlite: {error}"));
            return Err(error);
        }
        Self::connect(sqlite, name, true).await
    }

    pub(super) async fn open_for_schema(sqlite: Arc<Sqlite>, name: &str) -> Result<Self, Error> {
        Self::connect(sqlite, name.to_owned(), false).await
    }

    pub(super) async fn connect(sqlite: Arc<Sqlite>, name: String, is_for_guest: bool) -> Result<Self, Error> {
        let permit = timeout(ACQUIRE_TIMEOUT, sqlite.shared.connections.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else { return Err(TooManyConnections.into()) };

        let host = sqlite.host.clone();
        let permits = sqlite.shared.connections.clone();
        let backend = match sqlite.servers.get(&name) {
            Some(server) => Backend::Libsql(libsql::Connection::new(host.clone(), server.clone(), permit)),
            None => Backend::Embedded(embedded::Connection::open(sqlite.clone(), &name, is_for_guest, permit).await?),
        };
        Ok(Self { host, backend, permits })
    }

    /// Begins the write transaction in which [`Self::run_script`] runs `statements`.
    pub(super) async fn begin_script(&self, statements: &[Statement]) -> Result<(), Error> {
        if let Backend::Libsql(connection) = &self.backend {
            return Ok(connection.begin_script(statements).await?);
        }
        self.execute("BEGIN IMMEDIATE".to_owned(), Vec::new()).await.map(drop)
    }

    /// Begins the write transaction of migrations. Only libSQL needs its foreign key setting in advance.
    pub(super) async fn begin_migrations(&self, enforces_foreign_keys: bool) -> Result<(), Error> {
        match &self.backend {
            Backend::Embedded(_) => self.begin_script(&[]).await,
            Backend::Libsql(connection) => Ok(connection.begin(enforces_foreign_keys).await?),
        }
    }

    /// Whether other instances would have to wait if this connection stayed in an idle one.
    pub(super) fn blocks_others(&self) -> bool {
        let is_in_transaction = match &self.backend {
            Backend::Embedded(connection) => connection.is_in_transaction(),
            Backend::Libsql(connection) => connection.is_in_transaction(),
        };
        is_in_transaction || self.permits.available_permits() < SPARE_CONNECTIONS
    }

    /// Whether a server runs the SQL.
    pub(super) fn is_remote(&self) -> bool {
        matches!(self.backend, Backend::Libsql(_))
    }

    /// Copies a database file to the new file `name`, without flushing it. The connection must be in a read transaction.
    pub(super) async fn copy_to(&self, dir: OwnedFd, name: String) -> Result<(), Error> {
        let Backend::Embedded(connection) = &self.backend else { return Err(Error::OpenFile) };
        connection.copy_to(dir, name).await
    }

    /// Runs the statements of a schema file, and discards their rows.
    pub(super) async fn run_script(&self, statements: Vec<Statement>) -> Result<(), Error> {
        match &self.backend {
            Backend::Embedded(connection) => connection.run_script(statements).await,
            Backend::Libsql(connection) => Ok(connection.run_script(&statements).await?),
        }
    }

    /// Runs one statement to completion.
    pub(crate) async fn execute(&self, sql: String, parameters: Vec<Value>) -> Result<Output, Error> {
        let query = Arc::new(Query::new(&self.host, sql, parameters)?);
        let execute = async {
            match &self.backend {
                Backend::Embedded(connection) => connection.execute(&query).await,
                Backend::Libsql(connection) => connection.execute(&query).await.map_err(Error::from),
            }
        };

        let attributes = [("db.system.name", "sqlite"), ("db.query.text", &query.sql)];
        telemetry::in_span("sqlite execute", &attributes, execute).await
    }

    pub(super) async fn last_insert_rowid(&self) -> i64 {
        match &self.backend {
            Backend::Embedded(connection) => connection.last_insert_rowid().await,
            Backend::Libsql(connection) => connection.last_insert_rowid().await,
        }
    }

    pub(super) async fn changes(&self) -> u64 {
        match &self.backend {
            Backend::Embedded(connection) => connection.changes().await,
            Backend::Libsql(connection) => connection.changes().await,
        }
    }
}
