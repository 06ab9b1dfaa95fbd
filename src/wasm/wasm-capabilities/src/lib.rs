//! Host capabilities for Wasm components: config, key-value, logging, blobs, databases, messaging, cryptography, LLMs and telemetry.
//!
//! Each capability is one module with one implementation behind thin adapters for its WIT versions. All have the same
//! life cycle:
//!
//! 1. [`add_to_linker`] defines the interfaces, once per engine.
//! 2. [`Capabilities::configure`] validates the configuration, once per container. It skips every capability that the
//!    component does not import, and keeps no file or connection open.
//! 3. [`Capabilities::instance_state`] builds the state of one instance.
//!
//! To add a capability, implement `Capability` in a new module and list the type in `capabilities!` below. The module runs its own
//! `bindgen!` on its own directory under `wit/`, and implements the generated traits for [`CapabilitiesCtxView`].

#![forbid(unsafe_code)]

mod blobstore;
pub mod broker;
mod capability;
mod charge;
mod config;
mod crypto;
mod data_dir;
mod database;
mod error;
mod guest_data;
pub mod handlers;
mod host;
mod keyvalue;
mod llm;
mod logging;
mod messaging;
mod mysql;
mod otel;
mod outbound_mqtt;
mod outbound_redis;
mod postgres;
mod redis_client;
mod secrets;
mod sqlite;
#[cfg(test)]
mod testing;

use std::sync::Arc;

use wasmtime::component::{HasData, Linker, Resource, ResourceTable};

use self::capability::{Capability, capabilities, configured};
pub use self::{
    config::resolve_template,
    data_dir::is_remote_filesystem,
    database::{ExplainedStream, explain_tls_error},
    error::ConfigError,
    guest_data::GuestData,
    host::{ContainerContext, Host, OutOfMemory, Reservation, SpinContext, ThreadMeter, Volume},
    keyvalue::{TickClaims, add_named_store_to_linker},
    sqlite::{SchemaError, SchemaFiles, blocks_other_instances},
};

// Each line names a field of `Container` and of `CapabilitiesState`, and the `Capability` that it belongs to.
capabilities! {
    blobstore: blobstore::Blobstore,
    config: config::Config,
    crypto: crypto::Crypto,
    key_value: keyvalue::KeyValue,
    llm: llm::Llm,
    logging: logging::Logging,
    messaging: messaging::Messaging,
    mqtt: outbound_mqtt::OutboundMqtt,
    mysql: mysql::Mysql,
    otel: otel::Otel,
    postgres: postgres::Postgres,
    redis: outbound_redis::OutboundRedis,
    secrets: secrets::Secrets,
    sqlite: sqlite::Sqlite,
}

/// The configured capabilities of one component of a container.
pub struct Capabilities {
    container: Arc<Container>,
}

/// Borrows the capabilities' state together with the instance's resource table.
pub struct CapabilitiesCtxView<'a> {
    /// The capabilities' state.
    pub state: &'a mut CapabilitiesState,
    /// The table that WASI uses too.
    pub table: &'a mut ResourceTable,
}

/// The result of a host function. The outer error traps, and the inner one is returned to the guest.
type Outcome<T, E> = wasmtime::Result<Result<T, E>>;

impl CapabilitiesCtxView<'_> {
    /// Returns a new resource to the guest, or the error that prevented its creation.
    fn push_ok<R: Send + 'static, E>(&mut self, result: Result<R, impl Into<E>>) -> Outcome<Resource<R>, E> {
        Ok(match result {
            Ok(resource) => Ok(self.table.push(resource)?),
            Err(error) => Err(error.into()),
        })
    }
}

/// Implemented by the data of a store whose component may import capabilities.
pub trait CapabilitiesView: Send + 'static {
    /// Returns the capabilities' part of the store's data.
    fn capabilities(&mut self) -> CapabilitiesCtxView<'_>;
}

/// The `D` parameter of the generated `add_to_linker` functions, whose getter is `T::capabilities`.
struct HasCapabilities;

impl HasData for HasCapabilities {
    type Data<'a> = CapabilitiesCtxView<'a>;
}

impl Capabilities {
    /// Configures the capabilities among `imports`, the component's imported interface names.
    ///
    /// # Errors
    /// Fails if the configuration of an imported capability is invalid.
    pub fn configure(
        imports: &[String],
        context: &ContainerContext<'_>,
        host: Arc<dyn Host>,
    ) -> Result<Self, ConfigError> {
        Ok(Self { container: Arc::new(Container::configure(imports, context, host)?) })
    }

    /// Returns the SQLite schema files to apply before the container is ready, if the component has any.
    pub fn schema_files(&self) -> Option<SchemaFiles> {
        SchemaFiles::of(self.container.sqlite.as_ref()?)
    }

    /// Builds the state of a new instance. This runs once per request, so it does no I/O.
    pub fn instance_state(&self) -> CapabilitiesState {
        CapabilitiesState::new(self.container.clone())
    }
}
