//! Connections to the backends of TLS, TCP and UDP routes.

use std::{io, sync::Arc};

use service_traffic::RequestGuard;
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;

use super::retries::Retries;
use crate::{
    Shared, Stream,
    downstream::Client,
    proxy::ProxyError,
    routing::Forwarding,
    upstream::{Attempt, Permits, Upstream},
};

/// Counts a relayed connection against the connection limits, and keeps its Service from being scaled to zero.
pub struct ConnectionGuard {
    _permits: Permits,
    _counted: RequestGuard,
}

impl Forwarding {
    /// Connects to an endpoint of one backend. Like a request, it tries other endpoints, and waits for one that is starting.
    pub async fn connect_tcp(&self, client: &Client) -> Result<(Stream, ConnectionGuard), ProxyError> {
        let shared = &*client.shared;
        let upstream = self.pick_upstream()?;
        let counted = upstream.traffic.start_request();
        let mut retries = Retries::default();

        loop {
            let Some(endpoint) = upstream.pick(&retries.failed, None, shared) else {
                retries.wait(upstream, shared).await?;
                continue;
            };

            let attempt = Attempt {
                shared,
                thread: client.thread,
                client: None,
                upstream,
                endpoint,
                is_retry: retries.has_failed(),
                connect_timeout: self.timeouts.connect(&shared.limits),
            };
            match shared.dialer.dial_tcp(&attempt).await {
                Ok((stream, permits)) => return Ok((stream, ConnectionGuard { _permits: permits, _counted: counted })),
                Err(error) => retries.record(attempt.endpoint.address, error, false)?,
            }
            shared.metrics.retries.inc();
        }
    }

    /// Returns a socket that is connected to an endpoint of one backend. It waits for an endpoint that is starting.
    ///
    /// The closure reports whether the endpoint is still serving. It keeps the flow open, so it must live as long as the socket.
    pub async fn connect_udp(&self, shared: &Shared) -> io::Result<(UdpSocket, impl Fn() -> bool + Send + use<>)> {
        let upstream = self.pick_upstream().map_err(io::Error::other)?.clone();
        let counted = upstream.traffic.start_request();
        let mut retries = Retries::default();
        let address = loop {
            match upstream.pick(&[], None, shared) {
                Some(endpoint) => break endpoint.address,
                None => retries.wait(&upstream, shared).await.map_err(io::Error::other)?,
            }
        };

        let closed = CancellationToken::new();
        let socket = shared.dialer.dial_udp(&upstream, address, &closed)?;
        let guards = (counted, closed.drop_guard());
        let peers = shared.peers.clone();
        let is_serving = move || {
            let _held = &guards;
            upstream.is_serving(address, &peers)
        };
        Ok((socket, is_serving))
    }

    fn pick_upstream(&self) -> Result<&Arc<Upstream>, ProxyError> {
        self.pick_backend().and_then(|backend| backend.upstream.as_ref()).ok_or(ProxyError::InvalidBackend)
    }
}
