//! The output of the model: each address of a Service, and the action for new connections to it.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::ObjectReference;
use nftables::Protocol;
use service_traffic::ServiceName;

use super::SourceRanges;

/// The destination that clients connect to. The unspecified IP stands for every address of the node in that IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FrontendKey {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

impl FrontendKey {
    pub fn new(protocol: Protocol, ip: IpAddr, port: u16) -> Self {
        Self { protocol, address: SocketAddr::new(ip, port) }
    }

    pub fn is_wildcard(&self) -> bool {
        self.address.ip().is_unspecified()
    }

    /// The key of a node port with the same protocol, IP family and port.
    pub fn to_wildcard(self) -> Self {
        let any = if self.address.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
        Self::new(self.protocol, any, self.address.port())
    }
}

impl fmt::Display for FrontendKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.address, self.protocol.as_str())
    }
}

/// The origin of a frontend's address. If several frontends have the same key, the earliest variant wins, so a Service cannot
/// use `externalIPs` to intercept the traffic of a cluster IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrontendKind {
    /// A [`NodeLocalEndpoint`](crate::NodeLocalEndpoint).
    NodeLocal,
    ClusterIp,
    NodePort,
    /// A `healthCheckNodePort`. The proxy responds itself, with the number of ready endpoints on this node.
    HealthCheck {
        local_endpoints: usize,
    },
    /// The node's IP, assigned by the built-in `servicelb` controller.
    BuiltInLoadBalancer,
    /// The same port on 127.0.0.1, in the kernel datapath. It is optional: a host process that has the port is no conflict.
    Localhost,
    /// The cluster's virtual IP, or one assigned by another controller, such as MetalLB.
    LoadBalancerIp,
    ExternalIp,
}

/// One address of one Service port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frontend {
    pub key: FrontendKey,
    pub kind: FrontendKind,
    /// Empty for [`FrontendKind::NodeLocal`].
    pub service: ServiceName,
    pub service_uid: Option<String>,
    /// The `port` of the Service port, which differs from the key's for a node port.
    pub service_port: u16,
    /// The action for Pods and for this node, and for all other clients unless there is an [`Self::external`] action.
    pub internal: Action,
    /// The action for clients outside the cluster, if a local traffic policy applies to them. They are never masqueraded.
    pub external: Option<Action>,
    /// All serving endpoints, regardless of traffic policy and topology, sorted. A UDP flow may stay with any of them.
    pub serving: Arc<[SocketAddr]>,
    /// The timeout of `sessionAffinity: ClientIP`.
    pub affinity: Option<Duration>,
    pub source_ranges: SourceRanges,
    /// Whether this is a TCP node port of the kernel datapath whose outside clients must pass the host's input rules.
    pub honors_firewall: bool,
}

impl Frontend {
    pub fn action(&self, client: ClientKind) -> &Action {
        self.external.as_ref().filter(|_| client == ClientKind::External).unwrap_or(&self.internal)
    }

    /// Whether Pod clients are masqueraded too, as they are under `externalTrafficPolicy: Cluster`.
    pub fn masquerades_pods(&self) -> bool {
        !matches!(self.kind, FrontendKind::NodeLocal | FrontendKind::ClusterIp) && self.external.is_none()
    }

    /// Whether any client outside the cluster may connect, whatever the host's input rules are.
    pub fn is_exposed(&self) -> bool {
        use FrontendKind::{BuiltInLoadBalancer, ExternalIp, LoadBalancerIp, NodePort};

        matches!(self.kind, NodePort | BuiltInLoadBalancer | LoadBalancerIp | ExternalIp)
            && self.source_ranges.cidrs().is_none()
            && !self.honors_firewall
    }

    pub fn service_reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Service".to_owned()),
            namespace: Some(self.service.namespace.clone()),
            name: Some(self.service.name.clone()),
            uid: self.service_uid.clone(),
            ..ObjectReference::default()
        }
    }
}

/// The origin of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClientKind {
    /// Any Pod, or a process on this node.
    Internal,
    External,
}

/// The handling of a new connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send it to one of these endpoints. The list is sorted and not empty.
    Forward(Arc<[Endpoint]>),
    /// No endpoint is usable, but one is starting or will be started on demand. Only for TCP.
    Hold,
    /// The Service has endpoints, but the traffic policy excludes them. A load balancer then tries another node.
    Drop,
    /// The Service has no endpoints.
    Reject,
}

impl Action {
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            Self::Forward(endpoints) => endpoints,
            Self::Hold | Self::Drop | Self::Reject => &[],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// The endpoint's IP and the target port.
    pub address: SocketAddr,
    pub locality: Locality,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Locality {
    ThisNode,
    OtherNode,
    /// The endpoint has no `nodeName`, as is usual in a Service without a selector.
    Unknown,
}
