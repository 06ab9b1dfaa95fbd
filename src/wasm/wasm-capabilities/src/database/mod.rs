//! The parts that the clients of databases and brokers share.

mod exclusive;
mod pool;
mod registry;
mod row_stream;
mod server_url;
mod socket;
mod tls;

use wasmtime::component::{Accessor, Resource};

pub use self::tls::{ExplainedStream, explain_tls_error};
pub(crate) use self::{
    exclusive::{Client, Exclusive},
    pool::{ACQUIRE_TIMEOUT, IDLE_TIMEOUT, Lease, MAX_CONNECTIONS, Pool, Poolable, TooManyConnections},
    registry::Registry,
    row_stream::{Batch, row_stream, try_row_stream},
    server_url::{InvalidUrl, Scheme, ServerUrl},
    socket::{CONNECT_TIMEOUT, Keepalive, Metered, ReadMeter, Stream, open_stream},
    tls::{start_tls, start_tls_with_alpn, start_tls_with_config},
};
use crate::HasCapabilities;

/// Maximum length of a URL or connection string.
pub(crate) const MAX_ADDRESS_BYTES: usize = 8 << 10;

/// Clones a resource out of the table, because an async function cannot hold the store across an `await`.
pub(crate) fn cloned_resource<T: 'static, R: Clone + 'static>(
    store: &Accessor<T, HasCapabilities>,
    resource: &Resource<R>,
) -> wasmtime::Result<R> {
    Ok(store.with(|mut access| access.get().table.get(resource).cloned())?)
}
