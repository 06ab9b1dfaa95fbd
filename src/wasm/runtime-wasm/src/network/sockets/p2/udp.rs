//! `wasi:sockets/udp` and `udp-create-socket`.

use std::net::SocketAddr;

use wasmtime::component::{Linker, Resource, ResourceType};
use wasmtime_wasi::{
    p2::{
        Network, SocketResult, UdpSocket,
        bindings::sockets::{
            network::{ErrorCode, IpAddressFamily, IpSocketAddress},
            udp::{
                HostIncomingDatagramStream, HostOutgoingDatagramStream, HostUdpSocket, IncomingDatagram,
                IncomingDatagramStream, OutgoingDatagram, OutgoingDatagramStream,
            },
            udp_create_socket::Host,
        },
    },
    sockets::WasiSocketsView,
};

use super::{Store, family};
use crate::{
    instance::InstanceState,
    linking::to_wit,
    network::sockets::{Protocol, borrow, drop_socket},
};

type Socket = Resource<UdpSocket>;
type BindParams = (Socket, Resource<Network>, IpSocketAddress);
type StreamParams = (Socket, Option<IpSocketAddress>);
type ReceiveParams = (Resource<IncomingDatagramStream>, u64);
type SendParams = (Resource<OutgoingDatagramStream>, Vec<OutgoingDatagram>);

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    let mut factory = linker.instance("wasi:sockets/udp-create-socket@0.2.12")?;
    factory.func_wrap_async("create-udp-socket", |mut store: Store<'_>, (family,): (IpAddressFamily,)| {
        Box::new(async move { to_wit(create(store.data_mut(), family).await) })
    })?;

    let mut udp = linker.instance("wasi:sockets/udp@0.2.12")?;
    udp.resource("udp-socket", ResourceType::host::<UdpSocket>(), |mut store, socket| {
        drop_socket::<UdpSocket>(store.data_mut(), socket)
    })?;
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
        Ok((family(store.data().network.view(socket.rep()).is_ipv6),))
    })?;
    udp.func_wrap("[method]udp-socket.local-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = store.data().network.view(socket.rep());
        let actual = store.data_mut().sockets().local_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.local_address(actual.into()))))
    })?;
    udp.func_wrap("[method]udp-socket.remote-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = store.data().network.view(socket.rep());
        let actual = store.data_mut().sockets().remote_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.remote_address(actual.into()))))
    })
}

async fn create(state: &mut InstanceState, requested: IpAddressFamily) -> SocketResult<Socket> {
    let record = state.network.new_socket(Protocol::Udp, requested == IpAddressFamily::Ipv6)?;
    let host_family = family(record.view.host_is_ipv6());
    let socket = state.sockets().create_udp_socket(host_family).await?;

    state.network.sockets.insert(socket.rep(), record);
    Ok(socket)
}

async fn start_bind(state: &mut InstanceState, (socket, network, requested): BindParams) -> SocketResult<()> {
    let requested = SocketAddr::from(requested);
    let address = state.network.bind_address(socket.rep(), Protocol::Udp, requested)?;

    state.sockets().start_bind(borrow(&socket), network, address.into()).await?;
    state.network.update_view(socket.rep(), |view| view.record_bind(requested));
    Ok(())
}

async fn stream(
    state: &mut InstanceState,
    (socket, peer): StreamParams,
) -> SocketResult<(Resource<IncomingDatagramStream>, Resource<OutgoingDatagramStream>)> {
    let peer = peer.map(|peer| destination(state, socket.rep(), peer)).transpose()?;
    let (incoming, outgoing) = state.sockets().stream(borrow(&socket), peer).await?;

    state.network.datagram_streams.extend([(incoming.rep(), socket.rep()), (outgoing.rep(), socket.rep())]);
    Ok((incoming, outgoing))
}

fn receive(state: &mut InstanceState, (stream, max_results): ReceiveParams) -> SocketResult<Vec<IncomingDatagram>> {
    let socket = socket_of(state, stream.rep())?;
    let mut datagrams = state.sockets().receive(stream, max_results)?;

    for datagram in &mut datagrams {
        datagram.remote_address = state.network.datagram_source(socket, datagram.remote_address.into()).into();
    }
    Ok(datagrams)
}

fn send(state: &mut InstanceState, (stream, mut datagrams): SendParams) -> SocketResult<u64> {
    let socket = socket_of(state, stream.rep())?;
    for address in datagrams.iter_mut().filter_map(|datagram| datagram.remote_address.as_mut()) {
        *address = destination(state, socket, *address)?;
    }

    state.sockets().send(stream, datagrams)
}

fn socket_of(state: &InstanceState, stream: u32) -> SocketResult<u32> {
    Ok(*state.network.datagram_streams.get(&stream).ok_or(ErrorCode::InvalidState)?)
}

fn destination(state: &mut InstanceState, socket: u32, requested: IpSocketAddress) -> SocketResult<IpSocketAddress> {
    let destination = state.network.destination(socket, Protocol::Udp, requested.into())?;

    state.network.update_view(socket, |view| view.record_peer(requested.into(), destination));
    Ok(destination.into())
}
