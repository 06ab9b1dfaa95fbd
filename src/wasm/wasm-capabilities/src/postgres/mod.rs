//! Spin's PostgreSQL interface.
//!
//! The implementation uses the types of the newest version, and [`legacy`] converts those of the older ones.

#![expect(clippy::result_large_err, reason = "the error type is generated from the WIT")]

mod bindings;
mod connection;
mod decode;
mod encode;
mod legacy;
mod prepare;
mod session;
mod target;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, sync::Arc};

use tokio_postgres::error::DbError;
use wasmtime::component::Linker;

use self::{
    bindings::v4::{self, Error, QueryError},
    connection::Connection,
    session::Session,
    target::Target,
};
use crate::{
    CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    charge::ChargeError,
    database::{Pool, Registry, TooManyConnections},
};

/// The containers' pools, by [`ContainerContext::pool_key`].
static POOLS: Registry<PathBuf, Pool<Session>> = Registry::new();

/// The PostgreSQL access of one component.
pub(crate) struct Postgres {
    host: Arc<dyn Host>,
    pool: Arc<Pool<Session>>,
}

impl Capability for Postgres {
    /// The linker resolves 4.0.0 and 4.1.0 to 4.2.0, which only adds functions. The unversioned `rdbms-types` has no functions
    /// or resources, and so needs no definition.
    const INTERFACES: &[&str] = &[
        "fermyon:spin/postgres",
        "fermyon:spin/rdbms-types",
        "fermyon:spin/postgres@2.0.0",
        "fermyon:spin/rdbms-types@2.0.0",
        "spin:postgres/postgres@3.0.0",
        "spin:postgres/postgres@4.0.0",
        "spin:postgres/postgres@4.1.0",
        "spin:postgres/postgres@4.2.0",
    ];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self { host: host.clone(), pool: POOLS.get(context.pool_key()) })
    }
}

impl Postgres {
    async fn open(&self, target: Target) -> Result<Connection, Error> {
        // The check precedes the pool, which components with different permissions share.
        let mut servers = target.servers.iter();
        if let Some(server) = servers.find(|server| !self.host.allows_outbound("postgres", &server.host, server.port)) {
            let message = format!("postgres://{server} is not in the component's allowed_outbound_hosts");
            return Err(Error::ConnectionFailed(message));
        }

        let lease = self.pool.acquire(&target, Session::connect(&self.host, &target)).await?;
        Ok(Connection::new(lease))
    }
}

impl From<TooManyConnections> for Error {
    fn from(error: TooManyConnections) -> Self {
        Self::ConnectionFailed(error.to_string())
    }
}

impl From<ChargeError> for Error {
    fn from(error: ChargeError) -> Self {
        Self::QueryFailed(QueryError::Text(error.to_string()))
    }
}

impl From<&DbError> for v4::DbError {
    fn from(error: &DbError) -> Self {
        // The keys are Spin's.
        let line = error.line().map(|line| line.to_string());
        let extras = [
            ("column", error.column()),
            ("constraint", error.constraint()),
            ("routine", error.routine()),
            ("hint", error.hint()),
            ("table", error.table()),
            ("datatype", error.datatype()),
            ("schema", error.schema()),
            ("file", error.file()),
            ("line", line.as_deref()),
            ("where_", error.where_()),
        ];
        Self {
            as_text: format!("{error} (SQLSTATE {})", error.code().code()),
            severity: error.severity().to_owned(),
            code: error.code().code().to_owned(),
            message: error.message().to_owned(),
            detail: error.detail().map(str::to_owned),
            extras: extras.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned()))).collect(),
        }
    }
}
