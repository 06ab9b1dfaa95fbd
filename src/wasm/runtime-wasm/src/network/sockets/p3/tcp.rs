//! The `tcp-socket` resource.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::sync::oneshot;
use wasmtime::{
    AsContextMut,
    component::{
        Access, Accessor, FutureConsumer, FutureReader, LinkerInstance, Resource, ResourceType, Source, StreamReader,
    },
};
use wasmtime_wasi::{
    WasiCtxBuilder,
    p3::{
        bindings::sockets::types::{
            ErrorCode, HostTcpSocket, HostTcpSocketWithStore, IpAddressFamily, IpSocketAddress,
        },
        sockets::{SocketError, SocketResult},
    },
    sockets::{TcpSocket, WasiSockets, WasiSocketsCtxView, WasiSocketsView},
};

use super::{Store, check_not_mapped, check_remote, check_unicast, complete, family, socket_error};
use crate::{
    instance::InstanceState,
    linking::to_wit,
    network::{
        socket_limit::SocketPermit,
        sockets::{Protocol, borrow, drop_socket, replace, view::SocketView},
    },
};

type Socket = Resource<TcpSocket>;
type AddressParams = (Socket, IpSocketAddress);
/// Resolves when a send or receive stream has closed.
type StreamResult = FutureReader<Result<(), ErrorCode>>;
type ResultSender = oneshot::Sender<Result<(), ErrorCode>>;

#[inline]
pub(super) fn add_to_linker(types: &mut LinkerInstance<'_, InstanceState>) -> wasmtime::Result<()> {
    types.resource("tcp-socket", ResourceType::host::<TcpSocket>(), |mut store, socket| {
        view(store.data_mut(), &Resource::new_borrow(socket));
        drop_socket::<TcpSocket>(store.data_mut(), socket)
    })?;
    types.func_wrap("[static]tcp-socket.create", |mut store: Store<'_>, (family,): (IpAddressFamily,)| {
        to_wit(create(store.data_mut(), family))
    })?;
    types.func_wrap("[method]tcp-socket.bind", |mut store: Store<'_>, (socket, address): AddressParams| {
        to_wit(bind(store.data_mut(), &socket, address.into()))
    })?;
    types.func_wrap_concurrent("[method]tcp-socket.connect", |accessor, (socket, address): AddressParams| {
        Box::pin(async move { to_wit(connect(accessor, socket, address.into()).await) })
    })?;
    types.func_wrap("[method]tcp-socket.listen", |store: Store<'_>, (socket,): (Socket,)| {
        to_wit(listen(store, socket))
    })?;

    types.func_wrap(
        "[method]tcp-socket.send",
        |mut store: Store<'_>, (socket, data): (Socket, StreamReader<u8>)| {
            let result = WasiSockets::send(access(&mut store), borrow(&socket), data)?;
            Ok((hold_permit(store, &socket, result)?,))
        },
    )?;
    types.func_wrap("[method]tcp-socket.receive", |mut store: Store<'_>, (socket,): (Socket,)| {
        let (data, result) = WasiSockets::receive(access(&mut store), borrow(&socket))?;
        Ok(((data, hold_permit(store, &socket, result)?),))
    })?;

    types.func_wrap("[method]tcp-socket.get-address-family", |mut store: Store<'_>, (socket,): (Socket,)| {
        Ok((family(view(store.data_mut(), &socket).is_ipv6),))
    })?;
    types.func_wrap("[method]tcp-socket.get-local-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = view(store.data_mut(), &socket);
        let actual = store.data_mut().sockets().get_local_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.local_address(actual.into()))))
    })?;
    types.func_wrap("[method]tcp-socket.get-remote-address", |mut store: Store<'_>, (socket,): (Socket,)| {
        let view = view(store.data_mut(), &socket);
        let actual = store.data_mut().sockets().get_remote_address(socket);
        to_wit(actual.map(|actual| IpSocketAddress::from(view.remote_address(actual.into()))))
    })
}

/// Returns the socket's view. wasmtime's listen stream passes connections straight to the guest, so they are recorded on first use.
fn view(state: &mut InstanceState, socket: &Socket) -> SocketView {
    if !state.network.sockets.contains_key(&socket.rep())
        && let Ok(local) = state.sockets().get_local_address(borrow(socket))
        && let Some(listener) = state.network.listeners.get(&listener_key(local.into())).copied()
    {
        state.network.insert_accepted(socket.rep(), listener);
    }
    state.network.view(socket.rep())
}

fn listener_key(host_address: SocketAddr) -> (bool, u16) {
    (host_address.is_ipv6(), host_address.port())
}

fn access<'a>(store: &'a mut Store<'_>) -> Access<'a, InstanceState, WasiSockets> {
    Access::<InstanceState, WasiSockets>::new(store.as_context_mut(), |state| state.sockets())
}

fn create(state: &mut InstanceState, requested: IpAddressFamily) -> SocketResult<Socket> {
    let record = state.network.new_socket(Protocol::Tcp, requested == IpAddressFamily::Ipv6).map_err(socket_error)?;
    let socket = create_host_socket(state, record.view.host_is_ipv6(), Some(record.permit.clone()))?;

    state.network.sockets.insert(socket.rep(), record);
    Ok(socket)
}

/// A listen stream keeps the descriptor open after its socket is dropped. It also keeps the socket's address check, so each socket
/// gets a context of its own whose check owns `permit`.
fn create_host_socket(
    state: &mut InstanceState,
    is_ipv6: bool,
    permit: Option<Arc<SocketPermit>>,
) -> SocketResult<Socket> {
    let mut builder = WasiCtxBuilder::new();
    state.network.configure_sockets(&mut builder, permit);
    let mut wasi = builder.build();

    let mut sockets = WasiSocketsCtxView { ctx: wasi.sockets(), table: &mut state.table };
    sockets.create(family(is_ipv6))
}

fn bind(state: &mut InstanceState, socket: &Socket, requested: SocketAddr) -> SocketResult<()> {
    check_not_mapped(requested)?;
    check_unicast(requested)?;
    view(state, socket);
    let address = state.network.bind_address(socket.rep(), Protocol::Tcp, requested).map_err(socket_error)?;

    complete(state.sockets().bind(borrow(socket), address.into()))?;
    state.network.update_view(socket.rep(), |view| view.record_bind(requested));
    Ok(())
}

async fn connect(accessor: &Accessor<InstanceState>, socket: Socket, requested: SocketAddr) -> SocketResult<()> {
    check_remote(requested)?;
    check_unicast(requested)?;
    let (pod, destination) = accessor.with(|mut access| {
        let state = access.data_mut();
        prepare_connect(state, &socket, requested).map(|destination| (state.network.pod.clone(), destination))
    })?;
    pod.prepare_route(requested).await;

    let sockets = accessor.with_getter::<WasiSockets>(InstanceState::sockets);
    WasiSockets::connect(&sockets, borrow(&socket), destination.into()).await?;
    accessor.with(|mut access| {
        access.data_mut().network.update_view(socket.rep(), |view| view.record_peer(requested, destination));
    });
    Ok(())
}

/// Translates the destination, and gives an unbound socket the source address or family that it requires.
fn prepare_connect(state: &mut InstanceState, socket: &Socket, requested: SocketAddr) -> SocketResult<SocketAddr> {
    view(state, socket);
    let destination = state.network.destination(socket.rep(), Protocol::Tcp, requested).map_err(socket_error)?;

    if state.sockets().get_local_address(borrow(socket)).is_err() {
        if state.sockets().get_address_family(borrow(socket)).is_ok_and(|host| host != family(destination.is_ipv6())) {
            change_family(state, socket, destination.is_ipv6())?;
        }
        if let Some(source) = state.network.pod.dialer.policy.source_address(destination) {
            complete(state.sockets().bind(borrow(socket), source.into()))?;
            state.network.update_view(socket.rep(), |view| view.record_implicit_bind(requested));
        }
    }
    Ok(destination)
}

fn listen(mut store: Store<'_>, socket: Socket) -> SocketResult<StreamReader<Socket>> {
    let state = store.data_mut();
    if let Some(address) = state.network.implicit_bind_address(socket.rep())
        && state.sockets().get_local_address(borrow(&socket)).is_err()
    {
        complete(state.sockets().bind(borrow(&socket), address.into()))?;
    }

    let connections = complete(WasiSockets::listen(access(&mut store), borrow(&socket)))?;

    let state = store.data_mut();
    let view = state.network.view(socket.rep());
    let local = state.sockets().get_local_address(socket)?;
    state.network.listeners.insert(listener_key(local.into()), view);
    Ok(connections)
}

/// Replaces an unbound host socket, for a connection in the other IP family. Keep-alive and the hop limit carry over.
fn change_family(state: &mut InstanceState, socket: &Socket, is_ipv6: bool) -> SocketResult<()> {
    let mut sockets = state.sockets();
    let enabled = sockets.get_keep_alive_enabled(borrow(socket))?;
    let idle_time = sockets.get_keep_alive_idle_time(borrow(socket))?;
    let interval = sockets.get_keep_alive_interval(borrow(socket))?;
    let count = sockets.get_keep_alive_count(borrow(socket))?;
    let hop_limit = sockets.get_hop_limit(borrow(socket))?;

    let permit = state.network.sockets.get(&socket.rep()).map(|record| record.permit.clone());
    let replacement = create_host_socket(state, is_ipv6, permit)?;
    replace(&mut state.table, socket, replacement).map_err(SocketError::trap)?;

    let mut sockets = state.sockets();
    sockets.set_keep_alive_enabled(borrow(socket), enabled)?;
    sockets.set_keep_alive_idle_time(borrow(socket), idle_time)?;
    sockets.set_keep_alive_interval(borrow(socket), interval)?;
    sockets.set_keep_alive_count(borrow(socket), count)?;
    sockets.set_hop_limit(borrow(socket), hop_limit)
}

/// Holds the socket's permit until `result` resolves, because the stream keeps the descriptor open after the socket is dropped.
fn hold_permit(mut store: Store<'_>, socket: &Socket, result: StreamResult) -> wasmtime::Result<StreamResult> {
    view(store.data_mut(), socket);
    let Some(record) = store.data().network.sockets.get(&socket.rep()) else { return Ok(result) };

    let (sender, receiver) = oneshot::channel();
    let forwarder = ResultForwarder(Some((sender, record.permit.clone())));
    result.pipe(&mut store, forwarder)?;
    FutureReader::new(&mut store, receiver)
}

struct ResultForwarder(Option<(ResultSender, Arc<SocketPermit>)>);

impl FutureConsumer<InstanceState> for ResultForwarder {
    type Item = Result<(), ErrorCode>;

    fn poll_consume(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        store: Store<'_>,
        mut source: Source<'_, Self::Item>,
        _finish: bool,
    ) -> Poll<wasmtime::Result<()>> {
        let mut result = None;
        source.read(store, &mut result)?;

        if let (Some(result), Some((sender, permit))) = (result, self.0.take()) {
            drop(permit);
            // The guest may have dropped the future.
            _ = sender.send(result);
        }
        Poll::Ready(Ok(()))
    }
}
