//! The activator holds TCP connections while a Service's first endpoint starts, and then relays them. It also relays to
//! an API server that listens only on loopback.
//!
//! DNAT sends these connections to one listener, which finds their frontend with `SO_ORIGINAL_DST`. The endpoint sees
//! the node as the client, so the activator is used only where no rule depends on the client's IP.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use cluster_network::node::LINK_LOCAL_IPV4;
use component_base::tasks::supervised;
use net_utils::accept;
use parking_lot::RwLock;
use rustix::net::sockopt;
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::watch,
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    model::{ClientKind, Frontend, FrontendKey, Protocol},
    relay::{Balancer, Relay, reset},
};

const BACKLOG: u32 = 1024;

pub struct Activator {
    shared: Arc<Shared>,
    listener: Option<(SocketAddr, AbortOnDropHandle<()>)>,
}

struct Shared {
    relay: Arc<Relay>,
    has_policies: watch::Receiver<bool>,
    /// Includes frontends that have endpoints, because a connection may be accepted just after the first one became
    /// ready.
    balancers: RwLock<HashMap<FrontendKey, Arc<Balancer>>>,
}

/// Whether the activator may hold the frontend's connections while the cluster has no NetworkPolicy.
pub fn can_hold(frontend: &Frontend) -> bool {
    frontend.key.protocol == Protocol::Tcp && frontend.key.address.is_ipv4() && frontend.source_ranges.cidrs().is_none()
}

/// The model admits loopback endpoints only for the `kubernetes` Service.
pub fn has_loopback_endpoint(frontend: &Frontend) -> bool {
    frontend.serving.iter().any(|endpoint| endpoint.ip().is_loopback())
}

impl Activator {
    pub fn new(relay: Arc<Relay>, has_policies: watch::Receiver<bool>) -> Self {
        Self { shared: Arc::new(Shared { relay, has_policies, balancers: RwLock::default() }), listener: None }
    }

    /// Starts the listener unless it runs, and returns its address.
    pub fn listen(&mut self) -> io::Result<SocketAddr> {
        if let Some((address, _)) = &self.listener {
            return Ok(*address);
        }

        let socket = TcpSocket::new_v4()?;
        // The IP may not be assigned yet.
        sockopt::set_ip_freebind(&socket, true)?;
        socket.bind((LINK_LOCAL_IPV4, 0).into())?;
        let address = socket.local_addr()?;

        let shared = self.shared.clone();
        let accepting = accept(socket.listen(BACKLOG)?, move |client, source| {
            tokio::spawn(shared.clone().serve(client, source.ip()));
        });
        let task = tokio::spawn(supervised("activator", accepting));
        self.listener = Some((address, AbortOnDropHandle::new(task)));
        Ok(address)
    }

    pub fn update(&self, key: FrontendKey, frontend: Option<&Arc<Frontend>>) {
        let mut balancers = self.shared.balancers.write();
        match (frontend.filter(|frontend| can_hold(frontend)), balancers.get(&key)) {
            (Some(frontend), Some(balancer)) => balancer.update(frontend.clone()),
            (Some(frontend), None) => {
                balancers.insert(key, Balancer::new(frontend.clone()));
            }
            (None, _) => balancers.remove(&key).iter().for_each(|balancer| balancer.close()),
        }
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, client: TcpStream, source: IpAddr) {
        let Some(balancer) = self.find_balancer(&client) else { return reset(client) };

        // The first NetworkPolicy may be created while the connection is held.
        let is_allowed = |frontend: &Frontend| !*self.has_policies.borrow() || has_loopback_endpoint(frontend);
        self.relay.deliver(client, source, ClientKind::Internal, &balancer, is_allowed).await;
    }

    /// `None` for a connection that was made to the listener directly.
    fn find_balancer(&self, client: &TcpStream) -> Option<Arc<Balancer>> {
        let address = SocketAddr::from(sockopt::ip_original_dst(client).ok()?);
        if address == client.local_addr().ok()? {
            return None;
        }

        let key = FrontendKey { protocol: Protocol::Tcp, address };
        let balancers = self.balancers.read();
        balancers.get(&key).or_else(|| balancers.get(&key.to_wildcard())).cloned()
    }
}
