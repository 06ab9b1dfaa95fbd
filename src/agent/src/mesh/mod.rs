//! Pods of other machines: whoever dials one here is connected through that machine's kubelet.
//!
//! Pods have loopback addresses, which lead nowhere else. But every node's range of them is known, and so each connection to
//! another machine's range becomes a stream of the one connection that is kept to its kubelet ([`line`]):
//!
//! ```text
//!   Services (kube-proxy) ─────────────────────► Mesh::forward ══ mutual TLS, HTTP/2 ══► kubelet ─► Mesh::connect ─► pod
//!   everybody else, caught by the kernel ([`caught`]) ─┤           CONNECT 127.64.64.5:80
//!   guests, where that may not be ([`asked`]) ─────────┘
//! ```
//!
//! The pod sees its client's own address, which its machine can use as its own. Ranges outside of 127.0.0.0/8 are for
//! routers to know, and nodes that share this machine are reached without all this.

mod asked;
mod caught;
mod line;
mod places;

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    pin::pin,
    sync::Arc,
};

use arc_swap::ArcSwap;
use cni::Range;
use component_base::Tasks;
use futures::{FutureExt, StreamExt, future::BoxFuture};
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, ResourceExt,
    runtime::{WatchStreamExt, watcher, watcher::Event},
};
use kube_proxy::Forwarded;
use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use rustls::ClientConfig;
use tokio::{
    io::copy_bidirectional,
    net::{TcpSocket, TcpStream},
};

use caught::Door;
use line::Line;
use places::{Places, note};

/// The ways between this node's pods and those of other machines.
pub struct Mesh {
    node_name: String,
    tls: Arc<ClientConfig>,
    map: ArcSwap<Map>,
}

/// Where pods are.
#[derive(Default)]
struct Map {
    own: Option<Range>,
    others: Vec<Arc<Line>>,
}

impl Map {
    fn find(&self, pod: IpAddr) -> Option<&Arc<Line>> {
        let IpAddr::V4(pod) = pod else { return None };
        self.others.iter().find(|line| line.range.contains(pod))
    }
}

impl Mesh {
    /// The mesh of the node called `node_name`, which shows itself to others by `tls`. It knows nobody yet.
    pub fn new(node_name: String, tls: Arc<ClientConfig>) -> Arc<Self> {
        Arc::new(Self { node_name, tls, map: ArcSwap::default() })
    }

    /// Learns of nodes until `tasks` stops, and serves whoever dials their pods; guests ask at `socket`.
    pub fn run(self: &Arc<Self>, client: kube::Client, socket: PathBuf, tasks: &Tasks) {
        tasks.spawn("mesh", self.clone().follow(client, socket, tasks.clone()));
    }

    async fn follow(self: Arc<Self>, client: kube::Client, socket: PathBuf, tasks: Tasks) {
        let all = api_client::watcher(Api::<Node>::all(client), watcher::Config::default()).default_backoff();
        let mut changes = pin!(all);
        let (mut places, mut listed) = (Places::new(), Places::new());
        let mut door = Door::Closed;
        while let Some(change) = changes.next().await {
            match change {
                Ok(Event::Init) => listed.clear(),
                Ok(Event::InitApply(node)) => note(&mut listed, &node),
                Ok(Event::InitDone) => places = std::mem::take(&mut listed),
                Ok(Event::Apply(node)) => note(&mut places, &node),
                Ok(Event::Delete(node)) => {
                    places.remove(&node.name_any());
                }
                Err(error) => tracing::warn!(%error, "the watch of nodes failed; it is resumed"),
            }

            if !self.learn(&places) {
                continue;
            }

            let ranges: Vec<_> = self.map.load().others.iter().map(|line| line.range).collect();
            door = door.lead(&self, &ranges, &tasks).await.unwrap_or_else(|error| {
                tracing::info!(%error, "of this node's pods only WebAssembly guests reach other machines' directly");
                tasks.spawn("mesh-guests", asked::serve(self.clone(), socket.clone()));
                Door::Refused
            });
        }
    }

    /// Takes in where pods are; says whether those of other machines are elsewhere than before.
    fn learn(&self, places: &Places) -> bool {
        let known = self.map.load();
        let own = places.get(&self.node_name).map(|place| place.range);
        let others = places.iter().filter(|(name, _)| **name != self.node_name);
        let others: Vec<_> = others.filter_map(|(_, place)| Some((place.range, place.kubelet?))).collect();
        let changed = !others.iter().copied().eq(known.others.iter().map(|line| (line.range, line.kubelet)));
        if changed || own != known.own {
            let line = |(range, kubelet): (Range, SocketAddr)| {
                let kept = known.others.iter().find(|line| (line.range, line.kubelet) == (range, kubelet)).cloned();
                kept.unwrap_or_else(|| Arc::new(Line::new(range, kubelet, self.tls.clone())))
            };
            self.map.store(Arc::new(Map { own, others: others.into_iter().map(line).collect() }));
        }

        changed
    }

    /// Connects to a pod of this node for a `client` of another.
    ///
    /// # Errors
    /// When the pod is none of this node's, or does not listen.
    pub async fn connect(self: Arc<Self>, pod: SocketAddr, client: Option<IpAddr>) -> io::Result<TcpStream> {
        let map = self.map.load_full();
        // Nobody is to reach what this machine has for itself, nor go in circles.
        let is_own = |pod: Ipv4Addr| map.own.is_some_and(|own| own.contains(pod));
        if !matches!(pod.ip(), IpAddr::V4(ip) if is_own(ip)) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "no pod of this node has that address"));
        }

        let socket = TcpSocket::new_v4()?;
        if let Some(client) = client.filter(|client| map.find(*client).is_some()) {
            // A port is then found for the pair of them, and there are enough for each.
            setsockopt(&socket, IpBindAddressNoPort, &true)?;
            socket.bind(SocketAddr::new(client, 0))?;
        }

        socket.set_nodelay(true)?;
        socket.connect(cni::dial_address(pod)).await
    }

    /// Forwards `client` to a pod of another machine; gives it back when that is not reached.
    async fn carry(&self, mut client: TcpStream, pod: SocketAddr) -> Forwarded {
        let dialled = async {
            let line = self.map.load().find(pod.ip()).cloned();
            let line = line.ok_or_else(|| io::Error::new(io::ErrorKind::HostUnreachable, "no node has this pod"))?;
            line.dial(pod, client.peer_addr()?.ip()).await
        };

        match dialled.await {
            Ok(mut pod) => {
                if copy_bidirectional(&mut client, &mut pod).await.is_err() {
                    // One of the two has not ended in peace, which the other is to see.
                    let _ = client.set_zero_linger();
                }
                Ok(())
            }
            Err(error) => Err((client, error)),
        }
    }

    /// The same for a connection that nobody takes back: a reset says at once that the pod is not reached.
    async fn carry_or_reset(&self, client: TcpStream, pod: SocketAddr) {
        let _ = client.set_nodelay(true);
        if let Err((client, error)) = self.carry(client, pod).await {
            tracing::debug!(%pod, %error, "a pod of another machine is not reached");
            let _ = client.set_zero_linger();
        }
    }
}

impl kube_proxy::Mesh for Mesh {
    fn has(&self, pod: IpAddr) -> bool {
        self.map.load().find(pod).is_some()
    }

    fn forward(&self, client: TcpStream, pod: SocketAddr) -> BoxFuture<'_, Forwarded> {
        self.carry(client, pod).boxed()
    }
}
