//! Host capabilities for Wasm components: config, key-value, logging, blobs and databases.
//!
//! Each capability is one module with one implementation behind thin adapters for its WIT versions. All have the same
//! life cycle:
//!
//! 1. [`add_to_linker`] defines the interfaces, once per engine.
//! 2. [`Capabilities::configure`] validates the configuration, once per container. It skips every capability that the
//!    component does not import, and opens no file or connection.
//! 3. [`Capabilities::instance_state`] builds the state of one instance.

mod host;

use std::sync::Arc;

use wasmtime::component::{Linker, ResourceTable};

pub use self::host::{ContainerContext, Host, OutOfMemory, Reservation, SpinContext, Volume};

/// An invalid capability configuration. The message names the annotation or variable to fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// The configured capabilities of one component of a container.
pub struct Capabilities {
    host: Arc<dyn Host>,
}

/// The capabilities' state in one instance.
pub struct CapabilitiesState {
    #[expect(dead_code)]
    host: Arc<dyn Host>,
}

/// Borrows the capabilities' state together with the instance's resource table.
pub struct CapabilitiesCtxView<'a> {
    /// The capabilities' state.
    pub state: &'a mut CapabilitiesState,
    /// The table that WASI uses too.
    pub table: &'a mut ResourceTable,
}

/// Implemented by the data of a store whose component may import capabilities.
pub trait CapabilitiesView: Send + 'static {
    /// Returns the capabilities' part of the store's data.
    fn capabilities(&mut self) -> CapabilitiesCtxView<'_>;
}

/// Defines every capability's interfaces in `linker`.
///
/// # Errors
/// Fails if an interface is already defined.
pub fn add_to_linker<T: CapabilitiesView>(_linker: &mut Linker<T>) -> wasmtime::Result<()> {
    Ok(())
}

/// Returns the interfaces that [`add_to_linker`] defines, such as `wasi:config/store@0.2.0-rc.1`.
pub fn interfaces() -> impl Iterator<Item = &'static str> {
    [].into_iter()
}

impl Capabilities {
    /// Configures the capabilities among `imports`, the component's imported interface names.
    ///
    /// # Errors
    /// Fails if the configuration of an imported capability is invalid.
    pub fn configure(
        _imports: &[String],
        _context: &ContainerContext<'_>,
        host: Arc<dyn Host>,
    ) -> Result<Self, ConfigError> {
        Ok(Self { host })
    }

    /// Builds the state of a new instance. This runs once per request, so it does no I/O.
    pub fn instance_state(&self) -> CapabilitiesState {
        CapabilitiesState { host: self.host.clone() }
    }
}
