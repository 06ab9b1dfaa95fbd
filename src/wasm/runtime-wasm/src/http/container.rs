//! The methods of a [`Container`] that reach its HTTP server.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::{Arc, atomic::Ordering},
};

use super::HttpServer;
use crate::{
    container::Container,
    trigger::invocation::{HttpStats, LatencyBucket},
};

impl Container {
    /// Returns the request statistics of all triggers, or `None` for a command.
    pub fn http_stats(&self) -> Option<HttpStats> {
        let stats = self.triggers.invoker.as_ref()?.stats();
        let local_requests = self.http_server().map_or(0, |server| server.local_requests.load(Ordering::Relaxed));
        Some(HttpStats { local_requests, ..stats })
    }

    /// Returns the histogram of the time until a response's head. It is empty before the first response.
    pub fn http_latency(&self) -> Vec<LatencyBucket> {
        self.triggers.invoker.as_ref().map(|invoker| invoker.latency.buckets()).unwrap_or_default()
    }

    /// Returns the Pod IP and port if the container serves HTTP.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_server().map(|server| server.address)
    }

    /// Returns the addresses that the HTTP server binds, one for each of the Pod's IP families.
    pub fn listen_addresses(&self) -> Vec<SocketAddr> {
        let network = &self.resources().network;
        self.http_address().into_iter().flat_map(|address| network.listen_addresses(address.port())).collect()
    }

    /// Serves a connection that the service proxy accepted.
    ///
    /// # Errors
    /// Fails if the container is not serving HTTP.
    pub fn serve_connection(&self, stream: TcpStream) -> io::Result<()> {
        let server = self.accepting_server()?;

        let _executor = self.resources().executors.http.enter();
        stream.set_nonblocking(true)?;
        server.spawn_connection(tokio::net::TcpStream::from_std(stream)?);
        Ok(())
    }

    /// Sends a probe to the HTTP server without a connection, and returns the response with the start of its body. The request's
    /// target may be only a path. The caller sets the timeout.
    ///
    /// # Errors
    /// Fails with `ConnectionRefused` if the container is not serving HTTP, and with `UnexpectedEof` if the body is aborted.
    pub async fn probe_http(&self, request: http::Request<()>) -> io::Result<http::Response<Vec<u8>>> {
        self.accepting_server()?.probe(request).await
    }

    /// Returns whether the container accepts HTTP connections.
    pub fn is_serving(&self) -> bool {
        self.accepting_server().is_ok()
    }

    fn accepting_server(&self) -> io::Result<Arc<HttpServer>> {
        let server = self.http_server().filter(|server| self.is_started() && server.is_accepting());
        server.ok_or_else(|| io::Error::new(io::ErrorKind::ConnectionRefused, "the container is not serving HTTP"))
    }

    fn http_server(&self) -> Option<Arc<HttpServer>> {
        self.triggers.get()
    }
}
