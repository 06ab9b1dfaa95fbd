//! The three versions of the interface, which share their value types.

use futures::stream;
use wasmtime::component::{Accessor, FutureReader, Resource, StreamReader};

pub(super) use super::bindings::{
    fermyon::{spin::mysql as v1, spin2_0_0::mysql as v2},
    spin::mysql::mysql as v3,
};
use super::{
    Connection, ResultSet,
    types::{Column, Error, ParameterValue, Row, RowSet},
};
use crate::{
    CapabilitiesCtxView, HasCapabilities, Outcome, configured,
    database::{cloned_resource, row_stream},
};

type Values = Vec<ParameterValue>;

impl From<ResultSet> for RowSet {
    fn from(result: ResultSet) -> Self {
        Self { columns: result.columns, rows: result.batch.rows }
    }
}

impl From<Error> for v1::MysqlError {
    fn from(error: Error) -> Self {
        match error {
            Error::ConnectionFailed(message) => Self::ConnectionFailed(message),
            Error::BadParameter(message) => Self::BadParameter(message),
            Error::QueryFailed(message) => Self::QueryFailed(message),
            Error::ValueConversionFailed(message) => Self::ValueConversionFailed(message),
            Error::Other(message) => Self::OtherError(message),
        }
    }
}

impl v1::Host for CapabilitiesCtxView<'_> {
    async fn query(&mut self, address: String, sql: String, values: Values) -> Outcome<RowSet, v1::MysqlError> {
        let mysql = configured(&self.state.container.mysql)?;
        Ok(async { Ok(mysql.open(&address).await?.query(sql, values).await?.into()) }.await)
    }

    async fn execute(&mut self, address: String, sql: String, values: Values) -> Outcome<(), v1::MysqlError> {
        Ok(v1::Host::query(self, address, sql, values).await?.map(drop))
    }
}

impl v2::Host for CapabilitiesCtxView<'_> {}

impl v2::HostConnection for CapabilitiesCtxView<'_> {
    async fn open(&mut self, address: String) -> Outcome<Resource<Connection>, Error> {
        let connection = configured(&self.state.container.mysql)?.open(&address).await;
        self.push_ok(connection)
    }

    async fn query(&mut self, this: Resource<Connection>, sql: String, values: Values) -> Outcome<RowSet, Error> {
        let connection = self.table.get(&this)?.clone();
        Ok(connection.query(sql, values).await.map(Into::into))
    }

    async fn execute(&mut self, this: Resource<Connection>, sql: String, values: Values) -> Outcome<(), Error> {
        Ok(v2::HostConnection::query(self, this, sql, values).await?.map(drop))
    }

    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl v3::Host for CapabilitiesCtxView<'_> {}

impl v3::HostConnection for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        v2::HostConnection::drop(self, this).await
    }
}

impl<T: 'static> v3::HostConnectionWithStore<T> for HasCapabilities {
    async fn open(store: &Accessor<T, Self>, address: String) -> Outcome<Resource<Connection>, Error> {
        let mysql = store.with(|mut access| configured(&access.get().state.container.mysql).cloned())?;
        let connection = mysql.open(&address).await;
        store.with(|mut access| access.get().push_ok(connection))
    }

    /// The rows are buffered, so the guest can run further statements while it reads them.
    async fn query(
        store: &Accessor<T, Self>,
        this: Resource<Connection>,
        sql: String,
        values: Values,
    ) -> Outcome<(Vec<Column>, StreamReader<Row>, FutureReader<Result<(), Error>>), Error> {
        let ResultSet { columns, batch } = match cloned_resource(store, &this)?.query(sql, values).await {
            Ok(result) => result,
            Err(error) => return Ok(Err(error)),
        };

        store.with(|mut access| {
            let rows = StreamReader::new(&mut access, row_stream(stream::iter([batch])))?;
            let result = FutureReader::new(&mut access, async { wasmtime::error::Ok(Ok(())) })?;
            Ok(Ok((columns, rows, result)))
        })
    }

    async fn execute(
        store: &Accessor<T, Self>,
        this: Resource<Connection>,
        sql: String,
        values: Values,
    ) -> Outcome<(), Error> {
        Ok(cloned_resource(store, &this)?.query(sql, values).await.map(drop))
    }
}
