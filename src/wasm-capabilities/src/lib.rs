//! Host capabilities for Wasm components: config, key-value, logging, blobs and databases.
//!
//! Each capability is one module with one implementation behind thin adapters for its WIT versions. All have the same
//! life cycle:
//!
//! 1. [`add_to_linker`] defines the interfaces, once per engine.
//! 2. [`Capabilities::configure`] validates the configuration, once per container. It skips every capability that the
//!    component does not import, and keeps no file or connection open.
//! 3. [`Capabilities::instance_state`] builds the state of one instance.
//!
//! A capability's module provides `INTERFACES`, `add_to_linker` and a `configure` constructor. It runs its own `bindgen!`
//! on its own directory under `wit/`, and implements the generated traits for [`CapabilitiesCtxView`].

mod blobstore;
mod charge;
mod config;
mod data_dir;
mod database;
mod host;
mod keyvalue;
mod logging;
mod outbound_redis;
mod postgres;
mod redis_client;
mod sqlite;
mod sqlite_file;
mod sqlite_quota;
#[cfg(test)]
mod testing;

use std::sync::Arc;

use wasmtime::component::{HasData, Linker, Resource, ResourceTable};

pub use self::{
    config::resolve_template,
    host::{ContainerContext, Host, OutOfMemory, Reservation, SpinContext, Volume},
};

/// An invalid capability configuration. The message names the annotation or variable to fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// The configured capabilities of one component of a container.
pub struct Capabilities {
    container: Arc<Container>,
}

/// The state that all instances of a component share. A capability is `None` unless the component imports it.
struct Container {
    host: Arc<dyn Host>,
    blobstore: Option<blobstore::Blobstore>,
    config: Option<Arc<config::Config>>,
    key_value: Option<keyvalue::KeyValue>,
    postgres: Option<postgres::Postgres>,
    redis: Option<outbound_redis::OutboundRedis>,
    sqlite: Option<Arc<sqlite::Sqlite>>,
}

/// The capabilities' state in one instance.
pub struct CapabilitiesState {
    container: Arc<Container>,
    spin_stores: keyvalue::StoreHandles,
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

/// Defines every capability's interfaces in `linker`.
///
/// # Errors
/// Fails if an interface is already defined.
pub fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
    blobstore::add_to_linker(linker)?;
    config::add_to_linker(linker)?;
    keyvalue::add_to_linker(linker)?;
    logging::add_to_linker(linker)?;
    outbound_redis::add_to_linker(linker)?;
    postgres::add_to_linker(linker)?;
    sqlite::add_to_linker(linker)?;
    Ok(())
}

/// Returns the interfaces that [`add_to_linker`] defines, such as `wasi:config/store@0.2.0-rc.1`.
pub fn interfaces() -> impl Iterator<Item = &'static str> {
    const ALL: &[&[&str]] = &[
        blobstore::INTERFACES,
        config::INTERFACES,
        keyvalue::INTERFACES,
        logging::INTERFACES,
        outbound_redis::INTERFACES,
        postgres::INTERFACES,
        sqlite::INTERFACES,
    ];
    ALL.iter().copied().flatten().copied()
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
        let uses = |interfaces| imports_any(imports, interfaces);
        let container = Container {
            blobstore: uses(blobstore::INTERFACES)
                .then(|| blobstore::Blobstore::configure(context, &host))
                .transpose()?,
            config: uses(config::INTERFACES).then(|| config::Config::configure(context, &host)).transpose()?,
            key_value: uses(keyvalue::INTERFACES).then(|| keyvalue::KeyValue::configure(context, &host)).transpose()?,
            postgres: uses(postgres::INTERFACES).then(|| postgres::Postgres::configure(context, &host)),
            redis: uses(outbound_redis::INTERFACES).then(|| outbound_redis::OutboundRedis::configure(context, &host)),
            sqlite: uses(sqlite::INTERFACES).then(|| sqlite::Sqlite::configure(context, &host)).transpose()?,
            host,
        };
        Ok(Self { container: Arc::new(container) })
    }

    /// Builds the state of a new instance. This runs once per request, so it does no I/O.
    pub fn instance_state(&self) -> CapabilitiesState {
        CapabilitiesState { container: self.container.clone(), spin_stores: Default::default() }
    }
}

/// Returns whether `imports` has one of `interfaces`. Versions are ignored, because the linker also resolves an import
/// to a semver-compatible version.
fn imports_any(imports: &[String], interfaces: &[&str]) -> bool {
    fn unversioned(name: &str) -> &str {
        name.split_once('@').map_or(name, |(name, _)| name)
    }
    imports.iter().any(|import| interfaces.iter().any(|interface| unversioned(interface) == unversioned(import)))
}

/// Returns a capability of the [`Container`], or traps if the component was not seen to import it.
fn configured<T>(capability: &Option<T>) -> wasmtime::Result<&T> {
    capability.as_ref().ok_or_else(|| wasmtime::format_err!("the capability is not configured for this component"))
}
