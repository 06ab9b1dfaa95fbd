//! The shadowed functions of `wasi:sockets` 0.2.

mod lookup;
mod tcp;
mod udp;

use wasmtime::{StoreContextMut, component::Linker};
use wasmtime_wasi::p2::bindings::sockets::network::IpAddressFamily;

use crate::instance::InstanceState;

type Store<'a> = StoreContextMut<'a, InstanceState>;

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    tcp::add_to_linker(linker)?;
    udp::add_to_linker(linker)?;
    lookup::add_to_linker(linker)
}

fn family(is_ipv6: bool) -> IpAddressFamily {
    if is_ipv6 { IpAddressFamily::Ipv6 } else { IpAddressFamily::Ipv4 }
}
