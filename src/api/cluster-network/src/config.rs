//! The network settings that are the same on every node.

use std::{fmt, iter, net::IpAddr, str::FromStr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The cluster's CIDRs and the transport between its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// The CIDRs of Pod IPs.
    pub pods: DualStack,
    /// The CIDRs of cluster IPs.
    pub services: DualStack,
    /// Applies only to the kernel datapath. The userspace datapath always uses the TLS tunnel.
    pub backend: Backend,
}

impl ClusterNetwork {
    /// The kernel does not route 127.0.0.0/8 between hosts, so a loopback CIDR selects the userspace datapath.
    pub fn datapath(&self) -> Datapath {
        let has_loopback_cidr = self.pods.ipv4.addr().is_loopback() || self.services.ipv4.addr().is_loopback();
        if has_loopback_cidr { Datapath::Userspace } else { Datapath::Kernel }
    }
}

/// An IPv4 CIDR and, in a dual-stack cluster, an IPv6 CIDR. IPv4 is always the primary family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DualStack {
    /// The primary CIDR.
    pub ipv4: Ipv4Net,
    /// `None` in a single-stack cluster.
    pub ipv6: Option<Ipv6Net>,
}

impl DualStack {
    /// The CIDRs, IPv4 first.
    pub fn iter(&self) -> impl Iterator<Item = IpNet> + use<> {
        iter::once(self.ipv4.into()).chain(self.ipv6.map(IpNet::V6))
    }

    /// Whether `ip` is in one of the CIDRs.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.iter().any(|cidr| cidr.contains(&ip))
    }
}

impl From<Ipv4Net> for DualStack {
    fn from(ipv4: Ipv4Net) -> Self {
        Self { ipv4, ipv6: None }
    }
}

/// Formats as Kubernetes' flags do: comma-separated, IPv4 first.
impl fmt::Display for DualStack {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.ipv4)?;
        self.ipv6.map_or(Ok(()), |ipv6| write!(formatter, ",{ipv6}"))
    }
}

/// The implementation of Pod IPs and Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Datapath {
    /// Routed Pod IPs, with Services and NetworkPolicy in nftables. Requires root.
    Kernel,
    /// Loopback Pod IPs and a userspace proxy.
    Userspace,
}

impl fmt::Display for Datapath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Kernel => "kernel",
            Self::Userspace => "userspace",
        })
    }
}

/// The transport for Pod traffic between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Backend {
    /// Direct routes to nodes on the same L2 segment, and VXLAN to all others.
    #[default]
    Auto,
    /// VXLAN to every node, for networks that drop packets from unknown source IPs.
    Vxlan,
    /// The mutual TLS tunnel, for untrusted links and nodes behind NAT.
    Tls,
}

/// The error of parsing a [`Backend`].
#[derive(Debug, thiserror::Error)]
#[error("unknown network backend {0:?}: expected auto, vxlan or tls")]
pub struct InvalidBackend(String);

impl FromStr for Backend {
    type Err = InvalidBackend;

    fn from_str(name: &str) -> Result<Self, InvalidBackend> {
        match name {
            "auto" => Ok(Self::Auto),
            "vxlan" => Ok(Self::Vxlan),
            "tls" => Ok(Self::Tls),
            _ => Err(InvalidBackend(name.to_owned())),
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Auto => "auto",
            Self::Vxlan => "vxlan",
            Self::Tls => "tls",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_loopback_cidr_selects_the_userspace_datapath() {
        let datapath = |pods: &str, services: &str| {
            let cidr = |text: &str| text.parse::<Ipv4Net>().expect("a CIDR").into();
            ClusterNetwork { pods: cidr(pods), services: cidr(services), backend: Backend::Auto }.datapath()
        };

        assert_eq!(datapath("10.32.0.0/12", "10.96.0.0/16"), Datapath::Kernel);
        assert_eq!(datapath("127.64.0.0/12", "10.96.0.0/16"), Datapath::Userspace);
        assert_eq!(datapath("10.32.0.0/12", "127.96.0.0/16"), Datapath::Userspace);
    }
}
