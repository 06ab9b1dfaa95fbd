//! `wasi:sockets` of 2023. The options that 0.2.0 dropped, and October's UDP without streams, fail with `not-supported`.

use wasmtime::component::{ComponentType, Lift, LinkerInstance, Lower, Resource};
use wasmtime_wasi::{
    p2::{
        Network, SocketResult,
        bindings::sockets::{
            network::{ErrorCode, IpAddressFamily, IpSocketAddress},
            tcp::{HostTcpSocket, TcpSocket},
            udp::UdpSocket,
        },
    },
    sockets::WasiSocketsView,
};

use super::{function, split_trap};
use crate::CompatView;

type Reply<V> = wasmtime::Result<Result<V, ErrorCode>>;

#[derive(ComponentType, Lift, Lower)]
#[component(record)]
struct Datagram {
    data: Vec<u8>,
    #[component(name = "remote-address")]
    remote_address: IpSocketAddress,
}

pub(super) fn define_lookup<T: CompatView>(lookup: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    type Params = (Resource<Network>, String, Option<IpAddressFamily>, bool);
    function(lookup, "resolve-addresses", |state, (network, name, family, _include_unavailable): Params| {
        if family.is_some() { unsupported() } else { reply(state.resolve_addresses(network, name)) }
    })
}

pub(super) fn define_tcp<T: CompatView>(tcp: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    function(tcp, "[method]tcp-socket.keep-alive", |state, (socket,)| {
        reply(state.sockets().keep_alive_enabled(socket))
    })?;
    function(tcp, "[method]tcp-socket.set-keep-alive", |state, (socket, value)| {
        reply(state.sockets().set_keep_alive_enabled(socket, value))
    })?;
    function(tcp, "[method]tcp-socket.unicast-hop-limit", |state, (socket,)| reply(state.sockets().hop_limit(socket)))?;
    function(tcp, "[method]tcp-socket.set-unicast-hop-limit", |state, (socket, value)| {
        reply(state.sockets().set_hop_limit(socket, value))
    })?;

    define_dropped_option::<T, TcpSocket>(tcp, "tcp-socket", "no-delay")?;
    define_dropped_option::<T, TcpSocket>(tcp, "tcp-socket", "ipv6-only")
}

pub(super) fn define_udp<T: CompatView>(udp: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    type Socket = Resource<UdpSocket>;
    function(udp, "[method]udp-socket.start-connect", |_, _: (Socket, Resource<Network>, IpSocketAddress)| {
        unsupported::<()>()
    })?;
    function(udp, "[method]udp-socket.finish-connect", |_, _: (Socket,)| unsupported::<()>())?;
    function(udp, "[method]udp-socket.receive", |_, _: (Socket, u64)| unsupported::<Vec<Datagram>>())?;
    function(udp, "[method]udp-socket.send", |_, _: (Socket, Vec<Datagram>)| unsupported::<u64>())?;

    define_dropped_option::<T, UdpSocket>(udp, "udp-socket", "ipv6-only")
}

fn define_dropped_option<T: CompatView, S: 'static>(
    instance: &mut LinkerInstance<'_, T>,
    resource: &str,
    option: &str,
) -> wasmtime::Result<()> {
    function(instance, &format!("[method]{resource}.{option}"), |_, _: (Resource<S>,)| unsupported::<bool>())?;
    function(instance, &format!("[method]{resource}.set-{option}"), |_, _: (Resource<S>, bool)| unsupported::<()>())
}

fn reply<V>(result: SocketResult<V>) -> Reply<V> {
    split_trap(result, |error| error.downcast())
}

fn unsupported<V>() -> Reply<V> {
    Ok(Err(ErrorCode::NotSupported))
}
