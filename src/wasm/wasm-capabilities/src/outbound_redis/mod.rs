//! Spin's outbound Redis interface.
//!
//! Connections are pooled per container. One that ran `execute` is not reused, because an arbitrary command can change
//! the session (`SELECT`, `MULTI`, `AUTH`) in ways that Redis before 6.2 cannot reset.

mod bindings;
mod connection;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, sync::Arc};

use wasmtime::component::Linker;

pub(crate) use self::bindings::{ErrorV1, ErrorV3};
use self::connection::{Connection, Session};
use crate::{
    CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    charge::ChargeError,
    database::{MAX_ADDRESS_BYTES, Pool, Registry, TooManyConnections},
    redis_client::{InvalidRedisUrl, RedisAddress},
};

/// The containers' pools, by [`ContainerContext::pool_key`].
static POOLS: Registry<PathBuf, Pool<Session>> = Registry::new();

/// The outbound Redis access of one component.
pub(crate) struct OutboundRedis {
    host: Arc<dyn Host>,
    pool: Arc<Pool<Session>>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    InvalidUrl(#[from] InvalidRedisUrl),
    #[error("invalid Redis URL: longer than {MAX_ADDRESS_BYTES} bytes")]
    UrlTooLong,
    #[error("{0} is not in the component's allowed_outbound_hosts")]
    NotAllowed(String),
    #[error("failed to connect to {address}: {source}")]
    Connect { address: String, source: redis::RedisError },
    #[error("timed out waiting for a reply")]
    Timeout,
    #[error("the reply has an unexpected type")]
    Type,
    #[error(transparent)]
    TooManyConnections(#[from] TooManyConnections),
    #[error(transparent)]
    Memory(#[from] ChargeError),
    #[error(transparent)]
    Redis(#[from] redis::RedisError),
}

impl Capability for OutboundRedis {
    const INTERFACES: &[&str] =
        &["fermyon:spin/redis", "fermyon:spin/redis-types", "fermyon:spin/redis@2.0.0", "spin:redis/redis@3.0.0"];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self { host: host.clone(), pool: POOLS.get(context.pool_key()) })
    }
}

impl OutboundRedis {
    async fn open(&self, url: String) -> Result<Connection, Error> {
        let address = match self.check(&url) {
            Ok(address) => address,
            Err(error) => {
                // The guest's `invalid-address` has no message.
                self.log(&error);
                return Err(error);
            }
        };

        let lease = self.pool.acquire(&url, Session::connect(&self.host, &url, &address)).await?;
        Ok(Connection::new(lease))
    }

    fn check(&self, url: &str) -> Result<RedisAddress, Error> {
        if url.len() > MAX_ADDRESS_BYTES {
            return Err(Error::UrlTooLong);
        }

        let address = RedisAddress::parse(url)?;
        let scheme = address.scheme();
        match self.host.allows_outbound(scheme, &address.host, address.port) {
            true => Ok(address),
            false => Err(Error::NotAllowed(format!("{scheme}://{address}"))),
        }
    }

    fn log(&self, error: &Error) {
        self.host.log(&format!("redis: {error}"));
    }
}
