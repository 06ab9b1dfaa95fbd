//! What this host offers the Pod network: privileges, routes and addresses.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use api_client::pool::Servers;
use cli_base::CliError;
use cluster_network::{ClusterNetwork, Datapath, node::FALLBACK_NODE_IP};
use ipnet::{IpNet, Ipv4Net};
use node_network::kernel_features::{self, FeatureError, Purpose};
use rustix::{
    fs::{Access, AtFlags, CWD},
    thread::CapabilitySet,
};

use super::{
    address_tracker::{AddressTracker, read_host},
    ip_source::{IpSource, loopback_towards},
};

/// The reason that this process cannot run a node of the kernel datapath. Each message continues a sentence.
#[derive(Debug, thiserror::Error)]
pub enum KernelDatapathError {
    /// The process is unprivileged, or a container has dropped capabilities.
    #[error("this process is not root with CAP_NET_ADMIN and CAP_SYS_ADMIN")]
    MissingCapabilities,
    /// The capabilities do not apply to the network namespace.
    #[error("this process is root only in a user namespace that does not own the network namespace")]
    ForeignNetworkNamespace,
    /// IP forwarding cannot be enabled.
    #[error("/proc/sys/net is not writable: {0}")]
    ReadOnlySysctls(#[source] rustix::io::Errno),
    /// The kernel lacks nftables, or listing its tables failed.
    #[error(transparent)]
    Nftables(#[from] nftables::Error),
    /// The kernel lacks other features, or probing them failed.
    #[error(transparent)]
    Features(#[from] FeatureError),
}

/// The host, as seen by a server.
#[derive(Debug, Default)]
pub struct Host {
    /// Whether a node runs beside the server. A server alone needs no privileges.
    pub runs_node: bool,
    /// Whether CNI plugins or an external runtime connect that node's Pods.
    pub uses_cni_plugins: bool,
    /// Whether `--listen` or `--join` determines the API's address.
    pub has_listen_address: bool,
    /// The primary IP of `--node-ip`.
    pub node_ip: Option<IpAddr>,
    /// The value of `--lan-discovery`.
    pub lan_discovery: bool,
    /// Selects the host's IPs.
    pub addresses: AddressTracker,
}

impl ::server::HostNetwork for Host {
    fn default_datapath(&self) -> Datapath {
        if !rustix::process::geteuid().is_root() {
            return Datapath::Userspace;
        }
        match check_features(&Purpose::basic(self.uses_cni_plugins)) {
            // The choice is permanent, so an error that may be transient does not make it. The next check reports that
            // error.
            Ok(()) | Err(KernelDatapathError::Features(FeatureError::Inconclusive { .. })) => Datapath::Kernel,
            Err(reason) => {
                tracing::warn!("creating a cluster with the userspace datapath, because {reason}");
                Datapath::Userspace
            }
        }
    }

    fn check_kernel_datapath(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        if self.runs_node { Ok(check_features(&Purpose::basic(self.uses_cni_plugins))?) } else { Ok(()) }
    }

    fn check_network(
        &self,
        network: &ClusterNetwork,
        current: Option<&ClusterNetwork>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        if self.runs_node { Ok(check_features(&self.added_purposes(network, current))?) } else { Ok(()) }
    }

    fn routes(&self) -> io::Result<Vec<IpNet>> {
        node_network::host_routes()
    }

    fn uses_cni_plugins(&self) -> bool {
        self.uses_cni_plugins
    }

    fn api_ip(&self) -> Option<IpAddr> {
        (!self.has_listen_address).then(|| match self.node_ip {
            Some(ip) => self.addresses.configured("--node-ip", ip),
            None => self.addresses.select(IpSource::AnyIpv4).unwrap_or(FALLBACK_NODE_IP.into()),
        })
    }

    fn discovery_subnets(&self) -> Vec<Ipv4Net> {
        if self.lan_discovery { read_host().broadcast_subnets() } else { Vec::new() }
    }
}

impl Host {
    /// The purposes that a node has in the kernel datapath of `network`, but not in `current`.
    fn added_purposes(&self, network: &ClusterNetwork, current: Option<&ClusterNetwork>) -> Vec<Purpose> {
        let required = |network| Purpose::required(network, self.uses_cni_plugins);
        let existing =
            current.filter(|current| current.datapath() == Datapath::Kernel).map(required).unwrap_or_default();
        required(network).into_iter().filter(|purpose| !existing.contains(purpose)).collect()
    }
}

/// Checks that this process has the privileges of the kernel datapath, and the kernel has nftables.
///
/// A starting node is not held to more, because it may have run without some other feature before. It reports those
/// that are missing.
pub fn check_kernel_datapath() -> Result<(), KernelDatapathError> {
    check_privileges()?;
    nftables::table_names()?;
    Ok(())
}

fn check_features(purposes: &[Purpose]) -> Result<(), KernelDatapathError> {
    check_privileges()?;
    Ok(kernel_features::check(purposes)?)
}

/// UID 0 is not enough: a container drops capabilities and mounts `/proc/sys` read-only, and the capabilities of a user
/// namespace do not apply to a network namespace that it does not own.
pub fn check_privileges() -> Result<(), KernelDatapathError> {
    let effective = rustix::thread::capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
    if !effective.contains(CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN) {
        return Err(KernelDatapathError::MissingCapabilities);
    }
    if matches!(nftables::table_names(), Err(nftables::Error::PermissionDenied)) {
        return Err(KernelDatapathError::ForeignNetworkNamespace);
    }
    rustix::fs::accessat(CWD, "/proc/sys/net/ipv4/ip_forward", Access::WRITE_OK, AtFlags::EACCESS)
        .map_err(KernelDatapathError::ReadOnlySysctls)
}

/// Splits `--node-ip` into the primary IP and the second IP of a dual-stack node.
pub fn split_node_ips(ips: &[IpAddr]) -> Result<(Option<IpAddr>, Option<Ipv6Addr>), CliError> {
    match ips {
        [] | [_] => Ok((ips.first().copied(), None)),
        [ipv4 @ IpAddr::V4(_), IpAddr::V6(ipv6)] => Ok((Some(*ipv4), Some(*ipv6))),
        _ => Err(CliError::Usage("--node-ip takes one IP, or an IPv4 address followed by an IPv6 address".to_owned())),
    }
}

/// Chooses the node's IPs: those of `--node-ip`, or else that of the route to `servers`. In the kernel datapath, an IP
/// that Pods can reach replaces a loopback one.
pub fn node_ips(
    given: &[IpAddr],
    servers: Arc<Servers>,
    network: &ClusterNetwork,
    addresses: &AddressTracker,
) -> Result<(IpAddr, Option<Ipv6Addr>), CliError> {
    let given: Vec<_> = given.iter().map(|ip| addresses.configured("--node-ip", *ip)).collect();
    let (primary, ipv6) = split_node_ips(&given)?;
    if network.datapath() == Datapath::Userspace {
        let primary = primary.or_else(|| loopback_towards(&servers.preferred()));
        let primary =
            primary.or_else(|| addresses.select(IpSource::RouteTo { servers, ipv4_only: false, any_ipv4: false }));
        return Ok((primary.unwrap_or(Ipv4Addr::LOCALHOST.into()), ipv6));
    }

    let primary = primary.or_else(|| addresses.select(IpSource::RouteTo { servers, ipv4_only: true, any_ipv4: true }));
    let primary = primary.unwrap_or(FALLBACK_NODE_IP.into());
    let is_dual_stack = network.pods.ipv6.is_some() && primary.is_ipv4();
    let ipv6 = ipv6.or_else(|| match is_dual_stack.then(|| addresses.select(IpSource::AnyIpv6))?? {
        IpAddr::V6(ip) => Some(ip),
        IpAddr::V4(_) => None,
    });

    // Not an error, because a laptop must also start on a network that it has never been on.
    if network.pods.contains(primary) || network.services.contains(primary) {
        tracing::warn!(
            node_ip = %primary,
            "this host's network overlaps the cluster's CIDRs, so parts of it are unreachable; choose other CIDRs with \
            `coracle network migrate`"
        );
    }
    Ok((primary, ipv6))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_checks_only_the_features_that_it_adds() {
        let network = |pods: &str| ClusterNetwork {
            pods: ::server::parse_cluster_cidr(pods).expect("a CIDR"),
            services: ::server::parse_service_cidr("10.96.0.0/16").expect("a CIDR"),
            backend: Default::default(),
        };
        let host = Host { uses_cni_plugins: true, ..Host::default() };
        let added = |from, to| host.added_purposes(&network(to), Some(&network(from)));

        assert_eq!(added("127.64.0.0/12", "10.32.0.0/12"), [Purpose::Datapath]);
        assert_eq!(added("10.32.0.0/12", "10.48.0.0/12"), []);
        assert_eq!(added("10.32.0.0/12", "10.32.0.0/12,fd00::/48"), [Purpose::DualStack]);
    }

    #[test]
    fn node_ips_come_from_the_flag_or_the_route_to_the_servers() {
        let choose = |given: &[&str], pods: &str| {
            let given: Vec<IpAddr> = given.iter().map(|ip| ip.parse().expect("an IP")).collect();
            let cidr = |text: &str| ::server::parse_cluster_cidr(text).expect("a CIDR");
            let network =
                ClusterNetwork { pods: cidr(pods), services: cidr("10.96.0.0/16"), backend: Default::default() };
            let servers = Arc::new(Servers::fixed(vec!["https://127.0.0.1".parse().expect("a URL")]));
            let chosen = node_ips(&given, servers, &network, &AddressTracker::default());
            chosen.map_or_else(|error| error.to_string(), |ips| format!("{ips:?}"))
        };

        assert_eq!(choose(&[], "127.64.0.0/12"), "(127.0.0.1, None)");
        assert_eq!(choose(&["192.0.2.7"], "10.32.0.0/12"), "(192.0.2.7, None)");
        assert_eq!(choose(&["192.0.2.8", "fd00::8"], "10.32.0.0/12"), "(192.0.2.8, Some(fd00::8))");
        assert!(choose(&["fd00::8", "192.0.2.8"], "10.32.0.0/12").starts_with("--node-ip takes"));
    }
}
