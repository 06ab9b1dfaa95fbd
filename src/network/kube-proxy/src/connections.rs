//! Counts a Service's TCP connections on request, from the kernel's tables.
//!
//! The proxy cannot count open connections itself: it never sees translated ones, nor the end of one that it handed to the runtime.

use std::{
    collections::HashSet,
    fs::File,
    io::{self, BufRead, BufReader, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use cluster_network::{Datapath, node::LINK_LOCAL_IPV4};
use futures::{FutureExt, future::BoxFuture};
use nftables::conntrack;
use service_traffic::{ConnectionCounter, Connections, ServiceName};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::spawn_blocking,
    time::sleep,
};

use crate::{kernel, model::Frontend};

/// How long the queries for all Services share one scan of the kernel's table.
const SCAN_LIFETIME: Duration = Duration::from_secs(1);
/// `ESTABLISHED`, `SYN_RECV` and `CLOSE_WAIT` in `/proc/net/tcp`.
const OPEN_SOCKET_STATES: [&str; 3] = ["01", "03", "08"];

/// A request to the reconcile loop for the TCP frontends of a Service.
pub type FrontendQuery = (ServiceName, oneshot::Sender<Vec<Arc<Frontend>>>);

pub struct Counter {
    datapath: Datapath,
    queries: mpsc::Sender<FrontendQuery>,
    last_scan: Arc<Mutex<Option<Arc<Scan>>>>,
}

/// The open connections of the node.
enum Scan {
    /// Conntrack entries sorted by destination port, and the IPs that serve node ports.
    Flows(Vec<conntrack::Flow>, HashSet<IpAddr>),
    /// The sorted local addresses of sockets.
    Sockets(Vec<SocketAddr>),
}

impl Counter {
    pub fn new(datapath: Datapath, queries: mpsc::Sender<FrontendQuery>) -> Self {
        Self { datapath, queries, last_scan: Arc::default() }
    }

    async fn frontends(&self, service: &ServiceName) -> Option<Vec<Arc<Frontend>>> {
        let (reply, frontends) = oneshot::channel();
        self.queries.send((service.clone(), reply)).await.ok()?;
        frontends.await.ok()
    }

    async fn scan(&self, is_exact: bool) -> io::Result<Arc<Scan>> {
        let mut last_scan = self.last_scan.lock().await;
        if let Some(scan) = last_scan.as_ref().filter(|_| !is_exact) {
            return Ok(scan.clone());
        }

        let datapath = self.datapath;
        let scan = Arc::new(spawn_blocking(move || Scan::read(datapath)).await??);
        if last_scan.replace(scan.clone()).is_none() {
            let last_scan = self.last_scan.clone();
            tokio::spawn(async move {
                sleep(SCAN_LIFETIME).await;
                *last_scan.lock().await = None;
            });
        }
        Ok(scan)
    }
}

impl ConnectionCounter for Counter {
    fn count<'a>(&'a self, service: &'a ServiceName, is_exact: bool) -> BoxFuture<'a, io::Result<Connections>> {
        async move {
            let frontends =
                self.frontends(service).await.ok_or_else(|| io::Error::other("the Service proxy has stopped"))?;
            let scan = self.scan(is_exact).await?;
            let open = frontends.iter().map(|frontend| scan.count(frontend) as u64).sum();

            let translated = match self.datapath {
                Datapath::Kernel => spawn_blocking(move || kernel::count_new_connections(&frontends)).await?,
                Datapath::Userspace => Ok(0),
            };
            Ok(Connections { translated: translated.map_err(io::Error::other)?, open })
        }
        .boxed()
    }
}

impl Scan {
    fn read(datapath: Datapath) -> io::Result<Self> {
        if datapath == Datapath::Kernel {
            let mut flows = conntrack::open_tcp_flows().map_err(io::Error::other)?;
            flows.sort_unstable_by_key(|flow| flow.original.destination.port());
            return Ok(Self::Flows(flows, cni::host_ports::node_ips()?));
        }

        let mut addresses = Vec::new();
        for path in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
            let file = match File::open(path) {
                // The kernel has no IPv6.
                Err(error) if error.kind() == ErrorKind::NotFound && path.ends_with('6') => continue,
                file => file?,
            };
            for line in BufReader::new(file).lines() {
                addresses.extend(open_socket(&line?));
            }
        }
        addresses.sort_unstable();
        Ok(Self::Sockets(addresses))
    }

    fn count(&self, frontend: &Frontend) -> usize {
        let address = frontend.key.address;
        match self {
            Self::Sockets(addresses) => equal_range(addresses, &cni::dial_address(address), |address| *address).len(),
            Self::Flows(flows, node_ips) => {
                let is_node_ip =
                    |ip: IpAddr| ip.is_ipv4() == address.is_ipv4() && (ip.is_loopback() || node_ips.contains(&ip));
                let is_frontend = |ip| if frontend.key.is_wildcard() { is_node_ip(ip) } else { ip == address.ip() };
                // The entry of a connection to a Pod that vanished lasts for days.
                let is_served = |server: SocketAddr| {
                    let is_relay = server.ip() == LINK_LOCAL_IPV4 || server.ip().is_loopback();
                    let is_listener = frontend.honors_firewall && is_node_ip(server.ip());
                    is_relay || is_listener || frontend.serving.binary_search(&server).is_ok()
                };

                let flows = equal_range(flows, &address.port(), |flow| flow.original.destination.port());
                flows
                    .iter()
                    .filter(|flow| is_frontend(flow.original.destination.ip()) && is_served(flow.reply.source))
                    .count()
            }
        }
    }
}

fn equal_range<'a, T, K: Ord>(sorted: &'a [T], wanted: &K, key: impl Fn(&T) -> K) -> &'a [T] {
    &sorted[sorted.partition_point(|item| key(item) < *wanted)..sorted.partition_point(|item| key(item) <= *wanted)]
}

/// Returns the local address in a line of `/proc/net/tcp` or `tcp6`, if the connection is open.
fn open_socket(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (ip, port) = fields.nth(1)?.split_once(':')?;
    fields.nth(1).filter(|state| OPEN_SOCKET_STATES.contains(state))?;

    // The IP is printed as 32-bit words in host byte order.
    let mut bytes = [0; 16];
    for (index, word) in bytes.chunks_mut(4).take(ip.len() / 8).enumerate() {
        word.copy_from_slice(&u32::from_str_radix(ip.get(index * 8..index * 8 + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = if ip.len() == 8 { IpAddr::from(*bytes.first_chunk::<4>()?) } else { IpAddr::from(bytes) };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}
