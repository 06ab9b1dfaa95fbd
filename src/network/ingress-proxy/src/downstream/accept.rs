//! The start of a connection, up to the choice between HTTP and a relay.

use std::{io, sync::Arc};

use ingress_config::Protocol;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

use super::{Client, InFlight, Peer, proxy_protocol, tls};
use crate::{Stream, layer4, routing::ListenerKind};

/// Returns the stream of an HTTP connection, and whether ALPN chose HTTP/2. Any other connection is relayed to its end.
///
/// The other paths are boxed, so that a cleartext HTTP connection's task stays small.
pub async fn accept(client: &Arc<Client>, socket: std::net::TcpStream) -> io::Result<Option<(Stream, bool)>> {
    let mut socket = TcpStream::from_std(socket)?;
    socket.set_nodelay(true)?;

    let shared = &client.shared;
    if shared.proxy_protocol && shared.trusted_proxies.iter().any(|range| range.contains(client.peer_ip())) {
        Box::pin(read_proxy_header(client, &mut socket)).await?;
    }

    if let Some(terminator) = &client.listener.tls {
        return Box::pin(accept_tls(client, terminator, socket)).await;
    }
    if client.listener.key.kind() == ListenerKind::Tcp {
        return Box::pin(relay(client, Protocol::Tcp, Stream::Tcp(socket), Vec::new())).await.map(|()| None);
    }
    Ok(Some((Stream::Tcp(socket), false)))
}

async fn read_proxy_header(client: &Client, socket: &mut TcpStream) -> io::Result<()> {
    if let Some(source) = timeout(client.shared.limits.tls_handshake_timeout, proxy_protocol::read(socket)).await?? {
        let peer = Peer::new(source)?;
        client.proxied_peer.get_or_init(|| Box::new(peer));
    }
    Ok(())
}

async fn accept_tls(
    client: &Arc<Client>,
    terminator: &tls::Terminator,
    mut socket: TcpStream,
) -> io::Result<Option<(Stream, bool)>> {
    let deadline = Instant::now() + client.shared.limits.tls_handshake_timeout;
    let (hello, received) = timeout_at(deadline, tls::read_client_hello(&mut socket)).await??;
    if let Some(name) = tls::server_name(&hello.client_hello()) {
        client.server_name.get_or_init(|| name.to_owned());
    }

    let (protocol, validator) = {
        let table = client.shared.routes.load();
        let hosts = table.hosts(&client.listener.key);
        match hosts.and_then(|hosts| hosts.for_server_name(client.sni())) {
            Some(virtual_host) => (virtual_host.protocol, virtual_host.client_validator.clone()),
            // The handshake uses the default certificate if there is no SNI, and otherwise fails with an alert.
            None if hosts.is_some_and(|hosts| hosts.certificates(None).is_some()) => (Protocol::Https, None),
            None => return Err(io::Error::other("no virtual host matches the server name")),
        }
    };
    if protocol == Protocol::TlsPassthrough {
        return Box::pin(relay(client, protocol, Stream::Tcp(socket), received)).await.map(|()| None);
    }
    drop(received);

    let handshake = terminator.handshake(hello, socket, protocol, validator.as_deref());
    let (stream, certificate) = timeout_at(deadline, handshake).await??;
    if let Some(certificate) = certificate {
        client.certificate.get_or_init(|| Box::new(certificate));
    }

    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(tls::ALPN_HTTP2);
    let stream = Stream::Other(Box::new(stream));
    if protocol == Protocol::Tls {
        return Box::pin(relay(client, protocol, stream, Vec::new())).await.map(|()| None);
    }
    Ok(Some((stream, is_http2)))
}

/// Relays a connection until it closes or is drained. `received` has already been read from it.
async fn relay(client: &Arc<Client>, protocol: Protocol, stream: Stream, received: Vec<u8>) -> io::Result<()> {
    let Ok(_permit) = client.listener.relays.try_acquire() else {
        client.shared.metrics.shed_connections.inc();
        return Err(io::Error::other("the limit on relayed connections is reached"));
    };
    // It counts as a request in flight, so it is not evicted however long it is idle.
    let _in_flight = InFlight::new(client.clone());
    client.relayed_protocol.get_or_init(|| protocol);

    tokio::select! {
        result = layer4::relay_tcp(client, protocol, stream, received) => result,
        () = client.activity.draining() => Ok(()),
    }
}
