//! Delivers a TCP connection to an endpoint: through the mesh, as a file descriptor to the runtime, or by copying.

use std::{
    future::pending,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    sync::Arc,
    time::Duration,
};

use cluster_network::node::RELAY_MARK;
use component_base::Backoff;
use nix::sys::socket::{setsockopt, sockopt};
use node_peers::Outage;
use runtime_ipc::handoff::hand_off;
use service_traffic::Activation;
use tokio::{
    io::copy_bidirectional,
    net::{TcpSocket, TcpStream},
    time::{Instant, sleep, timeout_at},
};

use super::{Balancer, Relay};
use crate::{
    Mesh,
    model::{Action, ClientKind, Endpoint, Frontend, Locality},
};

const CONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));

/// If the endpoint was unreachable, the error returns the unread connection, so that another endpoint can be tried.
type Forwarded = Result<(), (TcpStream, io::Error)>;

/// Closes the connection with an RST, which is the closest that a listener comes to rejecting it.
pub fn reset(client: TcpStream) {
    // If this fails, the client sees a FIN.
    let _ = client.set_zero_linger();
}

impl Relay {
    /// Serves a connection that a frontend's listener accepted.
    pub async fn serve_tcp(&self, client: TcpStream, source: IpAddr, balancer: &Balancer) {
        let frontend = balancer.frontend();
        if !frontend.source_ranges.allows(source) {
            return reset(client);
        }

        self.traffic.service(&frontend.service).count_connection();
        self.deliver(client, source, self.classify(source), balancer, |_| true).await;
    }

    /// Holds `client` if necessary, and delivers it to an endpoint unless the frontend then fails `is_allowed`. Otherwise resets it.
    pub async fn deliver(
        &self,
        mut client: TcpStream,
        source: IpAddr,
        kind: ClientKind,
        balancer: &Balancer,
        is_allowed: impl Fn(&Frontend) -> bool,
    ) {
        let _ = client.set_nodelay(true);
        let deadline = Instant::now() + self.hold_timeout;
        let mut backoff = CONNECT_BACKOFF;

        while let Some(frontend) = self.hold(balancer, kind, deadline).await.filter(|frontend| is_allowed(frontend)) {
            let endpoints = frontend.action(kind).endpoints();
            match self.forward(client, source, balancer, endpoints).await {
                Ok(()) => return,
                Err(returned) => client = returned,
            }

            // A Pod that was started on demand and has no readiness probe is ready before it listens. No event reports when it does.
            let is_on_demand = self.traffic.service(&frontend.service).activation() != Activation::Disabled;
            let delay = backoff.next_delay();
            let may_retry = is_on_demand && !endpoints.is_empty() && Instant::now() + delay < deadline;
            let Some(_permit) = self.held.try_acquire().ok().filter(|_| may_retry) else { break };
            sleep(delay).await;
        }
        reset(client);
    }

    /// Returns the frontend once it no longer holds connections of this kind of client. `None` if the wait timed out, or if too many
    /// are waiting.
    async fn hold(&self, balancer: &Balancer, client: ClientKind, deadline: Instant) -> Option<Arc<Frontend>> {
        let is_released = |frontend: &Arc<Frontend>| *frontend.action(client) != Action::Hold;
        let frontend = balancer.frontend();
        if is_released(&frontend) {
            return Some(frontend);
        }

        // Even a connection that cannot wait is demand, or one Service's clients could keep another Service from waking.
        let traffic = self.traffic.service(&frontend.service);
        traffic.signal_demand();
        let _permit = self.held.try_acquire().ok()?;

        let mut updates = balancer.subscribe();
        let released = async { updates.wait_for(is_released).await.ok().map(|frontend| frontend.clone()) };
        // Boxed, because every relayed connection would otherwise reserve the space.
        Box::pin(timeout_at(deadline, traffic.demand_until(released))).await.ok()?
    }

    /// Delivers `client` to the first of `endpoints` that is reachable, or returns it.
    async fn forward(
        &self,
        mut client: TcpStream,
        source: IpAddr,
        balancer: &Balancer,
        endpoints: &[Endpoint],
    ) -> Result<(), TcpStream> {
        let is_marked = balancer.frontend().honors_firewall && !source.is_loopback();
        for endpoint in balancer.candidates(endpoints, source) {
            let forwarded = match self.mesh_to(&endpoint) {
                Some(mesh) => Box::pin(self.forward_through(mesh, client, source, endpoint.address, balancer)).await,
                None => self.forward_to(client, &endpoint, is_marked).await,
            };
            match forwarded {
                Ok(()) => return Ok(()),
                Err((returned, error)) => {
                    tracing::debug!(endpoint = %endpoint.address, %error, "failed to connect to endpoint");
                    client = returned;
                }
            }
        }
        Err(client)
    }

    async fn forward_through(
        &self,
        mesh: &dyn Mesh,
        mut client: TcpStream,
        source: IpAddr,
        endpoint: SocketAddr,
        balancer: &Balancer,
    ) -> Forwarded {
        let connected = tokio::select! {
            connected = mesh.connect(source, endpoint) => connected,
            error = self.abandoned(endpoint, Outage::Unreachable, balancer) => Err(error),
        };
        let mut server = match connected {
            Ok(server) => server,
            Err(error) => return Err((client, error)),
        };

        let copied = tokio::select! {
            copied = copy_bidirectional(&mut client, &mut server) => copied,
            error = self.abandoned(endpoint, Outage::Lost, balancer) => Err(error),
        };
        if copied.is_err() {
            // The client must not mistake the failure for the end of the data.
            reset(client);
        }
        Ok(())
    }

    /// Resolves when the outage of the endpoint's node has reached `stage`, and the frontend no longer uses the endpoint.
    async fn abandoned(&self, endpoint: SocketAddr, stage: Outage, balancer: &Balancer) -> io::Error {
        let mut outages = self.outages.clone();
        let mut frontends = balancer.subscribe();

        while outages.wait_for(|outages| outages.of(endpoint.ip()) >= Some(stage)).await.is_ok() {
            if frontends.borrow_and_update().serving.binary_search(&endpoint).is_err() {
                return io::ErrorKind::HostUnreachable.into();
            }
            // The balancer owns the sender.
            let _ = frontends.changed().await;
        }
        pending().await
    }

    async fn forward_to(&self, mut client: TcpStream, endpoint: &Endpoint, is_marked: bool) -> Forwarded {
        if let Some(runtime) = self.runtime.as_ref().filter(|_| endpoint.locality == Locality::ThisNode) {
            match hand_off(runtime, endpoint.address, client.as_fd()).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(endpoint = %endpoint.address, %error, "handoff declined; relaying"),
            }
        }

        let mut server = match connect(cni::dial_address(endpoint.address), is_marked).await {
            Ok(server) => server,
            Err(error) => return Err((client, error)),
        };
        let _ = server.set_nodelay(true);
        // An error of either peer ends the connection, and is not the proxy's to report.
        let _ = copy_bidirectional(&mut client, &mut server).await;
        Ok(())
    }
}

/// Opens a connection, which is subject to NetworkPolicy if it `is_marked`.
async fn connect(address: SocketAddr, is_marked: bool) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if is_marked {
        setsockopt(&socket, sockopt::Mark, &RELAY_MARK)?;
    }
    socket.connect(address).await
}
