//! Delivers a TCP connection to an endpoint: through the mesh, as a file descriptor to the runtime, or by copying.

use std::{net::IpAddr, os::fd::AsFd, sync::Arc};

use tokio::{io::copy_bidirectional, net::TcpStream, time::timeout};

use super::{Balancer, Relay};
use crate::{
    Forwarded,
    model::{Action, ClientKind, Endpoint, Frontend, Locality},
};

/// Closes the connection with an RST, which is the closest that a listener comes to rejecting it.
pub fn reset(client: TcpStream) {
    // If this fails, the client sees a FIN.
    let _ = client.set_zero_linger();
}

impl Relay {
    /// Returns the frontend once it no longer holds connections of this kind of client. `None` if the connection must be reset
    /// because the wait timed out, or because too many are waiting.
    pub async fn hold(&self, balancer: &Balancer, client: ClientKind) -> Option<Arc<Frontend>> {
        let is_released = |frontend: &Arc<Frontend>| *frontend.action(client) != Action::Hold;
        let frontend = balancer.frontend();
        if is_released(&frontend) {
            return Some(frontend);
        }

        let _permit = self.held.try_acquire().ok()?;
        let mut updates = balancer.subscribe();
        let frontend = timeout(self.hold_timeout, updates.wait_for(is_released)).await.ok()?.ok()?;
        Some(frontend.clone())
    }

    /// Serves a connection that a frontend's listener accepted.
    pub async fn serve_tcp(&self, client: TcpStream, source: IpAddr, balancer: &Balancer) {
        if !balancer.frontend().source_ranges.allows(source) {
            return reset(client);
        }

        let kind = self.classify(source);
        match self.hold(balancer, kind).await {
            Some(frontend) => {
                self.forward(client, balancer.candidates(frontend.action(kind).endpoints(), source)).await
            }
            None => reset(client),
        }
    }

    /// Delivers `client` to the first of `endpoints` that is reachable, or resets it.
    pub async fn forward(&self, mut client: TcpStream, endpoints: impl Iterator<Item = Endpoint>) {
        let _ = client.set_nodelay(true);
        for endpoint in endpoints {
            match self.forward_to(client, &endpoint).await {
                Ok(()) => return,
                Err((returned, error)) => {
                    tracing::debug!(endpoint = %endpoint.address, %error, "failed to connect to endpoint");
                    client = returned;
                }
            }
        }
        reset(client);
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
