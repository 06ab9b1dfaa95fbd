//! The ABI of Spin 1, whose HTTP messages are records with a buffered body.
//!
//! Its unversioned interfaces for variables, stores and databases are adapters in `wasm-capabilities`, beside the later versions.

mod inbound;
mod message;
mod outbound;

use wasm_binary::OUTBOUND_HTTP;
use wasmtime::{StoreContextMut, component::Linker};

pub use self::inbound::InboundHttp;
use crate::CompatView;

mod bindings {
    wasmtime::component::bindgen!({ path: "../wasm-binary/wit/spin1.wit", interfaces: "import fermyon:spin/http-types;" });
}

/// The interfaces that this crate provides, besides the release candidates of WASI.
pub const INTERFACES: &[&str] = &[OUTBOUND_HTTP, "fermyon:spin/http-types"];

/// Defines `import` if it is one of [`INTERFACES`] and has functions.
pub(crate) fn define<T: CompatView>(linker: &mut Linker<T>, import: &str) -> wasmtime::Result<()> {
    if import != OUTBOUND_HTTP {
        return Ok(());
    }
    linker.instance(import)?.func_wrap_async("send-request", |mut store: StoreContextMut<'_, T>, (request,)| {
        Box::new(async move { Ok((outbound::send_request(store.data_mut(), request).await,)) })
    })
}
