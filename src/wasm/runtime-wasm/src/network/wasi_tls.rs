//! `wasi:tls`: TLS client sessions over a guest's own streams, with the Pod's CAs and client certificates.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use wasm_capabilities::ExplainedStream;
use wasmtime_wasi_tls::{Error, TlsProvider, TlsStream, TlsTransport, WasiTlsCtxBuilder, WasiTlsCtxView, WasiTlsView};

use super::PodNetwork;
use crate::{instance::InstanceState, memory::Reservation};

/// The interfaces that this module provides.
pub(crate) const INTERFACES: &[&str] =
    &["wasi:tls/types@0.2.0-draft", "wasi:tls/types@0.3.0-draft", "wasi:tls/client@0.3.0-draft"];

/// rustls buffers up to 64 KiB in each direction.
const SESSION_BYTES: usize = 128 << 10;

impl WasiTlsView for InstanceState {
    fn tls(&mut self) -> WasiTlsCtxView<'_> {
        let hooks = &self.http_hooks;
        let new = || {
            let provider = Provider { network: hooks.container.network.clone(), component: hooks.component.clone() };
            WasiTlsCtxBuilder::new().provider(Box::new(provider)).build()
        };
        WasiTlsCtxView { ctx: self.tls.get_or_insert_with(new), table: &mut self.table }
    }
}

struct Provider {
    network: Arc<PodNetwork>,
    component: Option<Arc<str>>,
}

impl TlsProvider for Provider {
    fn connect(
        &self,
        server_name: String,
        transport: Box<dyn TlsTransport>,
    ) -> BoxFuture<'static, Result<Box<dyn TlsStream>, Error>> {
        let network = self.network.clone();
        let profile = network.tls.select(self.component.as_deref(), &server_name);
        Box::pin(async move {
            let name = ServerName::try_from(server_name).map_err(Error::msg)?;
            let memory = network.budget.reserve(SESSION_BYTES).map_err(Error::msg)?;
            let stream = network.tls.connect(profile, name, &[], transport).await?;
            Ok(Box::new(Session { stream, _memory: memory }) as Box<dyn TlsStream>)
        })
    }
}

struct Session {
    stream: ExplainedStream<Box<dyn TlsTransport>>,
    _memory: Reservation,
}

impl TlsStream for Session {}

impl AsyncRead for Session {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Session {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
