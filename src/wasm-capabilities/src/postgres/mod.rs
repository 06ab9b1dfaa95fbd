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

pub(crate) use self::bindings::{INTERFACES, add_to_linker};
use self::{
    bindings::v4::{self, Error, QueryError},
    connection::Connection,
    session::Session,
    target::Target,
};
use crate::{
    ContainerContext, Host,
    charge::ChargeError,
    database::{Pool, Registry, TooManyConnections},
};

/// The containers' pools, by scratch directory.
static POOLS: Registry<PathBuf, Pool<Session>> = Registry::new();

/// The PostgreSQL access of one component.
#[derive(Clone)]
pub(crate) struct Postgres {
    host: Arc<dyn Host>,
    pool: Arc<Pool<Session>>,
}

impl Postgres {
    pub(crate) fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Self {
        Self { host: host.clone(), pool: POOLS.get(context.scratch_dir.to_owned()) }
    }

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
