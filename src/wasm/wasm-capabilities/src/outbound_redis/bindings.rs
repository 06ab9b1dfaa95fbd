//! Adapters for the versions of Spin's Redis interface.

use wasmtime::component::{Accessor, Resource};

pub(crate) use self::generated::fermyon::{spin::redis_types::Error as ErrorV1, spin2_0_0::redis::Error as ErrorV3};
pub(super) use self::generated::{
    Imports,
    fermyon::spin2_0_0::redis::{RedisParameter, RedisResult},
};
use self::generated::{
    fermyon::{
        spin::{redis as v1, redis_types},
        spin2_0_0::redis as v2,
    },
    spin::redis::redis as v3,
};
use super::{Error, connection::Connection};
use crate::{CapabilitiesCtxView, HasCapabilities, configured, database::cloned_resource};

mod generated {
    wasmtime::component::bindgen!({
        path: "wit/redis",
        imports: { default: async | trappable },
        with: {
            "fermyon:spin/redis@2.0.0.connection": crate::outbound_redis::connection::Connection,
            "spin:redis/redis@3.0.0.connection": crate::outbound_redis::connection::Connection,
        },
    });
}

type Reply<T, E = v2::Error> = crate::Outcome<T, E>;

impl From<Error> for v2::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::InvalidUrl(_) | Error::UrlTooLong | Error::NotAllowed(_) => Self::InvalidAddress,
            Error::TooManyConnections(_) => Self::TooManyConnections,
            Error::Type => Self::TypeError,
            error => Self::Other(error.to_string()),
        }
    }
}

impl CapabilitiesCtxView<'_> {
    /// Runs a call of the unversioned interface, which connects every time. Its error has no message, so it is logged.
    async fn redis_call<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        address: String,
        call: impl FnOnce(Connection) -> F,
    ) -> Reply<T, v1::Error> {
        let redis = configured(&self.state.container.redis)?;
        let result = match redis.open(address).await {
            Ok(connection) => call(connection).await,
            Err(Error::InvalidUrl(_) | Error::UrlTooLong | Error::NotAllowed(_)) => return Ok(Err(v1::Error::Error)),
            Err(error) => Err(error),
        };

        if let Err(error) = &result {
            redis.log(error);
        }
        Ok(result.map_err(|_| v1::Error::Error))
    }
}

impl redis_types::Host for CapabilitiesCtxView<'_> {}

impl v1::Host for CapabilitiesCtxView<'_> {
    async fn publish(&mut self, address: String, channel: String, payload: Vec<u8>) -> Reply<(), v1::Error> {
        self.redis_call(address, |connection| connection.publish(channel, payload)).await
    }

    async fn get(&mut self, address: String, key: String) -> Reply<Vec<u8>, v1::Error> {
        Ok(self.redis_call(address, |connection| connection.get(key)).await?.map(Option::unwrap_or_default))
    }

    async fn set(&mut self, address: String, key: String, value: Vec<u8>) -> Reply<(), v1::Error> {
        self.redis_call(address, |connection| connection.set(key, value)).await
    }

    async fn incr(&mut self, address: String, key: String) -> Reply<i64, v1::Error> {
        self.redis_call(address, |connection| connection.incr(key)).await
    }

    async fn del(&mut self, address: String, keys: Vec<String>) -> Reply<i64, v1::Error> {
        Ok(self.redis_call(address, |connection| connection.del(keys)).await?.map(i64::from))
    }

    async fn sadd(&mut self, address: String, key: String, values: Vec<String>) -> Reply<i64, v1::Error> {
        Ok(self.redis_call(address, |connection| connection.sadd(key, values)).await?.map(i64::from))
    }

    async fn smembers(&mut self, address: String, key: String) -> Reply<Vec<String>, v1::Error> {
        self.redis_call(address, |connection| connection.smembers(key)).await
    }

    async fn srem(&mut self, address: String, key: String, values: Vec<String>) -> Reply<i64, v1::Error> {
        Ok(self.redis_call(address, |connection| connection.srem(key, values)).await?.map(i64::from))
    }

    async fn execute(
        &mut self,
        address: String,
        command: String,
        arguments: Vec<RedisParameter>,
    ) -> Reply<Vec<RedisResult>, v1::Error> {
        self.redis_call(address, |connection| connection.execute(command, arguments)).await
    }
}

/// Implements the connection resource of 2.0.0 and 3.0.0, which differ only in `async`.
macro_rules! connection_resources {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        impl v2::HostConnection for CapabilitiesCtxView<'_> {
            async fn open(&mut self, address: String) -> Reply<Resource<Connection>> {
                let connection = configured(&self.state.container.redis)?.open(address).await;
                self.push_ok(connection)
            }

            $(async fn $name(&mut self, this: Resource<Connection>, $($argument: $type),*) -> Reply<$output> {
                let connection = self.table.get(&this)?.clone();
                Ok(connection.$name($($argument),*).await.map_err(Into::into))
            })*

            async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
                self.table.delete(this)?;
                Ok(())
            }
        }

        impl<T: 'static> v3::HostConnectionWithStore<T> for HasCapabilities {
            async fn open(store: &Accessor<T, Self>, address: String) -> Reply<Resource<Connection>> {
                let redis = store.with(|mut access| configured(&access.get().state.container.redis).cloned())?;
                let connection = redis.open(address).await;
                store.with(|mut access| access.get().push_ok(connection))
            }

            $(async fn $name(
                store: &Accessor<T, Self>,
                this: Resource<Connection>,
                $($argument: $type),*
            ) -> Reply<$output> {
                Ok(cloned_resource(store, &this)?.$name($($argument),*).await.map_err(Into::into))
            })*
        }
    };
}

connection_resources! {
    fn publish(channel: String, payload: Vec<u8>) -> ();
    fn get(key: String) -> Option<Vec<u8>>;
    fn set(key: String, value: Vec<u8>) -> ();
    fn incr(key: String) -> i64;
    fn del(keys: Vec<String>) -> u32;
    fn sadd(key: String, values: Vec<String>) -> u32;
    fn smembers(key: String) -> Vec<String>;
    fn srem(key: String, values: Vec<String>) -> u32;
    fn execute(command: String, arguments: Vec<RedisParameter>) -> Vec<RedisResult>;
}

impl v2::Host for CapabilitiesCtxView<'_> {}

impl v3::Host for CapabilitiesCtxView<'_> {}

impl v3::HostConnection for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, this: Resource<Connection>) -> wasmtime::Result<()> {
        v2::HostConnection::drop(self, this).await
    }
}
