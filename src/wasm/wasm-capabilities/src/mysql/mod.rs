//! Spin's MySQL interface, for MySQL and MariaDB. Connections are pooled per container, and reset between guests.
//!
//! `mysql_async` 0.37 accepts no stream or connector. It resolves names and opens sockets itself, so its connections would have
//! the worker's network and DNS instead of the Pod's, which [`Host::connect`] provides. This module uses its codec,
//! `mysql_common`, for packets, values and authentication, and frames the packets itself to charge them to the Pod's memory.

mod adapters;
mod channel;
mod client;
mod handshake;
mod options;
#[cfg(test)]
mod tests;
mod tls;
mod values;

use std::{io, path::PathBuf, sync::Arc};

use wasmtime::component::Linker;

use self::{
    bindings::fermyon::spin2_0_0::rdbms_types::{self as types, Column, ParameterValue, Row},
    client::Client,
    options::Options,
};
use crate::{
    CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    charge::{Charge, ChargeError},
    database::{Batch, CONNECT_TIMEOUT, Exclusive, InvalidUrl, Lease, Pool, Registry, TooManyConnections},
};

mod bindings {
    wasmtime::component::bindgen!({
        path: "wit/rdbms",
        world: "mysql-imports",
        imports: { default: async | trappable },
        with: {
            "fermyon:spin/mysql@2.0.0.connection": crate::mysql::Connection,
            "spin:mysql/mysql@3.0.0.connection": crate::mysql::Connection,
        },
    });
}

/// The containers' pools, by [`ContainerContext::pool_key`].
static POOLS: Registry<PathBuf, Pool<Exclusive<Client>>> = Registry::new();

pub(crate) struct Mysql {
    host: Arc<dyn Host>,
    pool: Arc<Pool<Exclusive<Client>>>,
}

/// A guest's connection. Its calls run one at a time.
#[derive(Clone)]
pub struct Connection {
    host: Arc<dyn Host>,
    lease: Arc<Lease<Exclusive<Client>>>,
}

struct ResultSet {
    columns: Vec<Column>,
    batch: Batch<Row>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    InvalidUrl(#[from] InvalidUrl),
    #[error("invalid address: the value of the parameter {0:?} is not supported")]
    UnsupportedValue(&'static str),
    #[error("{0} is not in the component's allowed_outbound_hosts")]
    NotAllowed(String),
    #[error("the server does not offer TLS")]
    NoTls,
    #[error("failed to authenticate: {0}")]
    Authentication(String),
    #[error("ERROR {code}: {message}")]
    Server { code: u16, message: String },
    #[error("the statement has {expected} parameters, but got {actual}")]
    ParameterCount { expected: usize, actual: usize },
    #[error("the statement and its parameters exceed {} MiB", client::COMMAND_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the server sent a malformed or unexpected packet")]
    Protocol,
    #[error("the connection is closed")]
    Closed,
    #[error(transparent)]
    TooManyConnections(#[from] TooManyConnections),
    #[error(transparent)]
    Memory(#[from] ChargeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Capability for Mysql {
    const INTERFACES: &[&str] = &["fermyon:spin/mysql", "fermyon:spin/mysql@2.0.0", "spin:mysql/mysql@3.0.0"];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        adapters::v1::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        adapters::v2::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        adapters::v3::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self { host: host.clone(), pool: POOLS.get(context.pool_key()) })
    }
}

impl Mysql {
    async fn open(&self, address: &str) -> Result<Connection, types::Error> {
        let lease = self.acquire(address).await.map_err(|error| types::Error::ConnectionFailed(error.to_string()))?;
        Ok(Connection { host: self.host.clone(), lease: Arc::new(lease) })
    }

    async fn acquire(&self, address: &str) -> Result<Lease<Exclusive<Client>>, Error> {
        let options = Options::parse(address)?;
        let url = &options.url;
        if !self.host.allows_outbound(url.scheme, &url.host, url.port) {
            return Err(Error::NotAllowed(url.to_string()));
        }

        let connect = async {
            let client = tokio::time::timeout(CONNECT_TIMEOUT, Client::connect(&self.host, &options)).await;
            Ok(Exclusive::new(url.clone(), client.map_err(io::Error::from)??))
        };
        self.pool.acquire(url, connect).await
    }
}

impl Connection {
    async fn query(self, sql: String, parameters: Vec<ParameterValue>) -> Result<ResultSet, types::Error> {
        let attributes = [("db.system.name", "mysql"), ("db.query.text", &sql)];
        telemetry::in_span("mysql query", &attributes, self.run(&sql, parameters)).await.map_err(|error| match error {
            Error::ParameterCount { .. } | Error::TooLarge => types::Error::BadParameter(error.to_string()),
            error => types::Error::QueryFailed(error.to_string()),
        })
    }

    async fn run(&self, sql: &str, parameters: Vec<ParameterValue>) -> Result<ResultSet, Error> {
        let parameters: Vec<_> = parameters.into_iter().map(values::encode).collect();
        let bytes = sql.len() + parameters.iter().map(values::size).sum::<usize>();
        if bytes > client::COMMAND_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        let _charge = Charge::of(&self.host, bytes * 2)?;

        let mut slot = self.lease.client.lock().await;
        let mut client = slot.take().ok_or(Error::Closed)?;
        let result = client.query(sql, &parameters, Charge::new(&self.host)).await;
        // After any other error, a part of the response may be unread.
        if matches!(result, Ok(_) | Err(Error::Server { .. } | Error::ParameterCount { .. })) {
            *slot = Some(client);
        }
        result
    }
}
