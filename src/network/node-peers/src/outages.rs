//! The IPs behind unreachable peers.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use ipnet::IpNet;

use crate::Outage;

/// Disjoint CIDRs with the outages of their nodes. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outages(Arc<BTreeMap<IpAddr, (IpNet, Outage)>>);

impl Outages {
    /// `None` if `ip` counts as reachable.
    pub fn of(&self, ip: IpAddr) -> Option<Outage> {
        let (_, (cidr, outage)) = self.0.range(..=ip).next_back()?;
        cidr.contains(&ip).then_some(*outage)
    }

    /// Whether all peers count as reachable.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<(IpNet, Outage)> for Outages {
    fn from_iter<I: IntoIterator<Item = (IpNet, Outage)>>(cidrs: I) -> Self {
        Self(Arc::new(cidrs.into_iter().map(|(cidr, outage)| (cidr.network(), (cidr, outage))).collect()))
    }
}
