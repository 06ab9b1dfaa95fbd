//! The rules for ServiceCIDRs that are added to a running cluster.
//!
//! The API accepts any well-formed ServiceCIDR, as in Kubernetes. One that would break routing is reported as not
//! ready, and no cluster IPs are allocated from it.

use ipnet::IpNet;

use crate::{ClusterNetwork, Datapath};

/// CIDRs that hosts do not route: unspecified, link-local, multicast, reserved and IPv4-mapped addresses.
pub const RESERVED: [&str; 6] = ["0.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];

const LOOPBACK: &str = "127.0.0.0/8";
/// The loopback addresses that the userspace datapath may use.
const CLUSTER_LOOPBACK: &str = "127.64.0.0/10";

/// The reason why a ServiceCIDR cannot work in this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnusableCidr {
    /// The ServiceCIDR has no CIDR of the cluster's IP families.
    #[error("IPv6 is not configured on this cluster")]
    Family,
    /// The CIDR has only a network and a broadcast address.
    #[error("{0} has no IP that can be allocated")]
    Empty(IpNet),
    /// The CIDR contains Pod IPs.
    #[error("{0} overlaps the cluster's Pod CIDR {1}")]
    PodCidr(IpNet, IpNet),
    /// The CIDR contains IPs that the kernel does not route.
    #[error("{0} overlaps the reserved range {1}")]
    Reserved(IpNet, IpNet),
    /// The userspace proxy cannot listen on the CIDR's IPs.
    #[error("{0} is not within {CLUSTER_LOOPBACK}, which the userspace datapath requires")]
    NotLoopback(IpNet),
}

impl ClusterNetwork {
    /// Returns those of one ServiceCIDR's `cidrs` that belong to the cluster's IP families.
    ///
    /// # Errors
    /// Fails if there are none, or if one of them cannot work. The whole ServiceCIDR is then unusable.
    pub fn usable_service_cidrs(&self, cidrs: impl IntoIterator<Item = IpNet>) -> Result<Vec<IpNet>, UnusableCidr> {
        let has_family = |cidr: &IpNet| cidr.addr().is_ipv4() || self.services.ipv6.is_some();
        let cidrs: Vec<IpNet> = cidrs.into_iter().filter(has_family).collect();
        if cidrs.is_empty() {
            return Err(UnusableCidr::Family);
        }

        cidrs.iter().try_for_each(|cidr| self.check_service_cidr(*cidr))?;
        Ok(cidrs)
    }

    fn check_service_cidr(&self, cidr: IpNet) -> Result<(), UnusableCidr> {
        if self.services.iter().any(|configured| configured == cidr) {
            return Ok(());
        }

        let min_host_bits = if cidr.addr().is_ipv4() { 2 } else { 1 };
        if cidr.max_prefix_len() - cidr.prefix_len() < min_host_bits {
            return Err(UnusableCidr::Empty(cidr));
        }

        let overlaps = |other: &IpNet| cidr.contains(other) || other.contains(&cidr);
        if let Some(pods) = self.pods.iter().find(overlaps) {
            return Err(UnusableCidr::PodCidr(cidr, pods));
        }

        match self.datapath() {
            Datapath::Userspace if known_cidr(CLUSTER_LOOPBACK).contains(&cidr) => Ok(()),
            Datapath::Userspace => Err(UnusableCidr::NotLoopback(cidr)),
            Datapath::Kernel => match RESERVED.into_iter().chain([LOOPBACK]).map(known_cidr).find(overlaps) {
                Some(reserved) => Err(UnusableCidr::Reserved(cidr, reserved)),
                None => Ok(()),
            },
        }
    }
}

fn known_cidr(text: &'static str) -> IpNet {
    text.parse().expect("the constants of this module are CIDRs")
}

#[cfg(test)]
mod tests {
    use ipnet::Ipv4Net;

    use super::*;
    use crate::Backend;

    /// Returns the usable CIDRs or the error, for a single-stack cluster with these Pod and Service CIDRs.
    fn outcome(configured: [&str; 2], cidrs: &[&'static str]) -> String {
        let [pods, services] = configured.map(|cidr| cidr.parse::<Ipv4Net>().expect("a CIDR").into());
        let network = ClusterNetwork { pods, services, backend: Backend::Auto };
        match network.usable_service_cidrs(cidrs.iter().copied().map(known_cidr)) {
            Ok(usable) => format!("{usable:?}"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn kernel_datapath_accepts_routable_cidrs_outside_the_pod_cidr() {
        for (cidrs, expected) in [
            (&["10.200.0.0/24"][..], "[10.200.0.0/24]"),
            (&["10.96.0.0/12"], "[10.96.0.0/12]"),
            (&["fd00::/112", "10.200.0.0/30"], "[10.200.0.0/30]"),
            (&["fd00::/112"], "IPv6 is not configured on this cluster"),
            (&["10.200.0.0/31"], "10.200.0.0/31 has no IP that can be allocated"),
            (&["10.0.0.0/8"], "10.0.0.0/8 overlaps the cluster's Pod CIDR 10.32.0.0/12"),
            (&["169.254.1.0/24"], "169.254.1.0/24 overlaps the reserved range 169.254.0.0/16"),
            (&["127.97.0.0/16"], "127.97.0.0/16 overlaps the reserved range 127.0.0.0/8"),
        ] {
            assert_eq!(outcome(["10.32.0.0/12", "10.96.0.0/16"], cidrs), expected);
        }
    }

    #[test]
    fn userspace_datapath_accepts_only_its_loopback_range() {
        let outcome = |cidr| outcome(["127.64.0.0/12", "127.96.0.0/16"], &[cidr]);
        assert_eq!(outcome("127.97.0.0/16"), "[127.97.0.0/16]");
        for cidr in ["10.200.0.0/24", "127.0.0.0/24"] {
            assert!(outcome(cidr).ends_with("which the userspace datapath requires"), "{cidr}");
        }
    }
}
