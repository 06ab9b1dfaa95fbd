//! The server's main port. API clients, sites and Raft peers share it and are distinguished by ALPN.
//!
//! Peers use mutual TLS under a separate CA.

use std::{
    io,
    net::SocketAddr,
    os::fd::AsFd,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use apiserver::ApiServer;
use cluster_pki::Rotation;
use component_base::Tasks;
use fleet_hub::Hub;
use guest_store::GuestStore;
use net_utils::{
    accept_inheritable,
    connections::{Connection, ConnectionLimiter, Trust},
};
use raft::RaftStore;
use registry::Registry;
use reverse_tunnel::Tunnels;
use rustls::{ServerConfig, server::Acceptor};
use secret_encryption::Encryption;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::Handle,
    sync::watch,
};
use tokio_rustls::LazyConfigAcceptor;

use crate::{
    peer_discovery::PeerDiscovery,
    peers::{
        self, ADDRESSES_ALPN, ENCRYPTION_ALPN, GUEST_STORE_ALPN, KEYRING_ALPN, REBUILD_ALPN, REGISTRY_ALPN, TUNNEL_ALPN,
    },
    rebuild::replace,
};

/// Time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time left for handshakes in progress once shutdown begins.
const SHUTDOWN_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The protocols other than HTTP that use the API's certificate.
const OTHER_PROTOCOLS: [&[u8]; 2] = [server_time::ALPN, fleet::protocol::ALPN];
/// A site that does not acknowledge a new version in this time counts as offline, so that no command waits for it.
const SITE_ACK_TIMEOUT_MS: u32 = 20_000;
/// A live site pings every minute, so only a dead one gets a keepalive probe.
const SITE_SILENCE_MAX: Duration = Duration::from_secs(70);
const BACKLOG: u32 = 1024;

/// Listens on an address that the host may not have yet. The agent assigns the fallback node IP after the server has
/// started.
pub fn listen_freely(address: SocketAddr) -> io::Result<TcpListener> {
    if let Some(listener) = net_utils::inherited::take_listener(address) {
        return TcpListener::from_std(listener);
    }

    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    rustix::net::sockopt::set_ip_freebind(&socket, true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Terminates TLS and hands each connection to the API server, a Raft store or the registry.
pub struct Dispatcher {
    /// The cluster ID.
    pub cluster: String,
    pub store: RaftStore,
    pub guest_store: Arc<GuestStore>,
    pub registry: Arc<Registry>,
    pub encryption: Arc<Encryption>,
    pub rotation: Arc<Rotation>,
    pub discovery: Arc<PeerDiscovery>,
    pub tunnels: Arc<Tunnels>,
    /// Set before `api`.
    pub hub: OnceLock<Arc<Hub>>,
    /// The TLS configuration for API clients, once the network configuration is known.
    pub api_tls: watch::Receiver<Option<Arc<ServerConfig>>>,
    /// The TLS configuration for Raft peers.
    pub peer_tls: Arc<ServerConfig>,
    /// The API server, once it is ready. Peers must be able to connect before then.
    pub api: watch::Receiver<Option<ApiServer>>,
    pub connections: ConnectionLimiter,
    pub raft_runtime: Handle,
    pub tasks: Tasks,
}

impl Dispatcher {
    /// Accepts connections until the server stops.
    pub async fn run(self: Arc<Self>, listener: TcpListener) {
        let stopping = self.tasks.stopping();

        let on_connection = |stream, from: SocketAddr| {
            let handler = self.clone();
            let connection = self.connections.admit(from.ip());
            self.tasks.isolated().spawn_graceful("connection", async move {
                let served = pin!(handler.serve_connection(stream, &connection));
                if let Some(Err(error)) = connection.until_evicted(served).await {
                    tracing::debug!(%from, %error, "connection failed");
                }
            });
        };
        tokio::select! {
            () = accept_inheritable(listener, on_connection) => {}
            () = stopping.cancelled() => {}
        }
    }

    async fn wait_for_api_tls(&self) -> io::Result<Arc<ServerConfig>> {
        let mut api_tls = self.api_tls.clone();
        let config = api_tls.wait_for(Option::is_some).await.ok().and_then(|config| config.clone());
        config.ok_or_else(|| io::Error::other("the server failed to start"))
    }

    async fn serve_connection(&self, stream: TcpStream, connection: &Connection) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let stopping = self.tasks.stopping();

        let handshake = async {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let is_peer_protocol = |offer: &[u8]| peers::PROTOCOLS.contains(&offer);
            let is_peer = hello.client_hello().alpn().is_some_and(|mut offers| offers.any(is_peer_protocol));
            let is_only_offer =
                |own: &&[u8]| hello.client_hello().alpn().is_some_and(|mut offers| offers.all(|it| it == *own));
            let other_protocol = OTHER_PROTOCOLS.into_iter().find(is_only_offer);
            let mut config = if is_peer { self.peer_tls.clone() } else { self.wait_for_api_tls().await? };
            if let Some(protocol) = other_protocol {
                let config = Arc::make_mut(&mut config);
                config.alpn_protocols = vec![protocol.to_vec()];
                config.send_tls13_tickets = 0;
            }
            Ok::<_, io::Error>((is_peer, hello.into_stream(config).await?))
        };
        let (is_peer, mut stream) = tokio::select! {
            result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => result??,
            // A client that has connected may already have sent a request, and must learn that it was not processed.
            () = async { stopping.cancelled().await; tokio::time::sleep(SHUTDOWN_HANDSHAKE_TIMEOUT).await } => return Ok(()),
        };

        if stream.get_ref().1.alpn_protocol() == Some(server_time::ALPN) {
            return server_time::serve(stream).await;
        }

        if !is_peer {
            let mut api = self.api.clone();
            let ready = tokio::select! {
                biased;
                ready = api.wait_for(Option::is_some) => ready.map_err(io::Error::other)?.clone(),
                () = stopping.cancelled() => return Ok(()),
            };
            // `wait_for` guarantees `Some`.
            let Some(api) = ready else { return Ok(()) };
            let tls = stream.get_ref().1;
            if tls.alpn_protocol() != Some(fleet::protocol::ALPN) {
                return api.serve_connection(stream, connection.clone()).await;
            }

            let certificate = tls.peer_certificates().and_then(|chain| chain.first()).cloned();
            rustix::net::sockopt::set_tcp_user_timeout(stream.get_ref().0, SITE_ACK_TIMEOUT_MS)?;
            rustix::net::sockopt::set_tcp_keepidle(stream.get_ref().0, SITE_SILENCE_MAX)?;
            if let Some((hub, certificate)) = self.hub.get().zip(certificate) {
                hub.clone().serve(Box::new(stream), &certificate, connection.clone()).await;
            }
            return Ok(());
        }

        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let Some(from) = certificate.and_then(|certificate| peers::member_id(certificate)) else {
            return Err(io::Error::other("peer certificate contains no member ID"));
        };
        connection.promote(Trust::Member);

        if stream.get_ref().1.alpn_protocol() == Some(REGISTRY_ALPN) {
            let served = self.registry.serve_peer(Box::new(stream), from);
            return stopping.run_until_cancelled(served).await.unwrap_or(Ok(()));
        }

        if stream.get_ref().1.alpn_protocol() == Some(TUNNEL_ALPN) {
            let served = self.tunnels.serve_peer(Box::new(stream));
            return stopping.run_until_cancelled(served).await.unwrap_or(Ok(()));
        }

        if stream.get_ref().1.alpn_protocol() == Some(ENCRYPTION_ALPN) {
            return self.encryption.serve_peer(stream, from).await;
        }

        if stream.get_ref().1.alpn_protocol() == Some(KEYRING_ALPN) {
            return self.rotation.serve_peer(stream, from).await;
        }

        if stream.get_ref().1.alpn_protocol() == Some(ADDRESSES_ALPN) {
            return self.discovery.serve_peer(stream, from).await;
        }

        if stream.get_ref().1.alpn_protocol() == Some(REBUILD_ALPN) {
            let served = replace::serve_peer(&self.store, &self.guest_store, &self.cluster, stream, from);
            return stopping.run_until_cancelled(served).await.unwrap_or(Ok(()));
        }

        let guest_store =
            (stream.get_ref().1.alpn_protocol() == Some(GUEST_STORE_ALPN)).then(|| self.guest_store.clone());
        let runtime = match &guest_store {
            Some(guest_store) => guest_store.runtime()?,
            None => self.raft_runtime.clone(),
        };
        move_to_runtime(stream.get_mut().0, &runtime)?;

        // Not tracked in `tasks`: the store closes last and ends the connection itself. Until then it keeps replicating
        // and responding.
        let store = self.store.clone();
        runtime.spawn(async move {
            let served = match guest_store {
                Some(guest_store) => guest_store.serve_peer(stream, from).await,
                None => store.serve_peer(stream, from).await,
            };
            if let Err(error) = served {
                tracing::debug!(from, %error, "peer connection failed");
            }
        });
        Ok(())
    }
}

/// Registers a socket with another runtime's I/O driver, so that a busy current one does not delay its readiness
/// events.
fn move_to_runtime(socket: &mut TcpStream, runtime: &Handle) -> io::Result<()> {
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(())
}
