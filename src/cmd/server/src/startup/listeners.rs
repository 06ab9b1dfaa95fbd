//! The steps that bind the server's addresses and accept connections on them.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::Arc,
};

use apiserver::ApiServer;
use auth::keyring::KeyName;
use cluster_network::Datapath;
use cluster_pki::ClockTime;
use net_utils::listen;
use registry::Registry;
use rustls::ServerConfig;
use tokio::{net::TcpListener, sync::watch};

use super::Startup;
use crate::{
    Config, Network, ServerError,
    failover::holder,
    listener::{Dispatcher, listen_freely},
    peer_discovery::PeerDiscovery,
    subject_alt_names,
};

/// The addresses of the server's main port.
pub(super) struct Addresses {
    /// The bound address, with the actual port.
    pub local: SocketAddr,
    /// The `HOST:PORT` that clients and peers connect to.
    pub advertised: String,
}

impl Addresses {
    /// The address at which hosts of the local subnet connect. It is a wildcard if a DNS name is advertised for one.
    pub(super) fn lan(&self) -> SocketAddr {
        self.advertised.parse().ok().filter(|_| self.local.ip().is_unspecified()).unwrap_or(self.local)
    }

    /// The bound address, unless the advertised one is certain to be this host's. A router that forwards that may not hairpin.
    pub(super) fn node_fallback(&self) -> Option<SocketAddr> {
        let is_own = |address: SocketAddr| address == self.local || UdpSocket::bind((address.ip(), 0)).is_ok();
        if self.advertised.parse().is_ok_and(is_own) {
            return None;
        }
        let ip = if self.local.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { self.local.ip() };
        Some(SocketAddr::new(ip, self.local.port()))
    }

    /// This server's entry in a Raft membership.
    pub(super) fn member(&self, config: &Config) -> raft::Server {
        raft::Server {
            name: config.name.clone(),
            peer_address: self.advertised.clone(),
            api_address: self.advertised.clone(),
            level: config.feature_level_max.map_or(raft::LEVEL, |max| max.min(raft::LEVEL)),
        }
    }
}

pub(super) async fn bind(config: &Config) -> Result<(TcpListener, Addresses), ServerError> {
    let (listener, local) = listen(config.listen, "the API", "--listen").await?;
    let host = config.advertise.clone().unwrap_or_else(|| local.ip().to_string());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Ok((listener, Addresses { local, advertised: format!("{host}:{}", local.port()) }))
}

impl Startup {
    /// Starts serving the main port. API clients wait until `api_tls` and `api` are set.
    pub(super) fn accept_connections(
        &self,
        listener: TcpListener,
        api: watch::Receiver<Option<ApiServer>>,
        api_tls: watch::Receiver<Option<Arc<ServerConfig>>>,
        registry: Arc<Registry>,
    ) -> Arc<Dispatcher> {
        let discovery = Arc::new(PeerDiscovery {
            store: self.store.clone(),
            peers: self.peers.clone(),
            host: self.config.host.clone(),
            advertised: self.addresses.advertised.clone(),
        });
        self.tasks.spawn("peer-discovery", discovery.clone().run());

        let dispatcher = Arc::new(Dispatcher {
            cluster: self.identity.cluster.clone(),
            store: self.store.clone(),
            guest_store: self.guest_store.clone(),
            registry,
            encryption: self.encryption.clone(),
            rotation: self.rotation.clone(),
            discovery,
            tunnels: self.tunnels.clone(),
            hub: Default::default(),
            api_tls,
            peer_tls: self.peers.server.clone(),
            api,
            connections: Default::default(),
            raft_runtime: self.config.raft_runtime.clone(),
            tasks: self.tasks.clone(),
        });
        self.tasks.spawn_graceful("listener", dispatcher.clone().run(listener));
        dispatcher
    }

    /// In the kernel datapath, also serves the API on an IP that Pods can reach, and returns that address.
    pub(super) fn listen_on_node_ip(
        &self,
        network: &Network,
        dispatcher: Arc<Dispatcher>,
    ) -> Result<Option<SocketAddr>, ServerError> {
        let local = self.addresses.local;
        let is_needed = network.cluster.datapath() == Datapath::Kernel && local.ip().is_loopback();
        let ip = is_needed.then(|| self.config.host.api_ip()).flatten();
        let Some(ip) = ip.filter(|ip| *ip != local.ip()) else { return Ok(None) };

        let address = SocketAddr::new(ip, local.port());
        let listener = listen_freely(address).map_err(|source| ServerError::ListenOnNodeIp { address, source })?;
        self.tasks.spawn_graceful("listener", dispatcher.run(listener));
        Ok(Some(address))
    }

    /// The API's address on the virtual IP.
    pub(super) fn virtual_address(&self) -> Option<SocketAddr> {
        self.config.failover.virtual_ip.map(|ip| SocketAddr::new(ip, self.addresses.local.port()))
    }

    /// Every server listens, whether or not it holds the IP.
    pub(super) fn listen_on_virtual_ip(
        &self,
        network: &Network,
        dispatcher: Arc<Dispatcher>,
    ) -> Result<(), ServerError> {
        let Some(address) = self.virtual_address() else { return Ok(()) };
        holder::check_cidrs(&self.config, network)?;

        // A wildcard listener already covers its own family, and `[::]` covers both.
        let local = self.addresses.local;
        if local.ip().is_unspecified() && (local.is_ipv6() || address.is_ipv4()) {
            return Ok(());
        }

        let listener = listen_freely(address)
            .map_err(|error| ServerError::VirtualIp { ip: address.ip(), source: virtual_ip::Error::Io(error) })?;
        self.tasks.spawn_graceful("listener", dispatcher.run(listener));
        Ok(())
    }

    pub(super) fn api_tls(
        &self,
        network: &Network,
        node_address: Option<SocketAddr>,
    ) -> Result<Arc<ServerConfig>, ServerError> {
        let addresses = node_address.into_iter().chain([self.addresses.local]).chain(self.virtual_address());
        let sans = subject_alt_names(&self.config, network, addresses);
        let certificate = self.pki.leaf("apiserver", KeyName::Cluster, move |ca, keyring, now| {
            let mut leaf = ca.server("kube-apiserver", &sans, now)?;
            leaf.certificate.push_str(&keyring.joinable_cas());
            Ok(leaf)
        })?;
        let mut api_tls = apiserver::serve::rotating_server_config(certificate, self.pki.trust(KeyName::Cluster));
        api_tls.time_provider = Arc::new(ClockTime(self.config.clock.clone()));
        Ok(Arc::new(api_tls))
    }
}
