//! The shadowed functions of `wasi:sockets/udp` and `udp-create-socket`.

use std::net::SocketAddr;

use wasmtime::{
    StoreContextMut,
    component::{Linker, Resource},
};
use wasmtime_wasi::{
    p2::{
        Network, SocketResult, UdpSocket,
        bindings::sockets::{
            network::{IpAddressFamily, IpSocketAddress},
            udp::{
                HostIncomingDatagramStream, HostOutgoingDatagramStream, HostUdpSocket, IncomingDatagram,
                IncomingDatagramStream, OutgoingDatagram, OutgoingDatagramStream,
            },
            udp_create_socket::Host,
        },
    },
    sockets::WasiSocketsView,
};

use super::{bind_address, borrow, namespace_error, replace, to_wit};
use crate::guest::Guest;

type Store<'a> = StoreContextMut<'a, Guest>;
type Socket = Resource<UdpSocket>;
type BindParams = (Socket, Resource<Network>, IpSocketAddress);
type StreamParams = (Socket, Option<IpSocketAddress>);
type ReceiveParams = (Resource<IncomingDatagramStream>, u64);
type SendParams = (Resource<OutgoingDatagramStream>, Vec<OutgoingDatagram>);

pub(super) fn shadow(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    let mut factory = linker.instance("wasi:sockets/udp-create-socket@0.2.12")?;
    factory.func_wrap_async("create-udp-socket", |mut store: Store<'_>, (family,): (IpAddressFamily,)| {
        Box::new(async move { to_wit(create(store.data_mut(), family).await) })
    })?;

    let mut udp = linker.instance("wasi:sockets/udp@0.2.12")?;
    udp.func_wrap_async("[method]udp-socket.start-bind", |mut store: Store<'_>, params: BindParams| {
        Box::new(async move { to_wit(start_bind(store.data_mut(), params).await) })
    })?;
    udp.func_wrap_async("[method]udp-socket.stream", |mut store: Store<'_>, params: StreamParams| {
        Box::new(async move { to_wit(stream(store.data_mut(), params).await) })
    })?;
    udp.func_wrap("[method]incoming-datagram-stream.receive", |mut store: Store<'_>, params: ReceiveParams| {
        to_wit(receive(store.data_mut(), params))
    })?;
    udp.func_wrap("[method]outgoing-datagram-stream.send", |mut store: Store<'_>, params: SendParams| {
        to_wit(send(store.data_mut(), params))
    })?;
    udp.func_wrap("[method]udp-socket.address-family", |store: Store<'_>, (socket,): (Socket,)| {
        Ok((store.data().socket_views.get(&socket).family,))
    })?;

    udp.func_wrap("[method]udp-socket.local-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let guest = store.data_mut();
        let (view, policy) = (guest.socket_views.get(&socket), guest.address_policy());
        to_wit(guest.sockets().local_address(socket).map(|actual| view.local_address(policy, actual)))
    })?;

    udp.func_wrap("[method]udp-socket.remote-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let guest = store.data_mut();
        let (view, policy) = (guest.socket_views.get(&socket), guest.address_policy());
        to_wit(guest.sockets().remote_address(socket).map(|actual| view.remote_address(policy, actual)))
    })
}

/// Creates the socket in the Pod's network namespace.
async fn create(guest: &mut Guest, family: IpAddressFamily) -> SocketResult<Socket> {
    let network = guest.network();
    let created = network.drive(guest.sockets().create_udp_socket(family)).await;
    let socket = created.map_err(|error| namespace_error(&error))??;

    guest.socket_views.insert(&socket, family);
    Ok(socket)
}

async fn start_bind(guest: &mut Guest, (socket, network, requested): BindParams) -> SocketResult<()> {
    let address = bind_address(guest, &socket, requested)?;

    let requested = SocketAddr::from(requested);
    if requested.is_ipv6() && address.is_ipv4() && guest.sockets().local_address(borrow(&socket)).is_err() {
        let replacement = create(guest, IpAddressFamily::Ipv4).await?;
        replace(&mut guest.table, &socket, replacement)?;
    }

    guest.sockets().start_bind(borrow(&socket), network, address.into()).await?;
    guest.socket_views.set_port(&socket, requested.port());
    Ok(())
}

async fn stream(
    guest: &mut Guest,
    (socket, peer): StreamParams,
) -> SocketResult<(Resource<IncomingDatagramStream>, Resource<OutgoingDatagramStream>)> {
    let view = guest.socket_views.get(&socket);
    let peer = peer.map(|peer| view.check_family(peer)).transpose()?;
    let peer = peer.map(|peer| destination(guest, peer).into());
    let (incoming, outgoing) = guest.sockets().stream(socket, peer).await?;

    guest.socket_views.insert(&incoming, view.family);
    guest.socket_views.insert(&outgoing, view.family);
    Ok((incoming, outgoing))
}

fn receive(guest: &mut Guest, (stream, max_results): ReceiveParams) -> SocketResult<Vec<IncomingDatagram>> {
    let view = guest.socket_views.get(&stream);
    let mut datagrams = guest.sockets().receive(stream, max_results)?;

    for datagram in &mut datagrams {
        guest.udp_peers().record(datagram.remote_address.into());
        datagram.remote_address = view.remote_address(guest.address_policy(), datagram.remote_address);
    }
    Ok(datagrams)
}

fn send(guest: &mut Guest, (stream, mut datagrams): SendParams) -> SocketResult<u64> {
    let view = guest.socket_views.get(&stream);
    for address in datagrams.iter_mut().filter_map(|datagram| datagram.remote_address.as_mut()) {
        *address = destination(guest, view.check_family(*address)?).into();
    }

    guest.sockets().send(stream, datagrams)
}

/// Translates a destination, unless it is a client on the node's loopback that the guest replies to.
fn destination(guest: &Guest, requested: SocketAddr) -> SocketAddr {
    let canonical = SocketAddr::new(requested.ip().to_canonical(), requested.port());
    if guest.udp_peers().contains(canonical) { canonical } else { guest.address_policy().destination(requested) }
}
