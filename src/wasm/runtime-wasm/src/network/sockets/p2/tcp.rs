//! `wasi:sockets/tcp` and `tcp-create-socket`.

use std::net::SocketAddr;

use wasmtime::component::{Linker, Resource, ResourceType};
use wasmtime_wasi::{
    p2::{
        DynInputStream, DynOutputStream, Network, SocketResult, TcpSocket,
        bindings::sockets::{
            network::{IpAddressFamily, IpSocketAddress},
            tcp::HostTcpSocket,
            tcp_create_socket::Host,
        },
    },
    sockets::WasiSocketsView,
};

use super::{Store, family};
use crate::{
    instance::InstanceState,
    linking::to_wit,
    network::sockets::{Protocol, borrow, drop_socket, replace},
};

type Socket = Resource<TcpSocket>;
type AddressParams = (Socket, Resource<Network>, IpSocketAddress);

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    let mut factory = linker.instance("wasi:sockets/tcp-create-socket@0.2.12")?;
    factory.func_wrap("create-tcp-socket", |mut store: Store<'_>, (family,): (IpAddressFamily,)| {
        to_wit(create(store.data_mut(), family))
    })?;

    let mut tcp = linker.instance("wasi:sockets/tcp@0.2.12")?;
    tcp.resource("tcp-socket", ResourceType::host::<TcpSocket>(), |mut store, socket| {
        drop_socket::<TcpSocket>(store.data_mut(), socket)
    })?;
    tcp.func_wrap_async("[method]tcp-socket.start-bind", |mut store: Store<'_>, params: AddressParams| {
        Box::new(async move { to_wit(start_bind(store.data_mut(), params).await) })
    })?;
    tcp.func_wrap_async("[method]tcp-socket.start-connect", |mut store: Store<'_>, params: AddressParams| {
        Box::new(async move { to_wit(start_connect(store.data_mut(), params).await) })
    })?;
    tcp.func_wrap("[method]tcp-socket.accept", |mut store: Store<'_>, (listener,): (Socket,)| {
        to_wit(accept(store.data_mut(), listener))
    })?;

    tcp.func_wrap("[method]tcp-socket.address-family", |store: Store<'_>, (socket,): (Socket,)| {
        Ok((family(store.data().network.view(socket.rep()).is_ipv6),))
    })?;
    tcp.func_wrap("[method]tcp-socket.local-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = store.data().network.view(socket.rep());
        let actual = store.data_mut().sockets().local_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.local_address(actual.into()))))
    })?;
    tcp.func_wrap("[method]tcp-socket.remote-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = store.data().network.view(socket.rep());
        let actual = store.data_mut().sockets().remote_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.remote_address(actual.into()))))
    })
}

fn create(state: &mut InstanceState, requested: IpAddressFamily) -> SocketResult<Socket> {
    let record = state.network.new_socket(Protocol::Tcp, requested == IpAddressFamily::Ipv6)?;
    let socket = create_host_socket(state, record.view.host_is_ipv6())?;

    state.network.sockets.insert(socket.rep(), record);
    Ok(socket)
}

fn create_host_socket(state: &mut InstanceState, is_ipv6: bool) -> SocketResult<Socket> {
    state.sockets().create_tcp_socket(family(is_ipv6))
}

async fn start_bind(state: &mut InstanceState, (socket, network, requested): AddressParams) -> SocketResult<()> {
    let requested = SocketAddr::from(requested);
    let address = state.network.bind_address(socket.rep(), Protocol::Tcp, requested)?;

    state.sockets().start_bind(borrow(&socket), network, address.into()).await?;
    state.network.update_view(socket.rep(), |view| view.record_bind(requested));
    Ok(())
}

async fn start_connect(state: &mut InstanceState, (socket, network, requested): AddressParams) -> SocketResult<()> {
    let requested = SocketAddr::from(requested);
    let pod = state.network.pod.clone();
    let destination = state.network.destination(socket.rep(), Protocol::Tcp, requested)?;
    pod.prepare_route(requested).await;

    if state.sockets().local_address(borrow(&socket)).is_err() {
        if state.sockets().address_family(borrow(&socket)).is_ok_and(|host| host != family(destination.is_ipv6())) {
            change_family(state, &socket, destination.is_ipv6())?;
        }
        if let Some(source) = pod.dialer.policy.source_address(destination) {
            state.sockets().start_bind(borrow(&socket), borrow(&network), source.into()).await?;
            state.sockets().finish_bind(borrow(&socket))?;
            state.network.update_view(socket.rep(), |view| view.record_implicit_bind(requested));
        }
    }

    state.sockets().start_connect(borrow(&socket), network, destination.into())?;
    state.network.update_view(socket.rep(), |view| view.record_peer(requested, destination));
    Ok(())
}

fn accept(
    state: &mut InstanceState,
    listener: Socket,
) -> SocketResult<(Socket, Resource<DynInputStream>, Resource<DynOutputStream>)> {
    let view = state.network.view(listener.rep());
    let accepted = state.sockets().accept(listener)?;

    state.network.insert_accepted(accepted.0.rep(), view);
    Ok(accepted)
}

/// Replaces an unbound host socket, for a connection in the other IP family. Keep-alive and the hop limit carry over.
fn change_family(state: &mut InstanceState, socket: &Socket, is_ipv6: bool) -> SocketResult<()> {
    let mut sockets = state.sockets();
    let enabled = sockets.keep_alive_enabled(borrow(socket))?;
    let idle_time = sockets.keep_alive_idle_time(borrow(socket))?;
    let interval = sockets.keep_alive_interval(borrow(socket))?;
    let count = sockets.keep_alive_count(borrow(socket))?;
    let hop_limit = sockets.hop_limit(borrow(socket))?;

    let replacement = create_host_socket(state, is_ipv6)?;
    replace(&mut state.table, socket, replacement)?;

    let mut sockets = state.sockets();
    sockets.set_keep_alive_enabled(borrow(socket), enabled)?;
    sockets.set_keep_alive_idle_time(borrow(socket), idle_time)?;
    sockets.set_keep_alive_interval(borrow(socket), interval)?;
    sockets.set_keep_alive_count(borrow(socket), count)?;
    sockets.set_hop_limit(borrow(socket), hop_limit)
}
