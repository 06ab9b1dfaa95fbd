//! Client connections: admission, TLS, HTTP serving and timeouts.

mod activity;
mod connection;
mod server;
mod stream;
mod threads;
mod tls;

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use http::HeaderValue;
use ingress_config::Protocol;
use parking_lot::Mutex;
use tokio_rustls::TlsAcceptor;

pub use activity::InFlight;
pub use server::Server;

use crate::{Shared, routing::ListenerKey, upstream::http1};

/// The settings that the connections of one listener share.
pub struct Listener {
    pub key: ListenerKey,
    pub host_port: u16,
    tls: Option<TlsAcceptor>,
}

impl Listener {
    pub fn new(shared: &Arc<Shared>, key: ListenerKey, host_port: u16) -> Self {
        Self { key, host_port, tls: (key.1 == Protocol::Https).then(|| tls::acceptor(shared.clone(), key)) }
    }
}

/// A client connection.
pub struct Client {
    pub shared: Arc<Shared>,
    pub listener: Arc<Listener>,
    /// The index of the thread that serves the connection.
    pub thread: usize,
    /// The IP of the TCP peer.
    pub peer_ip: IpAddr,
    /// The peer's IP, formatted once for the forwarded headers.
    pub ip: HeaderValue,
    /// From SNI, in lower case.
    pub server_name: OnceLock<String>,
    /// The backend connection of a request that got 101. It takes over when the response has been sent.
    pub upgraded: Mutex<Option<Box<http1::Connection>>>,
    /// Keeps that request in flight for its Service until the connection closes.
    pub upgraded_request: Mutex<Option<service_traffic::RequestGuard>>,
    activity: activity::Activity,
}

impl Client {
    pub fn scheme(&self) -> &'static str {
        if self.listener.tls.is_some() { "https" } else { "http" }
    }
}
