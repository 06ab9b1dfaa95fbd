//! Adapters for the release candidates of WASI that Spin's SDKs were published with.
//!
//! An interface that wasmtime implements alone is defined again under the exact name. For `wasi:filesystem` and `wasi:sockets`
//! the host has its own definitions, which a linker cannot copy, so the adapters are added to those. A component therefore
//! cannot import both forms of `open-at` or `resolve-addresses`.

mod filesystem;
mod http_2023_10;
mod http_2023_11;
mod io;
mod sockets;

use wasm_binary::release_candidates::{NOVEMBER_2023, OCTOBER_2023, split};
use wasmtime::{
    StoreContextMut,
    component::{ComponentNamedList, Lift, Linker, LinkerInstance, Lower, Resource},
};

use crate::CompatView;

/// The version under which wasmtime defines WASI 0.2.
const CURRENT: &str = "0.2.12";

/// Adds the adapters that `import` needs, if any.
pub(crate) fn define<T: CompatView>(linker: &mut Linker<T>, import: &str) -> wasmtime::Result<()> {
    let Some((stable, candidate)) = split(import) else { return Ok(()) };
    let Some(interface) = stable.strip_suffix("@0.2.0") else { return Ok(()) };
    let current = &format!("{interface}@{CURRENT}");

    match (interface, candidate) {
        ("wasi:io/poll", OCTOBER_2023) => io::define_poll(&mut linker.instance(current)?),
        ("wasi:io/streams", OCTOBER_2023) => io::define_streams(&mut linker.instance(import)?),
        ("wasi:clocks/monotonic-clock", OCTOBER_2023) => io::define_clock(&mut linker.instance(current)?),
        ("wasi:filesystem/types", OCTOBER_2023) => filesystem::define(&mut linker.instance(current)?),
        ("wasi:http/types", OCTOBER_2023) => http_2023_10::define_types(&mut linker.instance(import)?),
        ("wasi:http/outgoing-handler", OCTOBER_2023) => http_2023_10::define_client(&mut linker.instance(import)?),
        ("wasi:http/types", NOVEMBER_2023) => http_2023_11::define_types(&mut linker.instance(import)?),
        ("wasi:sockets/ip-name-lookup", OCTOBER_2023) => sockets::define_lookup(&mut linker.instance(current)?),
        ("wasi:sockets/tcp", _) => sockets::define_tcp(&mut linker.instance(current)?),
        ("wasi:sockets/udp", _) => sockets::define_udp(&mut linker.instance(current)?),
        _ => Ok(()),
    }
}

/// Defines a synchronous function with one result.
fn function<T: CompatView, P, R>(
    instance: &mut LinkerInstance<'_, T>,
    name: &str,
    body: fn(&mut T, P) -> wasmtime::Result<R>,
) -> wasmtime::Result<()>
where
    P: ComponentNamedList + Lift + 'static,
    R: 'static,
    (R,): ComponentNamedList + Lower,
{
    instance.func_wrap(name, move |mut store: StoreContextMut<'_, T>, params| Ok((body(store.data_mut(), params)?,)))
}

/// Separates the guest's error code from a trap.
fn split_trap<V, E, C>(
    result: Result<V, E>,
    code: impl FnOnce(E) -> wasmtime::Result<C>,
) -> wasmtime::Result<Result<V, C>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(error) => code(error).map(Err),
    }
}

fn borrow<R: 'static>(resource: &Resource<R>) -> Resource<R> {
    Resource::new_borrow(resource.rep())
}
