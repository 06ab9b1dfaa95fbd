//! One connection's way to its endpoint: handed over as a descriptor where the runtime serves it, given to the mesh where
//! that is on another machine, spliced elsewhere.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    sync::Arc,
};

use futures::future::BoxFuture;
use runtime_ipc::handoff::HandoffClient;
use tokio::{io::copy_bidirectional, net::TcpStream};

use crate::rules::Endpoint;

/// The way to pods of other machines.
pub trait Mesh: Send + Sync {
    /// Whether a pod is on one, and is reached by this way.
    fn has(&self, pod: IpAddr) -> bool;

    /// Forwards `client` to such a pod, and returns when the connection has ended. Datagrams do not go this way.
    fn forward(&self, client: TcpStream, pod: SocketAddr) -> BoxFuture<'_, Forwarded>;
}

/// What became of a connection: it has ended, or it is given back, so that another endpoint may be tried.
pub type Forwarded = Result<(), (TcpStream, io::Error)>;

/// Brings connections to endpoints.
#[derive(Clone)]
pub struct Forwarder {
    handoff: Option<HandoffClient>,
    mesh: Option<Arc<dyn Mesh>>,
}

impl Forwarder {
    /// With `handoff`, connections for endpoints of this node are offered to the runtime first; with `mesh`, those of other
    /// machines are reached.
    pub fn new(handoff: Option<HandoffClient>, mesh: Option<Arc<dyn Mesh>>) -> Self {
        Self { handoff, mesh }
    }

    /// The way to an endpoint of another machine, if it is one.
    pub fn mesh_to(&self, endpoint: &Endpoint) -> Option<&Arc<dyn Mesh>> {
        self.mesh.as_ref().filter(|mesh| !endpoint.local && mesh.has(endpoint.address.ip()))
    }

    /// Forwards `client` to `endpoint` and returns when the connection was handed over or has ended.
    ///
    /// # Errors
    /// Gives the connection back when the endpoint could not be reached, so that another may be tried.
    pub async fn forward(&self, client: TcpStream, endpoint: &Endpoint) -> Forwarded {
        if let Some(mesh) = self.mesh_to(endpoint) {
            return mesh.forward(client, endpoint.address).await;
        }
        let mut client = match self.hand_over(client, endpoint).await {
            Ok(()) => return Ok(()),
            Err(client) => client,
        };

        match TcpStream::connect(cni::dial_address(endpoint.address)).await {
            Ok(mut server) => {
                let _ = server.set_nodelay(true);
                // However the two ends part, the connection is over.
                let _ = copy_bidirectional(&mut client, &mut server).await;
                Ok(())
            }
            Err(error) => Err((client, error)),
        }
    }

    /// Offers the connection to this node's runtime; gives it back when the runtime does not serve that address.
    async fn hand_over(&self, client: TcpStream, endpoint: &Endpoint) -> Result<(), TcpStream> {
        let Some(handoff) = self.handoff.as_ref().filter(|_| endpoint.local) else { return Err(client) };
        match handoff.hand_over(endpoint.address, client.as_fd()).await {
            Ok(()) => Ok(()),
            Err(error) => {
                tracing::debug!(address = %endpoint.address, %error, "not handed over; spliced");
                Err(client)
            }
        }
    }
}
