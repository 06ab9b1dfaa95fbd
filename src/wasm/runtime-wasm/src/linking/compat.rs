//! Gives the adapters for old ABIs the host's own implementations.

use wasm_compat::{CompatView, MemoryCharge, OpenAt};
use wasmtime::component::Resource;
use wasmtime_wasi::{filesystem::Descriptor, p2::FsResult};
use wasmtime_wasi_http::{
    RequestOptions,
    p2::{
        HttpResult,
        types::{HostFutureIncomingResponse, HostOutgoingRequest},
    },
};

use crate::{filesystem::shadows, http, instance::InstanceState, memory::Reservation};

impl CompatView for InstanceState {
    async fn open_at(&mut self, params: OpenAt) -> FsResult<Resource<Descriptor>> {
        shadows::open_at(self, params).await
    }

    fn send_request(
        &mut self,
        request: Resource<HostOutgoingRequest>,
        options: Option<Resource<RequestOptions>>,
    ) -> HttpResult<Resource<HostFutureIncomingResponse>> {
        http::send_p2(self, request, options)
    }

    fn memory_charge(&self) -> wasmtime::Result<Box<dyn MemoryCharge>> {
        Ok(Box::new(self.http_hooks.container.memory.reserve(0)?))
    }
}

impl MemoryCharge for Reservation {
    fn resize(&mut self, bytes: usize) -> wasmtime::Result<()> {
        Ok(Reservation::resize(self, bytes)?)
    }
}
