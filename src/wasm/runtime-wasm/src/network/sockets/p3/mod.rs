//! The shadowed functions of `wasi:sockets` 0.3.

mod tcp;
mod udp;

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use futures::FutureExt;
use wasmtime::{
    StoreContextMut,
    component::{Accessor, Linker},
};
use wasmtime_wasi::p3::{
    bindings::sockets::{
        ip_name_lookup,
        types::{ErrorCode, IpAddress, IpAddressFamily},
    },
    sockets::{SocketError, SocketResult},
};

use crate::{
    instance::InstanceState,
    network::{address_policy::is_localhost, resolver::LookupError},
};

type Store<'a> = StoreContextMut<'a, InstanceState>;

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    let mut types = linker.instance("wasi:sockets/types@0.3.0")?;
    tcp::add_to_linker(&mut types)?;
    udp::add_to_linker(&mut types)?;

    let mut lookup = linker.instance("wasi:sockets/ip-name-lookup@0.3.0")?;
    lookup.func_wrap_concurrent("resolve-addresses", |accessor, (name,): (String,)| {
        Box::pin(async move { Ok((resolve_addresses(accessor, name).await,)) })
    })
}

async fn resolve_addresses(
    accessor: &Accessor<InstanceState>,
    name: String,
) -> Result<Vec<IpAddress>, ip_name_lookup::ErrorCode> {
    match accessor.with(|mut access| access.data_mut().network.lookup(name)).await {
        Ok(ips) => Ok(ips.into_iter().map(IpAddress::from).collect()),
        Err(LookupError::InvalidName) => Err(ip_name_lookup::ErrorCode::InvalidArgument),
        Err(LookupError::NotFound) => Err(ip_name_lookup::ErrorCode::NameUnresolvable),
        Err(LookupError::Unavailable) => Err(ip_name_lookup::ErrorCode::TemporaryResolverFailure),
    }
}

/// Rejects IPv4-mapped `localhost`, as WASI requires. wasmtime cannot, because it only sees the translated address.
///
/// Other IPv4-mapped addresses are valid, because an IPv6 socket reports its peers in that form.
fn check_not_mapped(address: SocketAddr) -> SocketResult<()> {
    let is_mapped = address.ip() != address.ip().to_canonical();
    check_argument(!(is_mapped && is_localhost(address.ip())))
}

fn check_remote(address: SocketAddr) -> SocketResult<()> {
    check_not_mapped(address)?;
    check_argument(!address.ip().is_unspecified() && address.port() != 0)
}

fn check_unicast(address: SocketAddr) -> SocketResult<()> {
    let ip = address.ip().to_canonical();
    check_argument(!ip.is_multicast() && !matches!(ip, IpAddr::V4(ip) if ip.is_broadcast()))
}

fn check_argument(is_valid: bool) -> SocketResult<()> {
    if is_valid { Ok(()) } else { Err(ErrorCode::InvalidArgument.into()) }
}

/// Runs one of wasmtime's functions that is async only because of the address check, which waits only for UDP destinations.
fn complete<T>(call: impl Future<Output = SocketResult<T>>) -> SocketResult<T> {
    call.now_or_never().unwrap_or_else(|| Err(SocketError::trap(wasmtime::format_err!("socket address check blocked"))))
}

fn family(is_ipv6: bool) -> IpAddressFamily {
    if is_ipv6 { IpAddressFamily::Ipv6 } else { IpAddressFamily::Ipv4 }
}

/// WASI 0.3 has no error code for `EMFILE`.
fn socket_error(error: io::Error) -> SocketError {
    match ErrorCode::from(&error) {
        ErrorCode::Other(_) => ErrorCode::Other(Some(error.to_string())).into(),
        code => code.into(),
    }
}
