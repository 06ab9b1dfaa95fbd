//! The `udp-socket` resource.

use std::net::SocketAddr;

use wasmtime::component::{Accessor, LinkerInstance, Resource, ResourceType};
use wasmtime_wasi::{
    p3::{
        bindings::sockets::types::{HostUdpSocket, HostUdpSocketWithStore, IpAddressFamily, IpSocketAddress},
        sockets::SocketResult,
    },
    sockets::{UdpSocket, WasiSockets, WasiSocketsView},
};

use super::{Store, check_not_mapped, check_remote, complete, family, socket_error};
use crate::{
    instance::InstanceState,
    linking::to_wit,
    network::sockets::{Protocol, borrow, drop_socket},
};

type Socket = Resource<UdpSocket>;
type AddressParams = (Socket, IpSocketAddress);
type SendParams = (Socket, Vec<u8>, Option<IpSocketAddress>);

#[inline]
pub(super) fn add_to_linker(types: &mut LinkerInstance<'_, InstanceState>) -> wasmtime::Result<()> {
    types.resource("udp-socket", ResourceType::host::<UdpSocket>(), |mut store, socket| {
        drop_socket::<UdpSocket>(store.data_mut(), socket)
    })?;
    types.func_wrap_async("[static]udp-socket.create", |mut store: Store<'_>, (family,): (IpAddressFamily,)| {
        Box::new(async move { to_wit(create(store.data_mut(), family).await) })
    })?;
    types.func_wrap("[method]udp-socket.bind", |mut store: Store<'_>, (socket, address): AddressParams| {
        to_wit(bind(store.data_mut(), &socket, address.into()))
    })?;
    types.func_wrap_async("[method]udp-socket.connect", |mut store: Store<'_>, (socket, address): AddressParams| {
        Box::new(async move { to_wit(connect(store.data_mut(), socket, address.into()).await) })
    })?;
    types.func_wrap_concurrent("[method]udp-socket.send", |accessor, params: SendParams| {
        Box::pin(async move { to_wit(send(accessor, params).await) })
    })?;
    types.func_wrap_concurrent("[method]udp-socket.receive", |accessor, (socket,): (Socket,)| {
        Box::pin(async move { to_wit(receive(accessor, socket).await) })
    })?;

    types.func_wrap("[method]udp-socket.get-address-family", |store: Store<'_>, (socket,): (Socket,)| {
        Ok((family(store.data().network.view(socket.rep()).is_ipv6),))
    })?;
    types.func_wrap("[method]udp-socket.get-local-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = store.data().network.view(socket.rep());
        let actual = store.data_mut().sockets().get_local_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.local_address(actual.into()))))
    })?;
    types.func_wrap("[method]udp-socket.get-remote-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = store.data().network.view(socket.rep());
        let actual = store.data_mut().sockets().get_remote_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.remote_address(actual.into()))))
    })
}

async fn create(state: &mut InstanceState, requested: IpAddressFamily) -> SocketResult<Socket> {
    let record = state.network.new_socket(Protocol::Udp, requested == IpAddressFamily::Ipv6).map_err(socket_error)?;
    let host_family = family(record.view.host_is_ipv6());
    let socket = state.sockets().create(host_family).await?;

    state.network.sockets.insert(socket.rep(), record);
    Ok(socket)
}

fn bind(state: &mut InstanceState, socket: &Socket, requested: SocketAddr) -> SocketResult<()> {
    check_not_mapped(requested)?;
    let address = state.network.bind_address(socket.rep(), Protocol::Udp, requested).map_err(socket_error)?;

    complete(state.sockets().bind(borrow(socket), address.into()))?;
    state.network.update_view(socket.rep(), |view| view.record_bind(requested));
    Ok(())
}

async fn connect(state: &mut InstanceState, socket: Socket, requested: SocketAddr) -> SocketResult<()> {
    let destination = prepare_send(state, &socket, requested)?;
    state.sockets().connect(socket, destination).await
}

async fn send(accessor: &Accessor<InstanceState>, (socket, data, requested): SendParams) -> SocketResult<()> {
    let prepare = |requested: IpSocketAddress| {
        accessor.with(|mut access| prepare_send(access.data_mut(), &socket, requested.into()))
    };
    let destination = requested.map(prepare).transpose()?;

    let sockets = accessor.with_getter::<WasiSockets>(InstanceState::sockets);
    WasiSockets::send(&sockets, socket, data, destination).await
}

async fn receive(accessor: &Accessor<InstanceState>, socket: Socket) -> SocketResult<(Vec<u8>, IpSocketAddress)> {
    let sockets = accessor.with_getter::<WasiSockets>(InstanceState::sockets);
    let (data, source) = WasiSockets::receive(&sockets, borrow(&socket)).await?;

    let source = accessor.with(|mut access| access.data_mut().network.datagram_source(socket.rep(), source.into()));
    Ok((data, source.into()))
}

/// Translates a destination, and binds an unbound socket to the Pod IP.
fn prepare_send(state: &mut InstanceState, socket: &Socket, requested: SocketAddr) -> SocketResult<IpSocketAddress> {
    if !state.network.is_reply(requested) {
        check_remote(requested)?;
    }
    let destination = state.network.destination(socket.rep(), Protocol::Udp, requested).map_err(socket_error)?;

    if let Some(address) = state.network.implicit_bind_address(socket.rep())
        && state.sockets().get_local_address(borrow(socket)).is_err()
    {
        complete(state.sockets().bind(borrow(socket), address.into()))?;
        state.network.update_view(socket.rep(), |view| view.record_implicit_bind(requested));
    }

    state.network.update_view(socket.rep(), |view| view.record_peer(requested, destination));
    Ok(destination.into())
}
