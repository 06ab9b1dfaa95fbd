//! Gives host capabilities access to their container.

use std::{io, os::fd::OwnedFd, path::Path, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use cri::log::Stream;
use disk_quota::DiskQuota;
use jiff::Timestamp;
use spin_app::AllowedHosts;
use tokio::net::TcpStream;
use wasm_capabilities::{Host, OutOfMemory, Reservation, ThreadMeter};

use super::environment::ContainerResources;
use crate::{cpu::blocking::BlockingMeter, filesystem::Filesystem};

/// The [`Host`] of one component.
pub(crate) struct CapabilityHost {
    container: Arc<ContainerResources>,
    filesystem: Arc<Filesystem>,
    allowed_hosts: Option<Arc<AllowedHosts>>,
    component: Option<Arc<str>>,
}

impl CapabilityHost {
    pub fn new(
        container: Arc<ContainerResources>,
        filesystem: Arc<Filesystem>,
        allowed_hosts: Option<Arc<AllowedHosts>>,
    ) -> Self {
        Self { container, filesystem, allowed_hosts, component: None }
    }

    /// Applies the `[[client_tls]]` tables of the Spin component with this ID.
    pub fn with_component(self, component: Option<Arc<str>>) -> Self {
        Self { component, ..self }
    }
}

#[async_trait]
impl Host for CapabilityHost {
    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        self.container.network.connect(host, port).await
    }

    async fn fetch(&self, request: http::Request<Bytes>, limit: usize) -> io::Result<http::Response<Bytes>> {
        self.container.network.fetch(request, limit, self.component.clone()).await
    }

    fn allows_outbound(&self, scheme: &str, host: &str, port: u16) -> bool {
        self.allowed_hosts.as_ref().is_none_or(|allowed| allowed.allows_url(scheme, host, port))
    }

    fn tls_config(&self, host: &str) -> io::Result<rustls::ClientConfig> {
        self.container.network.tls.config(self.component.as_deref(), host)
    }

    fn tls_verifier(&self, host: &str) -> io::Result<Arc<dyn rustls::client::danger::ServerCertVerifier>> {
        self.container.network.tls.verifier(self.component.as_deref(), host)
    }

    fn open_dir(&self, path: &Path) -> io::Result<OwnedFd> {
        self.filesystem.open_dir(path)
    }

    fn create_container_dir(&self) -> io::Result<()> {
        self.filesystem.supervisor().create_dir()
    }

    fn disk_quota(&self) -> &Arc<DiskQuota> {
        self.filesystem.quota()
    }

    fn log(&self, line: &str) {
        self.container.log.write(Stream::Stderr, format!("{line}\n").as_bytes());
    }

    fn meter_thread(&self) -> Box<dyn ThreadMeter> {
        Box::new(BlockingMeter::start(self.container.clone()))
    }

    fn reserve(&self, bytes: usize) -> Result<Reservation, OutOfMemory> {
        Ok(Box::new(self.container.memory.reserve(bytes)?))
    }

    fn has_memory_limit(&self) -> bool {
        self.container.memory.has_limit()
    }

    fn now(&self) -> Timestamp {
        self.container.runtime.config.clock.now()
    }
}
