//! Adapts guests that were built for old ABIs to the current interfaces. Prebuilt modules outlive their SDKs.
//!
//! | ABI | Before compilation ([`wasm_binary::upgrade`]) | At link time ([`add_to_linker`]) |
//! |---|---|---|
//! | WASI `0.3.0-rc-2026-03-15` | renamed | |
//! | WASI `0.2.0-rc-2023-10-18` and `-11-10` | renamed | the functions that changed before 0.2.0 |
//! | Spin 1 component | | outgoing HTTP; [`InboundHttp`] calls its handler |
//! | Spin 1 core module | converted to a Spin 1 component | |
//! | Core module with a WIT world | converted to a component | |
//!
//! The adapters own no resources and enforce no limits. They call the current implementations through [`CompatView`], so an old
//! guest has the same quotas and outbound rules as a new one.

#![forbid(unsafe_code)]

mod release_candidates;
mod spin1;

use wasmtime::component::{Component, Linker, Resource};
use wasmtime_wasi::{
    WasiView,
    filesystem::Descriptor,
    p2::{
        FsResult,
        bindings::{
            filesystem::types::{DescriptorFlags, OpenFlags, PathFlags},
            sockets::ip_name_lookup,
        },
    },
};
use wasmtime_wasi_http::{
    RequestOptions, WasiHttpView,
    p2::{
        HttpResult,
        types::{HostFutureIncomingResponse, HostOutgoingRequest},
    },
};

pub use self::spin1::{INTERFACES, InboundHttp};

/// The parameters of `descriptor.open-at` in WASI 0.2.
pub type OpenAt = (Resource<Descriptor>, PathFlags, String, OpenFlags, DescriptorFlags);

/// The data of a store, with the functions of WASI 0.2 in which the host differs from wasmtime.
pub trait CompatView: WasiView + WasiHttpView + ip_name_lookup::Host + Send + 'static {
    /// `descriptor.open-at`.
    fn open_at(&mut self, params: OpenAt) -> impl Future<Output = FsResult<Resource<Descriptor>>> + Send;

    /// `outgoing-handler.handle`.
    fn send_request(
        &mut self,
        request: Resource<HostOutgoingRequest>,
        options: Option<Resource<RequestOptions>>,
    ) -> HttpResult<Resource<HostFutureIncomingResponse>>;

    /// Returns an empty charge against the container's memory limit.
    fn memory_charge(&self) -> wasmtime::Result<Box<dyn MemoryCharge>>;
}

/// A host buffer's share of a memory limit, released on drop.
pub trait MemoryCharge: Send + Sync {
    /// Fails if `bytes` would exceed the limit.
    fn resize(&mut self, bytes: usize) -> wasmtime::Result<()>;
}

/// Defines the old interfaces that `component`, a result of [`wasm_binary::upgrade`], imports.
///
/// `linker` must have the current interfaces, and must not be used for another component.
///
/// # Errors
/// Fails if wasmtime rejects a definition.
pub fn add_to_linker<T: CompatView>(linker: &mut Linker<T>, component: &Component) -> wasmtime::Result<()> {
    linker.allow_shadowing(true);
    for (name, _) in component.component_type().imports(component.engine()) {
        release_candidates::define(linker, name)?;
        spin1::define(linker, name)?;
    }
    Ok(())
}
