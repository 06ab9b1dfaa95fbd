//! Adapters for the versions of Spin's SQLite interface.

use futures::{future, stream};
use rusqlite::ErrorCode;
use wasmtime::component::{Accessor, FutureReader, Resource, ResourceTable, StreamReader};

pub(crate) use self::generated::{
    Imports,
    fermyon::spin2_0_0::sqlite::{RowResult, Value},
};
use self::generated::{
    fermyon::{
        spin::sqlite as v1,
        spin2_0_0::sqlite::{self as v2, Error, QueryResult},
    },
    spin::sqlite::sqlite as v3,
};
use super::connection::Connection;
use crate::{
    CapabilitiesCtxView, HasCapabilities, configured,
    database::{cloned_resource, row_stream},
};

mod generated {
    wasmtime::component::bindgen!({
        path: "wit/sqlite",
        imports: { default: async | trappable },
        with: {
            "fermyon:spin/sqlite@2.0.0.connection": crate::sqlite::connection::Connection,
            "spin:sqlite/sqlite@3.1.0.connection": crate::sqlite::connection::Connection,
        },
    });
}

type Reply<T> = crate::Outcome<T, Error>;

impl From<super::Error> for Error {
    fn from(error: super::Error) -> Self {
        match error {
            super::Error::AccessDenied => Self::AccessDenied,
            super::Error::InvalidName => Self::NoSuchDatabase,
            super::Error::Closed => Self::InvalidConnection,
            error if error.code() == Some(ErrorCode::DiskFull) => Self::DatabaseFull,
            error => Self::Io(error.to_string()),
        }
    }
}

async fn execute(connection: Connection, statement: String, parameters: Vec<Value>) -> Result<QueryResult, Error> {
    let output = connection.execute(statement, parameters).await?;
    Ok(QueryResult { columns: output.columns, rows: output.batch.rows })
}

/// A connection of the unversioned interface. Its handles are table indexes that the guest can forge, so they have a type
/// that matches no other entry.
struct IndexedConnection(Connection);

/// Returns whether an instance has an open SQLite transaction, or one of its container's last connections. It must then
/// be dropped instead of staying idle.
pub fn blocks_other_instances(table: &ResourceTable) -> bool {
    table.iter().map(|(_, entry)| entry.entry()).any(|entry| {
        let indexed = || entry.downcast_ref::<IndexedConnection>().map(|indexed| &indexed.0);
        entry.downcast_ref::<Connection>().or_else(indexed).is_some_and(Connection::blocks_others)
    })
}

impl v1::Host for CapabilitiesCtxView<'_> {
    async fn open(&mut self, database: String) -> Reply<u32> {
        match Connection::open(configured(&self.state.container.sqlite)?.clone(), database).await {
            Ok(connection) => Ok(Ok(self.table.push(IndexedConnection(connection))?.rep())),
            Err(error) => Ok(Err(error.into())),
        }
    }

    async fn execute(&mut self, index: u32, statement: String, parameters: Vec<Value>) -> Reply<QueryResult> {
        let Ok(entry) = self.table.get(&Resource::<IndexedConnection>::new_borrow(index)) else {
            return Ok(Err(Error::InvalidConnection));
        };
        Ok(execute(entry.0.clone(), statement, parameters).await)
    }

    async fn close(&mut self, index: u32) -> wasmtime::Result<()> {
        // `delete` removes the entry before it checks the type.
        let resource = Resource::<IndexedConnection>::new_own(index);
        if self.table.get(&resource).is_ok() {
            self.table.delete(resource)?;
        }
        Ok(())
    }
}

impl v2::Host for CapabilitiesCtxView<'_> {}

impl v2::HostConnection for CapabilitiesCtxView<'_> {
    async fn open(&mut self, database: String) -> Reply<Resource<Connection>> {
        let connection = Connection::open(configured(&self.state.container.sqlite)?.clone(), database).await;
        self.push_ok(connection)
    }

    async fn execute(&mut self, this: Resource<Connection>, sql: String, parameters: Vec<Value>) -> Reply<QueryResult> {
        let connection = self.table.get(&this)?.clone();
        Ok(execute(connection, sql, parameters).await)
    }

    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl v3::Host for CapabilitiesCtxView<'_> {}

impl v3::HostConnection for CapabilitiesCtxView<'_> {
    async fn open(&mut self, database: String) -> Reply<Resource<Connection>> {
        v2::HostConnection::open(self, database).await
    }

    async fn execute(&mut self, this: Resource<Connection>, sql: String, parameters: Vec<Value>) -> Reply<QueryResult> {
        v2::HostConnection::execute(self, this, sql, parameters).await
    }

    async fn last_insert_rowid(&mut self, this: Resource<Connection>) -> wasmtime::Result<i64> {
        let connection = self.table.get(&this)?;
        Ok(connection.last_insert_rowid().await)
    }

    async fn changes(&mut self, this: Resource<Connection>) -> wasmtime::Result<u64> {
        let connection = self.table.get(&this)?;
        Ok(connection.changes().await)
    }

    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        v2::HostConnection::drop(self, this).await
    }
}

impl<T: 'static> v3::HostConnectionWithStore<T> for HasCapabilities {
    async fn open_async(store: &Accessor<T, Self>, database: String) -> Reply<Resource<Connection>> {
        let sqlite = store.with(|mut access| configured(&access.get().state.container.sqlite).cloned())?;
        let connection = Connection::open(sqlite, database).await;
        store.with(|mut access| access.get().push_ok(connection))
    }

    /// Buffers the rows, so that a guest that reads slowly holds no thread or lock. As in Spin, errors arrive in the future.
    async fn execute_async(
        store: &Accessor<T, Self>,
        this: Resource<Connection>,
        sql: String,
        parameters: Vec<Value>,
    ) -> Reply<(Vec<String>, StreamReader<RowResult>, FutureReader<Result<(), Error>>)> {
        let connection = cloned_resource(store, &this)?;
        let (columns, batch, result) = match connection.execute(sql, parameters).await {
            Ok(output) => (output.columns, Some(output.batch), Ok(())),
            Err(error) => (Vec::new(), None, Err(Error::from(error))),
        };

        store.with(|mut access| {
            let rows = StreamReader::new(&mut access, row_stream(stream::iter(batch)))?;
            let result = FutureReader::new(&mut access, future::ok::<_, wasmtime::Error>(result))?;
            Ok(Ok((columns, rows, result)))
        })
    }

    async fn last_insert_rowid_async(store: &Accessor<T, Self>, this: Resource<Connection>) -> wasmtime::Result<i64> {
        Ok(cloned_resource(store, &this)?.last_insert_rowid().await)
    }

    async fn changes_async(store: &Accessor<T, Self>, this: Resource<Connection>) -> wasmtime::Result<u64> {
        Ok(cloned_resource(store, &this)?.changes().await)
    }
}
