//! A guest's connection, to a database of any kind.

use std::sync::Arc;

use tokio::{sync::OwnedSemaphorePermit, task::spawn_blocking, time::timeout};

use super::{
    Error, Sqlite,
    bindings::Value,
    embedded, libsql,
    schema::Schema,
    session::{Output, Query},
};
use crate::{
    Host,
    database::{ACQUIRE_TIMEOUT, TooManyConnections},
};

/// A guest's connection. Its calls run one at a time, in order.
#[derive(Clone)]
pub struct Connection {
    host: Arc<dyn Host>,
    backend: Backend,
}

#[derive(Clone)]
enum Backend {
    Embedded(embedded::Connection),
    Libsql(libsql::Connection),
}

impl Connection {
    /// Opens or creates the database `name`. The container's first connection to it applies its schema file.
    pub(super) async fn open(sqlite: Arc<Sqlite>, name: String) -> Result<Self, Error> {
        sqlite.check_name(&name)?;
        let permit = timeout(ACQUIRE_TIMEOUT, sqlite.shared.connections.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else { return Err(TooManyConnections.into()) };

        let open = {
            let sqlite = sqlite.clone();
            let name = name.clone();
            move || Self::open_blocking(sqlite, &name, permit)
        };
        let (connection, schema) = spawn_blocking(open).await.map_err(|_| Error::Closed)??;

        if let Some(schema) = schema {
            if let Err(error) = connection.apply(schema).await {
                sqlite.host.log(&format!("sqlite: {error}"));
                return Err(error);
            }
            sqlite.shared.initialized.lock().insert(name);
        }
        Ok(connection)
    }

    fn open_blocking(
        sqlite: Arc<Sqlite>,
        name: &str,
        permit: OwnedSemaphorePermit,
    ) -> Result<(Self, Option<Schema>), Error> {
        let host = sqlite.host.clone();
        let _meter = host.meter_thread();
        let initialized = sqlite.shared.initialized.lock().contains(name);
        let schema = match &sqlite.schema_dir {
            Some(dir) if !initialized => Schema::read(&*host, dir, name)?,
            _ => None,
        };

        let backend = match sqlite.servers.get(name).cloned() {
            Some(server) => Backend::Libsql(libsql::Connection::new(host.clone(), server, permit)),
            None => Backend::Embedded(embedded::Connection::open(sqlite, name, permit)?),
        };
        Ok((Self { host, backend }, schema))
    }

    async fn apply(&self, schema: Schema) -> Result<(), Error> {
        let path = schema.path.clone();
        let result = match &self.backend {
            Backend::Embedded(connection) => connection.apply(schema).await,
            Backend::Libsql(connection) => connection.apply(&schema).await.map_err(Error::from),
        };
        result.map_err(|source| Error::ApplySchema { path, source: Box::new(source) })
    }

    /// Runs one statement to completion.
    pub(super) async fn execute(&self, sql: String, parameters: Vec<Value>) -> Result<Output, Error> {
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
