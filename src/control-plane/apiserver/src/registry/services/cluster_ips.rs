//! Chooses a Service's IP families, and allocates one cluster IP for each. The `apis` crate has already validated
//! everything that does not depend on the cluster's CIDRs.

use std::net::IpAddr;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    json::array_field,
    status::{GroupKind, Status},
};
use serde_json::{Value, json};

use super::{Reservations, ServiceRange, cidrs::allocatable_ranges, cluster_ips, family_of};
use crate::{core::Core, registry::meta};

/// Completes `ipFamilyPolicy`, `ipFamilies`, `clusterIP` and `clusterIPs`. `old` is null for a new Service.
pub(super) fn allocate(
    core: &Core,
    service: &mut Value,
    old: &Value,
    reservations: &mut Reservations,
) -> Result<(), Box<Status>> {
    let spec = &mut service["spec"];
    if spec["ipFamilyPolicy"].as_str().is_none_or(str::is_empty) {
        spec["ipFamilyPolicy"] = "SingleStack".into();
    }

    let mut ips = strings(spec, "clusterIPs");
    if ips.is_empty() {
        ips.extend(spec["clusterIP"].as_str().filter(|ip| !ip.is_empty()).map(str::to_owned));
    }

    let is_dual_stack = core.config.network.services.ipv6.is_some();
    let families = families(spec, &ips, &old["spec"], is_dual_stack);
    let families = families.map_err(|errors| invalid(service, &errors))?;
    if ips.first().is_none_or(|ip| ip != "None") {
        let current = cluster_ips(old);
        for (index, family) in families.iter().enumerate() {
            let ranges = allocatable_ranges(core, family == "IPv6");
            if ranges.is_empty() {
                continue;
            }

            let address = match ips.get(index).map(|ip| ip.parse::<IpAddr>()) {
                Some(Ok(address)) if current.contains(&address.to_string()) => continue,
                Some(_) => validate_requested(core, service, &ranges, &ips, index)?,
                None => {
                    let address = pick_free(core, service, &ranges)?;
                    ips.push(address.to_string());
                    address
                }
            };
            reservations.allocate_ip(core, address, service);
        }
    }

    let spec = &mut service["spec"];
    spec["clusterIP"] = json!(ips.first());
    spec["clusterIPs"] = json!(ips);
    spec["ipFamilies"] = json!(families);
    Ok(())
}

/// Returns the IP families, primary first: those that `spec` or `ips` name, completed according to the policy.
fn families(spec: &Value, ips: &[String], old: &Value, is_dual_stack: bool) -> Result<Vec<String>, ErrorList> {
    let path = Path::new("spec");
    let policy = spec["ipFamilyPolicy"].as_str().unwrap_or_default();
    let mut families = strings(spec, "ipFamilies");
    let has_selector = spec["selector"].as_object().is_some_and(|selector| !selector.is_empty());
    // The endpoints of such a Service are managed externally, and may use a family that the cluster lacks.
    let is_dual_stack = is_dual_stack || (ips == ["None"] && !has_selector);

    let mut errors = ErrorList::new();
    for (index, ip) in ips.iter().enumerate().skip(families.len()).filter(|(_, ip)| *ip != "None") {
        let family = ip.parse().map_or("IPv4", family_of);
        if family == "IPv6" && !is_dual_stack {
            let detail = "IPv6 is not configured on this cluster";
            errors.push(FieldError::invalid(&path.child("clusterIPs").index(index), ips.to_vec(), detail));
        }
        families.push(family.to_owned());
    }

    if errors.is_empty() && !is_dual_stack {
        if policy == "RequireDualStack" {
            let detail = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid(&path.child("ipFamilyPolicy"), policy, detail));
        }
        for (index, family) in families.iter().enumerate().filter(|(_, family)| *family != "IPv4") {
            let path = path.child("ipFamilies").index(index);
            errors.push(FieldError::invalid(&path, family.as_str(), "not configured on this cluster"));
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }

    if families.is_empty() {
        families.push("IPv4".to_owned());
    }
    // A Service from before the cluster became dual-stack gets no second IP from an unrelated update.
    let is_unchanged =
        ["type", "ipFamilyPolicy", "ipFamilies", "clusterIPs"].iter().all(|name| spec[name] == old[name]);
    if is_dual_stack && policy != "SingleStack" && families.len() == 1 && !is_unchanged {
        families.push(if families[0] == "IPv4" { "IPv6" } else { "IPv4" }.to_owned());
    }
    Ok(families)
}

fn strings(spec: &Value, name: &str) -> Vec<String> {
    array_field(spec, name).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn is_allocated(core: &Core, address: IpAddr) -> bool {
    let cache = core.cacher.resource("networking.k8s.io", "ipaddresses");
    cache.is_some_and(|cache| cache.get(&address.to_string()).is_some())
}

/// Picks an IP from the first range that is not full.
fn pick_free(core: &Core, service: &Value, ranges: &[ServiceRange]) -> Result<IpAddr, Box<Status>> {
    let mut random = [0; 16];
    core.entropy.fill(&mut random);

    let mut candidates = ranges.iter().flat_map(|range| range.candidates(u128::from_be_bytes(random)));
    candidates.find(|address| !is_allocated(core, *address)).ok_or_else(|| {
        let name = meta::str_field(service, "name");
        Status::internal(format!("failed to allocate a serviceIP for Service {name:?}: range is full")).into()
    })
}

fn validate_requested(
    core: &Core,
    service: &Value,
    ranges: &[ServiceRange],
    ips: &[String],
    index: usize,
) -> Result<IpAddr, Box<Status>> {
    let requested = &ips[index];
    let in_range = requested.parse().ok().filter(|address| ranges.iter().any(|range| range.contains(*address)));
    let cause = match in_range {
        Some(address) if !is_allocated(core, address) => return Ok(address),
        Some(_) => "provided IP is already allocated",
        None => "the provided network does not match the current range",
    };

    let mut errors = ErrorList::new();
    let detail = format!("failed to allocate IP {requested}: {cause}");
    errors.push(FieldError::invalid(&Path::new("spec").child("clusterIPs"), ips.to_vec(), detail));
    Err(invalid(service, &errors))
}

fn invalid(service: &Value, errors: &ErrorList) -> Box<Status> {
    Box::new(Status::invalid(&GroupKind::new("", "Service"), meta::str_field(service, "name"), errors))
}
