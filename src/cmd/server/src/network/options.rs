//! The network flags, and how they combine with the defaults or with a stored configuration.

use std::{error::Error, io, net::IpAddr, path::Path};

use apimachinery::addresses::is_cluster_address;
use cluster_network::{Backend, ClusterNetwork, Datapath, DualStack, service_cidrs::RESERVED};
use fs_utils::data_dir;
use ipnet::IpNet;

use super::{
    NODE_MASK_IPV6, Network, NetworkError,
    defaults::{self, overlap},
    record::Record,
};

/// The longest prefix of an IPv4 Service CIDR that has a DNS IP.
const SERVICE_PREFIX_MAX: u8 = 28;
const SERVICE_PREFIX_MAX_IPV6: u8 = 124;
/// Routes with a shorter prefix stand in for the default route, as a VPN's 0.0.0.0/1 and 128.0.0.0/1 do.
const ROUTE_PREFIX_MIN: u8 = 8;

/// The parts of the network configuration that the operator gave.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkOptions {
    /// `--datapath`
    pub datapath: Option<Datapath>,
    /// `--network-backend`
    pub backend: Option<Backend>,
    /// `--cluster-cidr`
    pub pods: Option<DualStack>,
    /// `--service-cidr`
    pub services: Option<DualStack>,
    /// `--cluster-domain`
    pub domain: Option<String>,
}

/// The properties of the host that the network configuration depends on. A cluster on the userspace datapath needs
/// none of them, so they are looked up on demand.
pub trait HostNetwork: Send + Sync {
    /// The datapath of a new cluster if no option selects one.
    fn default_datapath(&self) -> Datapath;

    /// Checks that the node on this host, if there is one, can use the kernel datapath with the default options.
    ///
    /// # Errors
    /// Returns what the host lacks.
    fn check_kernel_datapath(&self) -> Result<(), Box<dyn Error + Send + Sync>>;

    /// Like [`Self::check_kernel_datapath`], with the IP families and the backend of `network`. Kernel features that the
    /// `current` network needs as well are not checked, because the node already runs with or without them.
    ///
    /// # Errors
    /// Returns what the host lacks.
    fn check_network(
        &self,
        network: &ClusterNetwork,
        current: Option<&ClusterNetwork>,
    ) -> Result<(), Box<dyn Error + Send + Sync>>;

    /// The CIDRs that the host already uses.
    ///
    /// # Errors
    /// Fails if the routing table cannot be read.
    fn routes(&self) -> io::Result<Vec<IpNet>>;

    /// Whether CNI plugins set up Pods, so that the host may already have their routes into the Pod CIDR.
    fn uses_cni_plugins(&self) -> bool;

    /// An IP that Pods can reach, on which the API also listens in the kernel datapath. `None` if the operator chose
    /// the listen address.
    fn api_ip(&self) -> Option<IpAddr>;

    /// The host's addresses on the subnets in which servers discover each other, starting with the preferred one. Empty
    /// if discovery is disabled.
    fn discovery_subnets(&self) -> Vec<ipnet::Ipv4Net>;
}

impl NetworkOptions {
    /// Returns the configuration that a server in `data_dir` would start with, unless it joins a cluster. Nothing is written.
    ///
    /// # Errors
    /// Fails as that server would.
    pub fn preview(&self, data_dir: &Path, host: &dyn HostNetwork) -> Result<Network, NetworkError> {
        match Record::read(&data_dir.join(data_dir::SERVER)) {
            Some(record) => self.adopt(record.network),
            None if data_dir::has_server_state(data_dir) => self.legacy(),
            None => self.choose(host),
        }
    }

    /// Checks that a node without a server, whose cached network is `current`, can follow a migration with these options.
    ///
    /// # Errors
    /// Fails if they select the kernel datapath, and the host cannot use it.
    pub fn check_node(&self, current: Option<&ClusterNetwork>, host: &dyn HostNetwork) -> Result<(), NetworkError> {
        if self.migrated_datapath(current.map_or(Datapath::Userspace, ClusterNetwork::datapath)) == Datapath::Userspace
        {
            return Ok(());
        }

        // The servers choose the omitted CIDRs. Those are either unchanged or IPv4 only.
        let kept = current.filter(|current| current.datapath() == Datapath::Kernel);
        let network = ClusterNetwork {
            pods: self.pods.or(kept.map(|kept| kept.pods)).unwrap_or(defaults::KERNEL_PODS.into()),
            services: self.services.or(kept.map(|kept| kept.services)).unwrap_or(defaults::KERNEL_SERVICES.into()),
            backend: self.backend.or(kept.map(|kept| kept.backend)).unwrap_or_default(),
        };
        host.check_network(&network, current).map_err(NetworkError::KernelDatapath)
    }

    /// Whether every given option agrees with `network`.
    pub(crate) fn matches(&self, network: &Network) -> bool {
        let cluster = &network.cluster;
        let backend = match cluster.datapath() {
            Datapath::Kernel => self.backend.is_none_or(|backend| backend == cluster.backend),
            Datapath::Userspace => self.backend != Some(Backend::Vxlan),
        };
        backend
            && self.datapath.is_none_or(|datapath| datapath == cluster.datapath())
            && self.pods.is_none_or(|pods| pods == cluster.pods)
            && self.services.is_none_or(|services| services == cluster.services)
            && self.domain.as_ref().is_none_or(|domain| *domain == network.domain)
    }

    /// Returns the configuration of an existing cluster, unless an option contradicts it.
    pub(crate) fn adopt(&self, current: Network) -> Result<Network, NetworkError> {
        if self.matches(&current) { Ok(current) } else { Err(NetworkError::Changed { current: current.into() }) }
    }

    /// The configuration of a cluster that predates both `network.json` and the cluster info: the flags, with the
    /// defaults of those releases.
    pub(crate) fn legacy(&self) -> Result<Network, NetworkError> {
        let cluster = ClusterNetwork {
            pods: self.pods.unwrap_or(defaults::USERSPACE_PODS.into()),
            services: self.services.unwrap_or(defaults::USERSPACE_SERVICES.into()),
            backend: Backend::Auto,
        };
        self.adopt(Network { cluster, node_mask: defaults::node_mask(Datapath::Userspace), domain: self.domain() })
    }

    /// Chooses the configuration of a new cluster.
    pub(crate) fn choose(&self, host: &dyn HostNetwork) -> Result<Network, NetworkError> {
        let datapath = self.datapath.or_else(|| self.implied_datapath()).unwrap_or_else(|| host.default_datapath());
        self.complete(datapath, None, host)
    }

    /// Chooses the configuration that `current` is migrated to. Without options, that is the kernel datapath.
    pub(crate) fn change(&self, current: &Network, host: &dyn HostNetwork) -> Result<Network, NetworkError> {
        let datapath = self.migrated_datapath(current.cluster.datapath());

        let mut options = self.clone();
        options.domain.get_or_insert_with(|| current.domain.clone());
        if datapath == current.cluster.datapath() {
            options.pods.get_or_insert(current.cluster.pods);
            options.services.get_or_insert(current.cluster.services);
            options.backend.get_or_insert(current.cluster.backend);
        }

        let mut network = options.complete(datapath, Some(current), host)?;
        if current.cluster.services.ipv6.is_some() && network.cluster.services.ipv6.is_none() {
            return conflict("a dual-stack cluster cannot drop IPv6, because Services may have no other IP family");
        }
        if network.cluster.pods.ipv4 == current.cluster.pods.ipv4 {
            network.node_mask = current.node_mask;
        }
        Ok(network)
    }

    fn migrated_datapath(&self, current: Datapath) -> Datapath {
        let unchanged = (*self != Self::default()).then_some(current);
        self.datapath.or_else(|| self.implied_datapath()).or(unchanged).unwrap_or(Datapath::Kernel)
    }

    fn implied_datapath(&self) -> Option<Datapath> {
        let mut given = self.pods.iter().chain(&self.services).peekable();
        given.peek()?;
        let has_loopback_cidr = given.any(|cidrs| cidrs.ipv4.addr().is_loopback());
        Some(if has_loopback_cidr { Datapath::Userspace } else { Datapath::Kernel })
    }

    fn domain(&self) -> String {
        self.domain.clone().unwrap_or_else(|| defaults::DOMAIN.to_owned())
    }

    /// Fills in the defaults of `datapath` and validates the result.
    fn complete(
        &self,
        datapath: Datapath,
        current: Option<&Network>,
        host: &dyn HostNetwork,
    ) -> Result<Network, NetworkError> {
        let backend = self.backend.unwrap_or_default();
        let cluster = match datapath {
            Datapath::Userspace if backend == Backend::Vxlan => {
                return conflict("--network-backend vxlan requires the kernel datapath");
            }
            Datapath::Userspace => ClusterNetwork {
                pods: self.pods.unwrap_or(defaults::USERSPACE_PODS.into()),
                services: self.services.unwrap_or(defaults::USERSPACE_SERVICES.into()),
                backend: Backend::Auto,
            },
            Datapath::Kernel if self.implied_datapath() == Some(Datapath::Userspace) => {
                return conflict("--datapath kernel requires --cluster-cidr and --service-cidr outside 127.0.0.0/8");
            }
            Datapath::Kernel => {
                let (pods, services) = self.routed_cidrs(current, host)?;
                let cluster = ClusterNetwork { pods, services, backend };
                let current = current.map(|current| &current.cluster);
                host.check_network(&cluster, current).map_err(NetworkError::KernelDatapath)?;
                cluster
            }
        };

        validate(&cluster, datapath)?;
        Ok(Network { cluster, node_mask: defaults::node_mask(datapath), domain: self.domain() })
    }

    /// Returns the Pod and Service CIDRs of the kernel datapath, none of which overlaps the host's routes.
    fn routed_cidrs(
        &self,
        current: Option<&Network>,
        host: &dyn HostNetwork,
    ) -> Result<(DualStack, DualStack), NetworkError> {
        let mut routes = host.routes().map_err(NetworkError::Routes)?;
        routes.retain(|route| route.prefix_len() >= ROUTE_PREFIX_MIN);

        let own: Vec<IpNet> = current
            .iter()
            .flat_map(|current| current.cluster.pods.iter().chain(current.cluster.services.iter()))
            .collect();
        let checked =
            [("--cluster-cidr", self.pods.filter(|_| !host.uses_cni_plugins())), ("--service-cidr", self.services)];
        for (flag, cidrs) in checked {
            for cidr in cidrs.iter().flat_map(DualStack::iter).filter(|cidr| !own.contains(cidr)) {
                if let Some(route) = routes.iter().copied().find(|route| overlap(cidr, *route)) {
                    return Err(NetworkError::OverlapsRoute { flag, cidr, route });
                }
            }
        }

        let mut taken = routes;
        taken.extend(self.pods.iter().flat_map(DualStack::iter));
        let services = self.services.or_else(|| defaults::services(&taken).map(DualStack::from));
        let services = services.ok_or(NetworkError::NoFreeCidr)?;
        taken.extend(services.iter());
        let pods = self.pods.or_else(|| defaults::pods(&taken).map(DualStack::from));
        Ok((pods.ok_or(NetworkError::NoFreeCidr)?, services))
    }
}

fn validate(cluster: &ClusterNetwork, datapath: Datapath) -> Result<(), NetworkError> {
    let ClusterNetwork { pods, services, .. } = cluster;
    if cluster.datapath() != datapath {
        return conflict("--datapath userspace requires --cluster-cidr or --service-cidr within 127.64.0.0/10");
    }
    if let Some((pods, services)) = pods.iter().zip(services.iter()).find(|(pods, services)| overlap(*pods, *services))
    {
        return conflict(format!("--cluster-cidr {pods} overlaps --service-cidr {services}"));
    }
    if datapath == Datapath::Userspace && (pods.ipv6.is_some() || services.ipv6.is_some()) {
        return conflict("IPv6 CIDRs require the kernel datapath");
    }
    if pods.ipv6.is_some() != services.ipv6.is_some() {
        return conflict("a dual-stack cluster needs an IPv6 CIDR in both --cluster-cidr and --service-cidr");
    }
    check_size(pods.ipv4.into(), defaults::node_mask(datapath))
}

fn conflict<T>(message: impl Into<String>) -> Result<T, NetworkError> {
    Err(NetworkError::Conflict(message.into()))
}

/// Parses `--cluster-cidr`.
///
/// # Errors
/// Fails if a CIDR is malformed, reserved, or too small for one node.
pub fn parse_cluster_cidr(text: &str) -> Result<DualStack, NetworkError> {
    let cidrs = parse_dual_stack(text)?;
    let datapath = if cidrs.ipv4.addr().is_loopback() { Datapath::Userspace } else { Datapath::Kernel };
    check_usable(cidrs, [defaults::node_mask(datapath), NODE_MASK_IPV6])
}

/// Parses `--service-cidr`.
///
/// # Errors
/// Fails if a CIDR is malformed, reserved, or too small for the DNS IP.
pub fn parse_service_cidr(text: &str) -> Result<DualStack, NetworkError> {
    check_usable(parse_dual_stack(text)?, [SERVICE_PREFIX_MAX, SERVICE_PREFIX_MAX_IPV6])
}

/// Parses `IPV4_CIDR[,IPV6_CIDR]` and clears the host bits.
pub(super) fn parse_dual_stack(text: &str) -> Result<DualStack, NetworkError> {
    let cidrs: Option<Vec<IpNet>> = text.split(',').map(|cidr| apimachinery::cidr::parse(cidr.trim())).collect();
    match cidrs.as_deref() {
        Some([IpNet::V4(ipv4)]) => Ok(ipv4.trunc().into()),
        Some([IpNet::V4(ipv4), IpNet::V6(ipv6)]) => Ok(DualStack { ipv4: ipv4.trunc(), ipv6: Some(ipv6.trunc()) }),
        _ => Err(invalid(text, "expected a value like 10.96.0.0/16 or, with IPv4 first, 10.96.0.0/16,fd00:96::/112")),
    }
}

/// Checks each CIDR against the reserved ranges, and against the longest prefix of its family.
fn check_usable(cidrs: DualStack, prefix_len_max: [u8; 2]) -> Result<DualStack, NetworkError> {
    let reserved = || RESERVED.into_iter().filter_map(apimachinery::cidr::parse);
    for (cidr, prefix_len_max) in cidrs.iter().zip(prefix_len_max) {
        check_size(cidr, prefix_len_max)?;
        if let Some(reserved) = reserved().find(|reserved| overlap(cidr, *reserved)) {
            return Err(invalid(cidr, format!("it overlaps the reserved range {reserved}")));
        }

        // As in Kubernetes, endpoints with other loopback IPs are rejected.
        let ends = [cidr.network(), cidr.broadcast()];
        if ends.iter().any(IpAddr::is_loopback) && !ends.into_iter().all(is_cluster_address) {
            return Err(invalid(cidr, "a loopback CIDR must be within 127.64.0.0/10"));
        }
    }
    Ok(cidrs)
}

fn check_size(cidr: IpNet, prefix_len_max: u8) -> Result<(), NetworkError> {
    if cidr.prefix_len() > prefix_len_max {
        return Err(invalid(cidr, format!("it is too small; use at least a /{prefix_len_max}")));
    }
    Ok(())
}

fn invalid(cidr: impl ToString, reason: impl Into<String>) -> NetworkError {
    NetworkError::InvalidCidr { cidr: cidr.to_string(), reason: reason.into() }
}
