//! Delivers a TCP connection to an endpoint: through the mesh, as a file descriptor to the runtime, or by copying.

use std::{net::IpAddr, os::fd::AsFd, sync::Arc, time::Duration};

use service_traffic::Activation;
use tokio::{
    io::copy_bidirectional,
    net::TcpStream,
    time::{Instant, sleep, timeout_at},
};

use super::{Balancer, Relay};
use crate::{
    Forwarded,
    model::{Action, ClientKind, Endpoint, Frontend, Locality},
};

const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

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
        let mut backoff = INITIAL_BACKOFF;

        while let Some(frontend) = self.hold(balancer, kind, deadline).await.filter(|frontend| is_allowed(frontend)) {
            let endpoints = frontend.action(kind).endpoints();
            match self.forward(client, balancer.candidates(endpoints, source)).await {
                Ok(()) => return,
                Err(returned) => client = returned,
            }

            // A Pod that was started on demand and has no readiness probe is ready before it listens. No event reports when it does.
            let is_on_demand = self.traffic.service(&frontend.service).activation() != Activation::Disabled;
            let may_retry = is_on_demand && !endpoints.is_empty() && Instant::now() + backoff < deadline;
            let Some(_permit) = self.held.try_acquire().ok().filter(|_| may_retry) else { break };
            sleep(backoff).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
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
    async fn forward(&self, mut client: TcpStream, endpoints: impl Iterator<Item = Endpoint>) -> Result<(), TcpStream> {
        for endpoint in endpoints {
            match self.forward_to(client, &endpoint).await {
                Ok(()) => return Ok(()),
                Err((returned, error)) => {
                    tracing::debug!(endpoint = %endpoint.address, %error, "failed to connect to endpoint");
                    client = returned;
                }
            }
        }
        Err(client)
    }

    async fn forward_to(&self, mut client: TcpStream, endpoint: &Endpoint) -> Forwarded {
        if let Some(mesh) = self.mesh_to(endpoint) {
            return mesh.forward(client, endpoint.address).await;
        }

        if let Some(handoff) = self.handoff.as_ref().filter(|_| endpoint.locality == Locality::ThisNode) {
            match handoff.hand_over(endpoint.address, client.as_fd()).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(endpoint = %endpoint.address, %error, "handoff declined; relaying"),
            }
        }

        let mut server = match TcpStream::connect(cni::dial_address(endpoint.address)).await {
            Ok(server) => server,
            Err(error) => return Err((client, error)),
        };
        let _ = server.set_nodelay(true);
        // An error of either peer ends the connection, and is not the proxy's to report.
        let _ = copy_bidirectional(&mut client, &mut server).await;
        Ok(())
    }
}
