//! Moves stored objects into new CIDRs. Cluster IPs and `spec.podCIDRs` are immutable in the API, so this writes to the
//! store directly. Every step leaves objects that already fit alone, so an interrupted run can be repeated.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use apimachinery::{cidr, json::array_field};
use cluster_network::{DualStack, blocks};
use serde_json::{Value, json};
use storage::StoreError;

use crate::{
    bootstrap,
    cacher::{Entry, Scope},
    core::Core,
    encoding, keys,
    registry::{
        commit::{Mutation, Outcome},
        services::{self, ServiceRange},
    },
};

const NETWORKING: &str = "networking.k8s.io";
/// The number of objects that one transaction rewrites.
const BATCH_SIZE: usize = 64;

/// Gives the Services cluster IPs in the configured CIDRs, and releases the Nodes' blocks outside `pod_cidrs`. IPs in an
/// added ServiceCIDR that is still usable do not change.
pub async fn renumber(core: &Core, pod_cidrs: DualStack) -> Result<(), StoreError> {
    loop {
        core.cacher.sync().await.map_err(|reason| StoreError::Unavailable(reason.to_string()))?;
        let mut mutations = service_mutations(core)?;
        mutations.extend(list(core, "", "nodes").iter().filter_map(|node| release_blocks(node, pod_cidrs)));
        // Last, because it tells a repeated run which CIDRs the remaining Services come from.
        mutations.extend(default_service_cidr(core).and_then(|entry| replace_cidrs(core, &entry)));
        if mutations.is_empty() {
            return Ok(());
        }

        while !mutations.is_empty() {
            let mut batch = Mutation::default();
            for mutation in mutations.drain(..mutations.len().min(BATCH_SIZE)) {
                batch.and(mutation);
            }
            // Another server or a client was faster, so plan again.
            if batch.commit(&core.store).await? == Outcome::Conflict {
                break;
            }
        }
    }
}

/// Plans the new cluster IPs. Where possible, an IP keeps its offset in the CIDR.
fn service_mutations(core: &Core) -> Result<Vec<Mutation>, StoreError> {
    let cidrs = core.config.network.services;
    let default = default_service_cidr(core).map(|entry| entry.decode()).unwrap_or_default();
    let previous: Vec<ServiceRange> = array_field(&default["spec"], "cidrs")
        .iter()
        .filter_map(|it| cidr::parse(it.as_str()?))
        .map(ServiceRange)
        .collect();
    let ips_of = |entry: &Entry| -> Vec<IpAddr> {
        services::cluster_ips(&entry.object()).iter().filter_map(|ip| ip.parse().ok()).collect()
    };
    let range_of = |ip: IpAddr| ServiceRange::of(cidrs, ip.is_ipv6());
    let same_offset = |ip: IpAddr| range_of(ip)?.at(previous.iter().find(|range| range.contains(ip))?.offset_of(ip));

    let added = services::retained_ranges(core);
    let is_valid = |ip: IpAddr| range_of(ip).iter().chain(&added).any(|range| range.contains(ip));

    let mut entries = list(core, "", "services");
    let mut taken: BTreeSet<IpAddr> = entries.iter().flat_map(|entry| ips_of(entry)).collect();
    // Services that can keep their offset go first, so that no other takes it.
    entries.sort_by_cached_key(|entry| ips_of(entry).into_iter().any(|ip| same_offset(ip).is_none()));

    let mut mutations = Vec::new();
    for entry in entries {
        let mut service = entry.decode();
        let mut ips = ips_of(&entry);
        let mut mutation = Mutation::default();
        for ip in &mut ips {
            let Some(range) = range_of(*ip) else { continue };
            let fixed = fixed_offset(&entry).filter(|_| ip.is_ipv4()).and_then(|offset| range.at(offset));
            let fixed = fixed.filter(|fixed| fixed == ip || !taken.contains(fixed));
            if fixed.map_or(is_valid(*ip), |fixed| fixed == *ip) {
                continue;
            }

            let mut candidates = fixed.into_iter().chain(same_offset(*ip)).chain(range.candidates(0));
            let free = candidates.find(|new| !taken.contains(new));
            let new = free.ok_or_else(|| StoreError::Invalid(format!("{} is too small for the Services", range.0)))?;
            taken.insert(new);
            mutation.delete(services::ip_key(&ip.to_string()));
            mutation.put(services::ip_key(&new.to_string()), services::ip_address_object(core, new, &service));
            *ip = new;
        }

        if !mutation.is_empty() {
            service["spec"]["clusterIP"] = json!(ips.first());
            service["spec"]["clusterIPs"] = json!(ips);
            mutation.and(rewrite("", "services", &entry, &service));
            mutations.push(mutation);
        }
    }
    Ok(mutations)
}

/// The offset of a Service whose IP is derived from the CIDR. It moves even if the new CIDR contains the old one.
fn fixed_offset(service: &Entry) -> Option<u128> {
    match (service.namespace(), service.name()) {
        ("default", "kubernetes") => Some(1),
        ("kube-system", "kube-dns") => Some(10),
        _ => None,
    }
}

/// Clears a Node's blocks unless it has one of each family and all are inside `pod_cidrs`. The node IPAM controller
/// then assigns new ones.
fn release_blocks(entry: &Entry, pod_cidrs: DualStack) -> Option<Mutation> {
    let mut node = entry.decode();
    let primary = array_field(&node["spec"], "podCIDRs");
    let additional = node["metadata"]["annotations"][blocks::ANNOTATION].as_str().unwrap_or_default();
    let mut all = primary.iter().filter_map(Value::as_str).chain(additional.split(',')).filter_map(cidr::parse);
    let fits = all.all(|block| pod_cidrs.iter().any(|cidr| cidr.contains(&block)));
    if primary.is_empty() || (fits && primary.len() == pod_cidrs.iter().count()) {
        return None;
    }

    node["spec"].as_object_mut()?.retain(|name, _| !matches!(name.as_str(), "podCIDR" | "podCIDRs"));
    if let Some(annotations) = node.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(blocks::ANNOTATION);
    }
    Some(rewrite("", "nodes", entry, &node))
}

fn default_service_cidr(core: &Core) -> Option<Arc<Entry>> {
    core.cacher.resource(NETWORKING, "servicecidrs")?.get(&keys::object("", "kubernetes"))
}

fn replace_cidrs(core: &Core, entry: &Entry) -> Option<Mutation> {
    let mut object = entry.decode();
    let cidrs = json!(bootstrap::service_cidrs(core));
    if object["spec"]["cidrs"] == cidrs {
        return None;
    }
    object["spec"]["cidrs"] = cidrs;
    Some(rewrite(NETWORKING, "servicecidrs", entry, &object))
}

fn list(core: &Core, group: &str, resource: &str) -> Vec<Arc<Entry>> {
    core.cacher.resource(group, resource).map(|cache| cache.list(&Scope::All, None, |_| true).0).unwrap_or_default()
}

fn rewrite(group: &str, resource: &str, entry: &Entry, object: &Value) -> Mutation {
    let key = keys::full(group, resource, entry.namespace(), entry.name());
    let mut mutation = Mutation::default();
    mutation.unchanged(key.clone(), entry.revision).put(key, encoding::encode(object).stored().clone());
    mutation
}
