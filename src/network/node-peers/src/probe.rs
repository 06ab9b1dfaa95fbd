//! One probe of a peer: a TCP handshake with its kubelet port, which firewalls between nodes have to allow anyway.
//!
//! The peer's kernel responds, so an agent that is busy or paused does not look like a dead host. A reset only shows
//! that no agent is running. Whether the peer's Pods are reachable without one depends on the [`PodPath`].

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

/// Longer than the round trip of a satellite link.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time that both nodes get to set up their routes to each other.
const ROUTE_DELAY: Duration = Duration::from_secs(10);

/// The addresses that a probe uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub kubelet: SocketAddr,
    pub pods: PodPath,
}

/// The component that carries traffic to a peer's Pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodPath {
    /// The peer's kernel. It has this gateway IP from the first start of an agent until the host reboots.
    Kernel(IpAddr),
    /// The peer's agent, which ends the tunnel.
    Agent,
    /// Any other, such as a CNI plugin. A reset then counts as a response.
    Other,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// The peer's Pods count as reachable.
    Alive,
    /// The host has responded, but its Pods are unreachable until its agent starts.
    AgentDown,
    /// The host is off, or has no Pod network.
    Silent,
}

/// Probes the peer once.
pub async fn send(Target { kubelet, pods }: Target) -> Response {
    match (connect(kubelet).await, pods) {
        (Response::AgentDown, PodPath::Kernel(gateway)) => match connect((gateway, kubelet.port()).into()).await {
            Response::Silent => Response::Silent,
            Response::Alive | Response::AgentDown => Response::Alive,
        },
        (Response::AgentDown, PodPath::Other) => Response::Alive,
        (response, _) => response,
    }
}

/// Returns `target` without its gateway IP if that is silent although the agent runs, as it is behind some firewalls.
pub async fn verify(target: Target) -> Target {
    let PodPath::Kernel(gateway) = target.pods else { return target };
    sleep(ROUTE_DELAY).await;

    let is_silent = connect((gateway, target.kubelet.port()).into()).await == Response::Silent;
    if is_silent && connect(target.kubelet).await == Response::Alive {
        Target { pods: PodPath::Other, ..target }
    } else {
        target
    }
}

async fn connect(address: SocketAddr) -> Response {
    use ErrorKind::{ConnectionRefused, HostUnreachable, NetworkDown, NetworkUnreachable, TimedOut};

    match timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => {
            // A reset takes fewer packets than a close, and leaves no socket in TIME_WAIT.
            let _ = stream.set_zero_linger();
            Response::Alive
        }
        Ok(Err(error)) => match error.kind() {
            ConnectionRefused => Response::AgentDown,
            HostUnreachable | NetworkDown | NetworkUnreachable | TimedOut => Response::Silent,
            // A failure of this host, such as a lack of file descriptors, is no evidence against the peer.
            _ => Response::Alive,
        },
        Err(_elapsed) => Response::Silent,
    }
}
