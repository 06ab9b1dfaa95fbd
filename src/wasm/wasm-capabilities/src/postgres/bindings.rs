//! The adapter for `spin:postgres@4`.

use futures::{FutureExt, stream};
use wasmtime::component::{Accessor, FutureReader, Resource, StreamReader};

pub(super) use self::generated::{
    Imports,
    fermyon::{
        spin::postgres as v1,
        spin2_0_0::{postgres as v2, rdbms_types},
    },
    spin::{postgres3_0_0::postgres as v3, postgres4_2_0::postgres as v4},
};
use self::v4::{Column, Error, ParameterValue, Row, RowSet};
use super::{
    connection::{Connection, StreamedRows},
    target::Target,
};
use crate::{
    CapabilitiesCtxView, HasCapabilities,
    charge::Charge,
    configured,
    database::{cloned_resource, row_stream},
};

mod generated {
    wasmtime::component::bindgen!({
        path: "wit/rdbms",
        world: "imports",
        imports: { default: async | trappable },
        with: {
            "fermyon:spin/postgres@2.0.0.connection": crate::postgres::connection::Connection,
            "spin:postgres/postgres@3.0.0.connection": crate::postgres::connection::Connection,
            "spin:postgres/postgres@4.2.0.connection": crate::postgres::connection::Connection,
            "spin:postgres/postgres@4.2.0.connection-builder": crate::postgres::bindings::Builder,
        },
    });
}

pub(super) type Reply<T, E = Error> = crate::Outcome<T, E>;

/// A `connection-builder`. Its constructor cannot fail, so `build` reports an invalid address.
pub struct Builder {
    target: Result<Target, Error>,
    _address_charge: Charge,
    ca_charge: Option<Charge>,
}

impl CapabilitiesCtxView<'_> {
    async fn open_postgres(&mut self, target: Result<Target, Error>) -> Reply<Resource<Connection>> {
        let postgres = configured(&self.state.container.postgres)?;
        let connection = async { postgres.open(target?).await }.await;
        self.push_ok(connection)
    }
}

async fn open_async<T: 'static>(
    store: &Accessor<T, HasCapabilities>,
    target: Result<Target, Error>,
) -> Reply<Resource<Connection>> {
    let postgres = store.with(|mut access| configured(&access.get().state.container.postgres).cloned())?;
    let connection = async { postgres.open(target?).await }.await;
    store.with(|mut access| access.get().push_ok(connection))
}

impl v4::Host for CapabilitiesCtxView<'_> {}

impl v4::HostConnectionBuilder for CapabilitiesCtxView<'_> {
    async fn new(&mut self, address: String) -> wasmtime::Result<Resource<Builder>> {
        let target = Target::parse(&address);
        let servers = target.as_ref().map_or(0, |target| size_of_val(target.servers.as_slice()));
        let charge = Charge::of(&self.state.container.host, address.len() + servers)?;
        Ok(self.table.push(Builder { target, _address_charge: charge, ca_charge: None })?)
    }

    async fn set_ca_root(&mut self, this: Resource<Builder>, certificate: String) -> Reply<()> {
        let builder = self.table.get_mut(&this)?;
        let charge = match Charge::of(&self.state.container.host, certificate.len()) {
            Ok(charge) => charge,
            Err(error) => return Ok(Err(Error::Other(error.to_string()))),
        };

        let result = builder.target.as_mut().map_or(Ok(()), |target| target.set_ca(&certificate));
        Ok(result.map(|()| builder.ca_charge = Some(charge)))
    }

    async fn build(&mut self, this: Resource<Builder>) -> Reply<Resource<Connection>> {
        let target = self.table.get(&this)?.target.clone();
        self.open_postgres(target).await
    }

    async fn drop(&mut self, this: Resource<Builder>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl<T: 'static> v4::HostConnectionBuilderWithStore<T> for HasCapabilities {
    async fn build_async(store: &Accessor<T, Self>, this: Resource<Builder>) -> Reply<Resource<Connection>> {
        let target = store.with(|mut access| access.get().table.get(&this).map(|builder| builder.target.clone()))?;
        open_async(store, target).await
    }
}

impl v4::HostConnection for CapabilitiesCtxView<'_> {
    async fn open(&mut self, address: String) -> Reply<Resource<Connection>> {
        self.open_postgres(Target::parse(&address)).await
    }

    async fn query(&mut self, this: Resource<Connection>, sql: String, values: Vec<ParameterValue>) -> Reply<RowSet> {
        let connection = self.table.get(&this)?.clone();
        Ok(connection.query(sql, values).await)
    }

    async fn execute(&mut self, this: Resource<Connection>, sql: String, values: Vec<ParameterValue>) -> Reply<u64> {
        let connection = self.table.get(&this)?.clone();
        Ok(connection.execute(sql, values).await)
    }

    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl<T: 'static> v4::HostConnectionWithStore<T> for HasCapabilities {
    async fn open_async(store: &Accessor<T, Self>, address: String) -> Reply<Resource<Connection>> {
        open_async(store, Target::parse(&address)).await
    }

    async fn query_async(
        store: &Accessor<T, Self>,
        this: Resource<Connection>,
        sql: String,
        values: Vec<ParameterValue>,
    ) -> Reply<(Vec<Column>, StreamReader<Row>, FutureReader<Result<(), Error>>)> {
        let connection = cloned_resource(store, &this)?;
        let StreamedRows { columns, mut batches, result } = match connection.stream(sql, values).await {
            Ok(rows) => rows,
            Err(error) => return Ok(Err(error)),
        };

        store.with(|mut access| {
            let rows = StreamReader::new(&mut access, row_stream(stream::poll_fn(move |cx| batches.poll_recv(cx))))?;
            let result = FutureReader::new(&mut access, result.map(Ok::<_, wasmtime::Error>))?;
            Ok(Ok((columns, rows, result)))
        })
    }

    async fn execute_async(
        store: &Accessor<T, Self>,
        this: Resource<Connection>,
        sql: String,
        values: Vec<ParameterValue>,
    ) -> Reply<u64> {
        Ok(cloned_resource(store, &this)?.execute(sql, values).await)
    }
}
