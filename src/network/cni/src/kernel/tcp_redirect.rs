//! Delivers the TCP connections to a set of addresses to one listener, with nftables `tproxy`.
//!
//! Packets are not changed, so an accepted socket has the address that the client connected to. Any other address is
//! unaffected: it can be bound as usual, and refuses connections if it is not. A wildcard listener would offer neither.
//!
//! The runtime redirects the addresses of HTTP containers in the shared Wasm namespace to one listener per IP family, which
//! dispatches on the connection's local address.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::fd::AsRawFd,
};

use netlink::{Connection, NETLINK_NETFILTER};
use nftables::{Chain, Data, Family, Field, Hook, Protocol, Rule, SetSpec, Table, priority};
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt};

use crate::{Namespace, NetworkError, error::failed, veth};

const SET: &str = "addresses";

/// The redirected addresses of one IP family in a namespace. A change takes tens of microseconds.
#[derive(Debug)]
pub struct TcpRedirect {
    table: Table,
    connection: Connection,
}

impl TcpRedirect {
    /// Prepares an empty redirect in `namespace` to `listener`, or else to a new non-blocking listener, which it returns. An earlier
    /// redirect stays in effect until the first commit.
    ///
    /// # Errors
    /// Fails if a socket cannot be opened.
    pub fn new(
        namespace: &Namespace,
        is_ipv6: bool,
        listener: Option<TcpListener>,
    ) -> Result<(Self, TcpListener), NetworkError> {
        let (loopback, name): (IpAddr, _) = match is_ipv6 {
            true => (Ipv6Addr::LOCALHOST.into(), "coracle-http6"),
            false => (Ipv4Addr::LOCALHOST.into(), "coracle-http4"),
        };
        let (listener, connection) = veth::inside(namespace, || {
            let listener = listener
                .map_or_else(|| listen_transparently(loopback), Ok)
                .map_err(failed("open a transparent listener"))?;
            Ok((listener, Connection::open(NETLINK_NETFILTER).map_err(failed("open a netfilter socket"))?))
        })?;
        let target = listener.local_addr().map_err(failed("get the address of a listener"))?;

        let key = [Field::Daddr(Family::of(loopback)), Field::Dport];
        let rule = Rule::new().equal(Field::Protocol, Protocol::Tcp).in_set(&key, SET).tproxy(target);
        let mut table = Table::new(name);
        table.define_set(SET, SetSpec::set(&key));
        table.set_chain("prerouting", Chain::filter(Hook::Prerouting, priority::MANGLE, [rule]));

        Ok((Self { table, connection }, listener))
    }

    /// Like [`Self::insert`], but takes effect with the next commit.
    pub fn stage(&mut self, address: SocketAddr) {
        self.table.insert(SET, address.into(), Data::None);
    }

    /// Redirects new connections to `address`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the change.
    pub fn insert(&mut self, address: SocketAddr) -> Result<(), NetworkError> {
        self.stage(address);
        self.commit().inspect_err(|_| self.table.remove(SET, &address.into()))
    }

    /// Undoes [`Self::insert`]. Established connections continue.
    ///
    /// # Errors
    /// Fails if the kernel rejects the change. It is retried with the next one.
    pub fn remove(&mut self, address: SocketAddr) -> Result<(), NetworkError> {
        self.table.remove(SET, &address.into());
        self.commit()
    }

    /// Puts all changes into effect at once.
    ///
    /// # Errors
    /// Fails with [`NetworkError::Nftables`] if the kernel lacks `CONFIG_NFT_TPROXY`.
    pub fn commit(&mut self) -> Result<(), NetworkError> {
        Ok(self.table.commit_blocking(&mut self.connection)?)
    }
}

fn listen_transparently(ip: IpAddr) -> io::Result<TcpListener> {
    let family = if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let listener = socket::socket(family, SockType::Stream, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&listener, sockopt::IpTransparent, &true)?;
    // Accepted sockets inherit this. Without it, they would keep their address from being bound during TIME_WAIT.
    setsockopt(&listener, sockopt::ReuseAddr, &true)?;

    socket::bind(listener.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(ip, 0)))?;
    socket::listen(&listener, Backlog::MAXALLOWABLE)?;
    Ok(listener.into())
}
