//! The shadowed functions of `wasi:sockets/tcp` and `tcp-create-socket`.

use std::net::SocketAddr;

use wasmtime::{
    StoreContextMut,
    component::{Linker, Resource},
};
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

use super::{bind_address, borrow, namespace_error, replace, to_wit};
use crate::guest::Guest;

type Store<'a> = StoreContextMut<'a, Guest>;
type Socket = Resource<TcpSocket>;
type AddressParams = (Socket, Resource<Network>, IpSocketAddress);

pub(super) fn shadow(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    let mut factory = linker.instance("wasi:sockets/tcp-create-socket@0.2.12")?;
    factory.func_wrap_async("create-tcp-socket", |mut store: Store<'_>, (family,): (IpAddressFamily,)| {
        Box::new(async move { to_wit(create(store.data_mut(), family).await) })
    })?;

    let mut tcp = linker.instance("wasi:sockets/tcp@0.2.12")?;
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
        Ok((store.data().socket_views.get(&socket).family,))
    })?;

    tcp.func_wrap("[method]tcp-socket.local-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let guest = store.data_mut();
        let (view, policy) = (guest.socket_views.get(&socket), guest.address_policy());
        to_wit(guest.sockets().local_address(socket).map(|actual| view.local_address(policy, actual)))
    })?;

    tcp.func_wrap("[method]tcp-socket.remote-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let guest = store.data_mut();
        let (view, policy) = (guest.socket_views.get(&socket), guest.address_policy());
        to_wit(guest.sockets().remote_address(socket).map(|actual| view.remote_address(policy, actual)))
    })
}

/// Creates the socket in the Pod's network namespace.
async fn create(guest: &mut Guest, family: IpAddressFamily) -> SocketResult<Socket> {
    let network = guest.network();
    let created = network.drive(async { guest.sockets().create_tcp_socket(family) }).await;
    let socket = created.map_err(|error| namespace_error(&error))??;

    guest.socket_views.insert(&socket, family);
    Ok(socket)
}

async fn start_bind(guest: &mut Guest, (socket, network, requested): AddressParams) -> SocketResult<()> {
    let address = bind_address(guest, &socket, requested)?;
    match_family(guest, &socket, address).await?;

    guest.sockets().start_bind(borrow(&socket), network, address.into()).await?;
    guest.socket_views.set_port(&socket, SocketAddr::from(requested).port());
    Ok(())
}

async fn start_connect(guest: &mut Guest, (socket, network, requested): AddressParams) -> SocketResult<()> {
    let policy = guest.address_policy();
    let requested = guest.socket_views.get(&socket).check_family(requested)?;
    let destination = policy.destination(requested);
    guest.network().prepare(requested).await;
    match_family(guest, &socket, destination).await?;

    let mut sockets = guest.sockets();
    if let Some(source) = policy.source_address(destination)
        && sockets.local_address(borrow(&socket)).is_err()
    {
        sockets.start_bind(borrow(&socket), borrow(&network), source.into()).await?;
        sockets.finish_bind(borrow(&socket))?;
    }
    sockets.start_connect(socket, network, destination.into())
}

fn accept(
    guest: &mut Guest,
    listener: Socket,
) -> SocketResult<(Socket, Resource<DynInputStream>, Resource<DynOutputStream>)> {
    let family = guest.socket_views.get(&listener).family;
    let accepted = guest.sockets().accept(listener)?;

    guest.socket_views.insert(&accepted.0, family);
    Ok(accepted)
}

/// Replaces an unbound IPv6 socket by an IPv4 one if `address` is IPv4. Keep-alive settings carry over.
async fn match_family(guest: &mut Guest, socket: &Socket, address: SocketAddr) -> SocketResult<()> {
    let mut sockets = guest.sockets();
    let is_ipv6 = sockets.address_family(borrow(socket)).is_ok_and(|family| family == IpAddressFamily::Ipv6);
    if !is_ipv6 || address.is_ipv6() || sockets.local_address(borrow(socket)).is_ok() {
        return Ok(());
    }

    let enabled = sockets.keep_alive_enabled(borrow(socket))?;
    let idle_time = sockets.keep_alive_idle_time(borrow(socket))?;
    let interval = sockets.keep_alive_interval(borrow(socket))?;
    let count = sockets.keep_alive_count(borrow(socket))?;

    let replacement = create(guest, IpAddressFamily::Ipv4).await?;
    replace(&mut guest.table, socket, replacement)?;

    let mut sockets = guest.sockets();
    sockets.set_keep_alive_enabled(borrow(socket), enabled)?;
    sockets.set_keep_alive_idle_time(borrow(socket), idle_time)?;
    sockets.set_keep_alive_interval(borrow(socket), interval)?;
    sockets.set_keep_alive_count(borrow(socket), count)
}
