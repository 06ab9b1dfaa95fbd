//! The ranges that cluster IPs are allocated from: the configured CIDRs, and the ServiceCIDRs that users have added.

use std::sync::Arc;

use apimachinery::{cidr, json::array_at};
use cluster_network::service_cidrs::UnusableCidr;
use ipnet::IpNet;
use serde_json::Value;

use super::ServiceRange;
use crate::{cacher::Scope, core::Core, registry::meta, resources::Resource};

/// The name of the ServiceCIDR that mirrors the configured CIDRs.
const DEFAULT_NAME: &str = "kubernetes";

/// Returns the ranges of an IP family that new IPs may come from, the configured one first.
///
/// The configured range is always among them, because it holds the IPs of the API and of cluster DNS. As in Kubernetes, an
/// added ServiceCIDR counts even before the controller has given it a `Ready` condition.
pub(super) fn allocatable_ranges(core: &Core, is_ipv6: bool) -> Vec<ServiceRange> {
    let is_allocatable = |service_cidr: &&Arc<Value>| {
        let mut conditions = array_at(service_cidr, "/status/conditions").iter();
        let ready = conditions.find(|condition| condition["type"] == "Ready");
        meta::str_field(service_cidr, "deletionTimestamp").is_empty()
            && ready.is_none_or(|ready| ready["status"] == "True")
    };

    let added = added_service_cidrs(core);
    let added = added.iter().filter(is_allocatable).flat_map(|object| usable_cidrs(core, object).unwrap_or_default());
    let all = core.config.network.services.iter().chain(added);
    all.filter(|cidr| cidr.addr().is_ipv6() == is_ipv6).map(ServiceRange).collect()
}

/// Returns the added ranges in which existing IPs stay valid. That includes terminating ServiceCIDRs.
pub(crate) fn retained_ranges(core: &Core) -> Vec<ServiceRange> {
    let added = added_service_cidrs(core);
    added.iter().flat_map(|object| usable_cidrs(core, object).unwrap_or_default()).map(ServiceRange).collect()
}

/// Returns the warning for a write of a ServiceCIDR that cannot work in this cluster.
pub(crate) fn cidr_warning(core: &Core, resource: &Resource, object: &Value) -> Option<String> {
    if resource.group != "networking.k8s.io" || resource.name != "servicecidrs" {
        return None;
    }
    let error = usable_cidrs(core, object).err()?;
    Some(format!("no cluster IPs are allocated from this ServiceCIDR: {error}"))
}

fn added_service_cidrs(core: &Core) -> Vec<Arc<Value>> {
    let Some(cache) = core.cacher.resource("networking.k8s.io", "servicecidrs") else { return Vec::new() };
    let (entries, _) = cache.list(&Scope::All, None, |entry| entry.name() != DEFAULT_NAME);
    entries.iter().map(|entry| entry.object()).collect()
}

fn usable_cidrs(core: &Core, service_cidr: &Value) -> Result<Vec<IpNet>, UnusableCidr> {
    let cidrs = array_at(service_cidr, "/spec/cidrs").iter().filter_map(|text| cidr::parse(text.as_str()?));
    core.config.network.usable_service_cidrs(cidrs)
}
