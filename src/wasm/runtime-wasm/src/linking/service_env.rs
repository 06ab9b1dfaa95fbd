//! Adds the Service variables to a component's environment when the guest reads it.
//!
//! There may be thousands, and copying them into every instance's WASI context would cost more than the instance itself.

use wasmtime::{StoreContextMut, component::Linker};
use wasmtime_wasi::{cli::WasiCliView, p2::bindings::cli::environment::Host};

use crate::instance::InstanceState;

/// Shadows `get-environment`, which must be in `linker` already.
pub(crate) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    let get_environment = |mut store: StoreContextMut<'_, InstanceState>, (): ()| {
        let state = store.data_mut();
        let own = state.cli().get_environment()?;
        Ok((state.service_env.merged(&own),))
    };

    for interface in ["wasi:cli/environment@0.2.12", "wasi:cli/environment@0.3.0"] {
        linker.instance(interface)?.func_wrap("get-environment", get_environment)?;
    }
    Ok(())
}
