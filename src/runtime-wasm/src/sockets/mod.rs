//! `wasi:sockets` under the container's [`AddressPolicy`].
//!
//! The functions that carry addresses are shadowed in the linker; everything else is wasmtime's.
//!
//! Pod IPs are IPv4, and WASI's IPv6 sockets are IPv6-only. An IPv6 socket that binds `[::]` or connects to `[::1]` is therefore
//! replaced by an IPv4 socket under the same handle. The guest then sees IPv4-mapped addresses, as on a dual-stack socket.

mod lookup;
mod tcp;
mod udp;
mod udp_peers;

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
};

pub(crate) use lookup::NameLookupView;
pub(crate) use udp_peers::UdpPeers;
use wasmtime::component::{Linker, Resource, ResourceTable};
use wasmtime_wasi::p2::{
    SocketError,
    bindings::sockets::{
        ip_name_lookup,
        network::{ErrorCode, IpAddressFamily, IpSocketAddress},
    },
};

use crate::{address_policy::AddressPolicy, guest::Guest};

/// Shadows wasmtime's implementations in `linker`.
pub(crate) fn shadow(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    linker.allow_shadowing(true);
    tcp::shadow(linker)?;
    udp::shadow(linker)?;
    ip_name_lookup::add_to_linker::<Guest, lookup::NameLookup>(linker, Guest::names)?;
    linker.allow_shadowing(false);
    Ok(())
}

/// How the sockets and datagram streams of one instance appear to the guest, by resource table index.
///
/// Indexes are reused, so every function that creates a socket or a datagram stream overwrites its entry.
#[derive(Debug, Default)]
pub(crate) struct SocketViews(HashMap<u32, SocketView>);

#[derive(Debug, Clone, Copy)]
struct SocketView {
    /// The family that the guest requested.
    family: IpAddressFamily,
    /// The non-zero port that the guest bound.
    port: Option<u16>,
}

impl SocketViews {
    fn insert<T>(&mut self, resource: &Resource<T>, family: IpAddressFamily) {
        self.0.insert(resource.rep(), SocketView { family, port: None });
    }

    fn get<T>(&self, resource: &Resource<T>) -> SocketView {
        self.0.get(&resource.rep()).copied().unwrap_or(SocketView { family: IpAddressFamily::Ipv4, port: None })
    }

    fn set_port<T>(&mut self, socket: &Resource<T>, port: u16) {
        self.0.entry(socket.rep()).and_modify(|view| view.port = Some(port).filter(|port| *port != 0));
    }
}

impl SocketView {
    fn remote_address(self, policy: AddressPolicy, actual: IpSocketAddress) -> IpSocketAddress {
        let mut address = policy.guest_address(actual.into());
        if let (IpAddressFamily::Ipv6, IpAddr::V4(ip)) = (self.family, address.ip()) {
            address.set_ip(ip.to_ipv6_mapped().into());
        }
        address.into()
    }

    fn local_address(self, policy: AddressPolicy, actual: IpSocketAddress) -> IpSocketAddress {
        let mut address = SocketAddr::from(self.remote_address(policy, actual));
        address.set_port(self.port.unwrap_or(address.port()));
        address.into()
    }

    /// Rejects an address of another family than the guest's socket has.
    fn check_family(self, address: IpSocketAddress) -> Result<SocketAddr, SocketError> {
        let address = SocketAddr::from(address);
        if address.is_ipv6() != (self.family == IpAddressFamily::Ipv6) {
            return Err(ErrorCode::InvalidArgument.into());
        }
        Ok(address)
    }
}

/// Translates the address of a bind.
///
/// Servers often bind both `0.0.0.0:PORT` and `[::]:PORT`, which translate to the same address. The first socket receives all
/// traffic, and the second is parked on an ephemeral port.
fn bind_address<T: 'static>(
    guest: &Guest,
    socket: &Resource<T>,
    requested: IpSocketAddress,
) -> Result<SocketAddr, SocketError> {
    let view = guest.socket_views.get(socket);
    let requested = view.check_family(requested)?;
    let mut address = guest.address_policy().bind_address(requested).ok_or(ErrorCode::AddressNotBindable)?;

    let is_twin = |(index, other): (&u32, &SocketView)| {
        other.port == Some(requested.port())
            && other.family != view.family
            && guest.table.get(&Resource::<T>::new_borrow(*index)).is_ok()
    };
    if guest.address_policy() != AddressPolicy::Unconfined && guest.socket_views.0.iter().any(is_twin) {
        address.set_port(0);
    }
    Ok(address)
}

/// Moves `replacement` to the handle of `socket`, and closes the socket that was there.
fn replace<T: Send + 'static>(
    table: &mut ResourceTable,
    socket: &Resource<T>,
    replacement: Resource<T>,
) -> Result<(), SocketError> {
    let replacement = table.delete(replacement)?;
    *table.get_mut(socket)? = replacement;
    Ok(())
}

fn borrow<T: 'static>(resource: &Resource<T>) -> Resource<T> {
    Resource::new_borrow(resource.rep())
}

/// Converts to WIT's `result<T, error-code>`, or to a trap.
fn to_wit<T>(result: Result<T, SocketError>) -> wasmtime::Result<(Result<T, ErrorCode>,)> {
    match result {
        Ok(value) => Ok((Ok(value),)),
        Err(error) => Ok((Err(error.downcast()?),)),
    }
}

fn namespace_error(error: &std::io::Error) -> SocketError {
    tracing::error!(%error, "failed to create a guest socket in the Pod's network namespace");
    ErrorCode::Unknown.into()
}
