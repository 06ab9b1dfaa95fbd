//! In-process API access for a node that runs in a server's process.

use std::sync::Arc;

use kube::Client;

/// Returns a client that acts as the node without a connection, or `None` if the node must be able to fail over to another server.
pub type LocalServer = Arc<dyn Fn() -> Option<Client> + Send + Sync>;

/// Returns a client that sends each request to the local server while that is available, and otherwise to `remote`.
pub(crate) fn client(local: Option<LocalServer>, remote: Client) -> Client {
    let Some(local) = local else { return remote };
    let send = move |request| {
        let client = local().unwrap_or_else(|| remote.clone());
        async move { client.send(request).await }
    };
    Client::new(tower::service_fn(send), "default")
}
