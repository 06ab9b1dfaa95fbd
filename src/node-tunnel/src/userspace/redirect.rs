//! Kernel rules that capture the traffic of the host and its Pods to Pod IPs on other hosts.
//!
//! ```text
//!   table inet coracle-tunnel-NODE {
//!     chain tcp-prerouting { type nat hook prerouting priority dstnat; ip daddr BLOCK tcp dnat to 127.0.0.1:TCP_PORT }
//!     chain tcp-output     { type nat hook output     priority -100;   ip daddr BLOCK tcp dnat to 127.0.0.1:TCP_PORT }
//!     chain udp         { type filter hook prerouting priority mangle; ip daddr BLOCK udp tproxy to 127.0.0.1:UDP_PORT }
//!   }
//! ```
//!
//! The original destination of a connection is in `SO_ORIGINAL_DST`, which UDP lacks. UDP uses TPROXY instead, which leaves the
//! packet unchanged and no conntrack entry that could outlive the agent. The host's own datagrams also pass the prerouting hook,
//! because their destination is a loopback address.

use std::{
    io::{self, IoSliceMut},
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsRawFd,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use cluster_network::{Problem, ProblemKind};
use ipnet::IpNet;
use nftables::{Chain, Field, Hook, Protocol, Rule, Table, priority};
use nix::{
    libc::sockaddr_in,
    sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, setsockopt, sockopt},
};
use rustix::net::sockopt::ip_original_dst;
use tokio::{
    io::Interest,
    net::{TcpListener, UdpSocket},
    time::sleep,
};

use super::on_demand::Listeners;
use crate::capsule::DATAGRAM_BYTES_MAX;

const PROBLEM_KEY: &str = "node-tunnel/redirect";
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Keeps the table name below the kernel's limit of 256 bytes.
const NODE_NAME_CHARS_MAX: usize = 200;

#[derive(Debug, thiserror::Error)]
enum RedirectError {
    #[error("failed to open the redirect's sockets: {0}")]
    Sockets(#[from] io::Error),
    #[error(transparent)]
    Rules(#[from] nftables::Error),
    #[error("UDP requires TPROXY (CONFIG_NFT_TPROXY): {0}")]
    UdpRule(#[source] nftables::Error),
}

impl RedirectError {
    fn is_unprivileged(&self) -> bool {
        match self {
            Self::Sockets(error) => error.kind() == io::ErrorKind::PermissionDenied,
            Self::Rules(error) | Self::UdpRule(error) => matches!(error, nftables::Error::PermissionDenied),
        }
    }
}

/// Maintains the rules until the agent stops, and then deletes them. If they cannot be installed, serves the Wasm guests' listener
/// requests at `guest_socket` instead.
pub async fn run(listeners: Arc<Listeners>, guest_socket: PathBuf) {
    let context = listeners.tunnel().context.clone();
    // Several agents can share a host.
    let name = format!("coracle-tunnel-{:.NODE_NAME_CHARS_MAX$}", context.node_name);
    let mut redirect = Redirect { listeners, table: Table::new(&name), name, targets: None };

    redirect.delete_table().await;
    context.tasks.stopping().run_until_cancelled(redirect.reconcile(guest_socket)).await;
    redirect.delete_table().await;
}

struct Redirect {
    listeners: Arc<Listeners>,
    name: String,
    table: Table,
    /// The TCP and UDP addresses that receive the traffic. They are bound when the first remote block appears.
    targets: Option<(SocketAddr, SocketAddr)>,
}

impl Redirect {
    async fn reconcile(&mut self, guest_socket: PathBuf) {
        let mut context = self.listeners.tunnel().context.clone();
        let mut guest_socket = Some(guest_socket);

        loop {
            let blocks: Vec<_> = context.nodes.borrow_and_update().tunnelled_blocks().collect();
            let result = self.apply(&blocks).await;
            if let Some(socket) = guest_socket.take_if(|_| result.is_err()) {
                context.tasks.spawn("tunnel-guests", self.listeners.clone().serve_guests(socket));
            }

            match &result {
                Ok(()) => context.problems.clear(PROBLEM_KEY),
                Err(error) if error.is_unprivileged() => {
                    return tracing::info!(
                        "without CAP_NET_ADMIN, only Wasm guests can reach Pod IPs on other nodes directly"
                    );
                }
                Err(error) => context.problems.set(PROBLEM_KEY, problem(error)),
            }

            tokio::select! {
                Ok(()) = context.nodes.changed() => {}
                () = self.table.drifted() => {}
                () = sleep(RETRY_INTERVAL), if result.is_err() => {}
            }
        }
    }

    async fn apply(&mut self, blocks: &[IpNet]) -> Result<(), RedirectError> {
        let (tcp, udp) = match self.targets {
            Some(targets) => targets,
            None if blocks.is_empty() => return Ok(()),
            None => *self.targets.insert(listen(&self.listeners).await?),
        };
        let matching = |protocol: Protocol| {
            blocks.iter().map(move |block| Rule::new().in_cidr(Field::Daddr, *block).equal(Field::Protocol, protocol))
        };

        for (chain, hook) in [("tcp-prerouting", Hook::Prerouting), ("tcp-output", Hook::Output)] {
            self.table.set_chain(
                chain,
                Chain::nat(hook, priority::DSTNAT, matching(Protocol::Tcp).map(|rule| rule.dnat(tcp))),
            );
        }
        let rules = matching(Protocol::Udp).map(|rule| rule.tproxy(udp));
        self.table.set_chain("udp", Chain::filter(Hook::Prerouting, priority::MANGLE, rules));
        let Err(error) = self.table.commit().await else { return Ok(()) };

        // TCP must keep working on a kernel without TPROXY.
        self.table.remove_chain("udp");
        self.table.commit().await?;
        Err(RedirectError::UdpRule(error))
    }

    async fn delete_table(&mut self) {
        if nftables::table_names().is_ok_and(|names| names.contains(&self.name))
            && let Err(error) = self.table.delete().await
        {
            tracing::warn!(%error, table = self.name, "failed to delete the redirect rules");
        }
    }
}

fn problem(error: &RedirectError) -> Problem {
    let message = format!("Linux Pods and the host cannot reach Pod IPs on other nodes directly: {error}");
    Problem { kind: ProblemKind::NetworkDegraded, reason: "TunnelRedirectFailed", message, object: None }
}

/// Starts serving redirected traffic, and returns the TCP and UDP addresses.
async fn listen(listeners: &Arc<Listeners>) -> io::Result<(SocketAddr, SocketAddr)> {
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    setsockopt(&udp, sockopt::IpTransparent, &true)?;
    setsockopt(&udp, sockopt::Ipv4OrigDstAddr, &true)?;
    let targets = (tcp.local_addr()?, udp.local_addr()?);

    let tunnel = listeners.tunnel().clone();
    let tasks = tunnel.context.tasks.clone();
    let serve_tcp = net_utils::accept(tcp, move |client, _| {
        if let Ok(pod) = ip_original_dst(&client) {
            tunnel.spawn_forward_tcp(client, pod.into());
        }
    });
    tasks.spawn("tunnel-redirect-tcp", serve_tcp);
    tasks.spawn("tunnel-redirect-udp", serve_udp(udp, listeners.clone()));
    Ok(targets)
}

async fn serve_udp(socket: UdpSocket, listeners: Arc<Listeners>) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        match socket.async_io(Interest::READABLE, || receive(&socket, &mut buffer)).await {
            Ok((length, client, pod)) => listeners.forward_udp(&buffer[..length], client, pod),
            Err(error) => tracing::debug!(%error, "failed to receive a redirected datagram"),
        }
        tokio::task::consume_budget().await;
    }
}

/// Returns the length of a datagram, its source and its original destination.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr, SocketAddr)> {
    let (mut buffers, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(sockaddr_in));
    let message = recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())?;

    let destination = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4OrigDstAddr(address) => Some(SockaddrIn::from(address)),
        _ => None,
    });
    let (source, destination) = message.address.zip(destination).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, SocketAddr::V4(source.into()), SocketAddr::V4(destination.into())))
}
