//! Relays the byte stream of a TCP or TLS route.
//!
//! There is no idle timeout, because protocols such as MQTT are silent for long periods. TCP keepalive detects dead peers.

use std::{io, sync::Arc};

use ingress_config::Protocol;
use tokio::io::{AsyncWriteExt, copy_bidirectional};

use crate::{Stream, downstream::Client, routing::Route};

/// The route that the current table has for a connection, if it serves the client.
pub fn route(client: &Client, protocol: Protocol) -> Option<Arc<Route>> {
    let table = client.shared.routes.load();
    let virtual_host = table.hosts(&client.listener.key)?.for_server_name(client.sni())?;
    // A stream that is still encrypted must not reach a backend that expects cleartext, or the reverse.
    if virtual_host.protocol != protocol {
        return None;
    }
    virtual_host.relay_route(client.peer_ip(), client.certificate()).cloned()
}

/// Sends `received` to a backend, and then copies in both directions until both have ended. `net_utils::relay` would discard what a
/// client sends after the backend's half-close.
pub async fn relay_tcp(client: &Client, protocol: Protocol, mut stream: Stream, received: Vec<u8>) -> io::Result<()> {
    let route = route(client, protocol).ok_or_else(|| io::Error::other("no route serves the client"))?;
    let (mut backend, _guards) = route.forwarding.connect_tcp(client).await.map_err(io::Error::other)?;

    backend.write_all(&received).await?;
    backend.flush().await?;
    drop(received);
    copy_bidirectional(&mut stream, &mut backend).await.map(drop)
}
