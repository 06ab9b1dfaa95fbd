//! The runtime's half of linking: the bindings that every HTTP request calls, and the functions that shadow wasmtime's.
//!
//! The `wasm-linker` crate has the other bindings, and implements [`Link`].
//!
//! A release build optimises this crate for speed and that one for size. The functions that define the filesystem and
//! socket shadows are `#[inline]`, so that wasmtime's generic glue for them is compiled in that crate.

mod compat;
pub(crate) mod interfaces;
mod service_env;

use wasmtime::{
    Engine, Module,
    component::{self, Component},
};
use wasmtime_wasi::{I32Exit, TrappableError};

use self::interfaces::WASI_MODULES;
pub use self::interfaces::is_provided;
pub use crate::instance::{InstanceState, ModuleState};
use crate::{filesystem::shadows, http, network};

/// Links programs to the host's interfaces. Linking fails if an import does not have the type that the host defines.
pub trait Link: Send + Sync {
    /// Links a core module to WASI preview 1.
    fn link_module(&self, module: &Module) -> wasmtime::Result<wasmtime::InstancePre<ModuleState>>;

    /// Links a component. `modules` are the core modules that the compiler split off it, by import name.
    fn link_component(
        &self,
        component: &Component,
        modules: &[(String, Module)],
    ) -> wasmtime::Result<component::InstancePre<InstanceState>>;
}

/// Creates the linker of an engine.
pub type NewLinker = fn(&Engine) -> wasmtime::Result<Box<dyn Link>>;

/// Shadows functions of WASI preview 1, which must be in `linker` already.
///
/// # Errors
/// Fails if wasmtime rejects a definition.
#[inline]
pub fn add_to_module_linker(linker: &mut wasmtime::Linker<ModuleState>) -> wasmtime::Result<()> {
    linker.allow_shadowing(true);
    for module in WASI_MODULES {
        // wasmtime turns codes above 125 into traps. A process keeps the low eight bits.
        linker
            .func_wrap(module, "proc_exit", |code: i32| -> wasmtime::Result<()> { Err(I32Exit(code & 0xff).into()) })?;
        shadows::p1::add_to_linker(linker, module)?;
    }
    shadows::p1::add_snapshot_1_to_linker(linker)
}

/// Adds `wasi:http` and WASI 0.2's I/O, clocks, `random` and stdio. Shadows functions of the rest of WASI 0.2 and 0.3,
/// which must be in `linker` already.
///
/// # Errors
/// Fails if wasmtime rejects a definition.
#[inline]
pub fn add_to_component_linker(linker: &mut component::Linker<InstanceState>) -> wasmtime::Result<()> {
    linker.allow_shadowing(true);
    add_request_bindings(linker)?;
    shadows::add_to_linker(linker)?;
    network::sockets::add_to_linker(linker)?;
    linker.allow_shadowing(false);
    Ok(())
}

/// Not `#[inline]`, so that these are optimised for speed.
fn add_request_bindings(linker: &mut component::Linker<InstanceState>) -> wasmtime::Result<()> {
    wasmtime_wasi::p2::add_to_linker_proxy_interfaces_async(linker)?;
    wasmtime_wasi_http::p2::add_only_http_to_linker_async(linker)?;
    wasmtime_wasi_http::p3::add_to_linker(linker)?;
    http::add_to_linker(linker)?;
    service_env::add_to_linker(linker)
}

/// Converts the result of a shadow to WIT's `result<T, error-code>`, or to a trap.
pub(crate) fn to_wit<T, E>(result: Result<T, TrappableError<E>>) -> wasmtime::Result<(Result<T, E>,)>
where
    E: std::error::Error + Send + Sync + 'static,
{
    match result {
        Ok(value) => Ok((Ok(value),)),
        Err(error) => Ok((Err(error.downcast()?),)),
    }
}
