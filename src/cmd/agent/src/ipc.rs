//! Opens the socket on which the agent's components serve the runtime's calls.

use std::{path::Path, sync::Arc};

use component_base::{SharedEntropy, Tasks};
use runtime_ipc::{
    mesh,
    rpc::{AGENT_SOCKET, Peer, Server},
};

use crate::{connectivity::Connectivity, local_server::ClientSelector};

/// Serves the socket in `runtime_root`, with the relays of guests' data as its first handlers. `clients` must bypass the offline cache.
///
/// A failure is only logged, because the node can run most Pods without the socket.
pub fn start(
    runtime_root: &Path,
    clients: ClientSelector,
    connectivity: Arc<Connectivity>,
    entropy: SharedEntropy,
    tasks: &Tasks,
) -> Option<Server> {
    let (server, serving) = match Server::bind(Peer::Agent, &runtime_root.join(AGENT_SOCKET)) {
        Ok(bound) => bound,
        Err(error) => {
            tracing::error!(%error, "failed to serve the runtime; guests cannot use the key-value store or replicated SQLite");
            return None;
        }
    };
    if let Err(error) = mesh::reset(&server) {
        tracing::warn!(%error, "failed to clean up after the previous agent");
    }

    crate::guest_data::serve(&server, clients, connectivity, entropy);
    tasks.spawn("runtime-calls", serving);
    Some(server)
}
