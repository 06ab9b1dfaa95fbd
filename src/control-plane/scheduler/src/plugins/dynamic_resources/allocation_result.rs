//! Builds the `status.allocation` of a claim from the devices that the search has selected.

use k8s_openapi::{
    api::{
        core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm},
        resource::v1::{
            AllocationResult, Device, DeviceAllocationConfiguration, DeviceAllocationResult,
            DeviceRequestAllocationResult, ResourceSlice,
        },
    },
    apimachinery::pkg::api::resource::Quantity,
};

use super::{
    capacity::Capacities,
    demand::{Alternative, PendingClaim},
};

/// A device that was selected for a request.
pub struct Selected<'d> {
    /// The request or subrequest.
    pub choice: &'d Alternative<'d>,
    /// The position of `choice` among the alternatives of its request.
    pub rank: usize,
    /// The device.
    pub device: &'d Device,
    /// The slice that lists the device.
    pub slice: &'d ResourceSlice,
    /// The consumed capacity, if the device is allocated in shares.
    pub share: Option<Capacities<'d>>,
}

/// Builds the allocation for `node`. Each share has an empty `shareID`, which the caller must fill in.
pub fn build(claim: &PendingClaim<'_>, selected: &[Selected<'_>], node: &str) -> AllocationResult {
    let results: Vec<_> = selected.iter().map(result).collect();
    let config = config(claim, selected);
    AllocationResult {
        devices: Some(DeviceAllocationResult {
            config: (!config.is_empty()).then_some(config),
            results: (!results.is_empty()).then_some(results),
        }),
        node_selector: node_selector(selected, node),
        allocation_timestamp: None,
    }
}

fn result(Selected { choice, device, slice, share, .. }: &Selected<'_>) -> DeviceRequestAllocationResult {
    let consumed_capacity = share.as_ref().filter(|share| !share.is_empty()).map(|share| {
        share.iter().map(|(name, quantity)| ((*name).to_owned(), Quantity(quantity.canonical()))).collect()
    });

    DeviceRequestAllocationResult {
        request: choice.name.clone(),
        driver: slice.spec.driver.clone(),
        pool: slice.spec.pool.name.clone(),
        device: device.name.clone(),
        admin_access: choice.admin.then_some(true),
        tolerations: (!choice.tolerations.is_empty()).then(|| choice.tolerations.to_vec()),
        share_id: share.is_some().then(String::new),
        consumed_capacity,
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
    }
}

/// Collects the driver configuration: that of each class once, followed by that of the claim.
fn config(claim: &PendingClaim<'_>, selected: &[Selected<'_>]) -> Vec<DeviceAllocationConfiguration> {
    let mut chosen: Vec<&Alternative<'_>> = selected.iter().map(|device| device.choice).collect();
    chosen.dedup_by(|a, b| a.name == b.name);

    let mut classes: Vec<(&Alternative<'_>, Vec<String>)> = Vec::new();
    for &choice in &chosen {
        match classes.iter_mut().find(|(known, _)| known.class.metadata.name == choice.class.metadata.name) {
            Some((_, requests)) => requests.push(choice.name.clone()),
            None => classes.push((choice, vec![choice.name.clone()])),
        }
    }

    let from_classes = classes.iter().flat_map(|(choice, requests)| {
        choice.class.spec.config.iter().flatten().map(move |config| ("FromClass", requests.clone(), &config.opaque))
    });
    let own =
        claim.config.iter().map(|config| ("FromClaim", config.requests.clone().unwrap_or_default(), &config.opaque));

    let applies_to = |requests: &[String]| requests.is_empty() || chosen.iter().any(|choice| choice.is_among(requests));
    let applies_to_all = |requests: &[String]| chosen.iter().all(|choice| choice.is_among(requests));
    let all = from_classes.chain(own).filter(|(_, requests, _)| applies_to(requests));
    all.map(|(source, requests, opaque)| DeviceAllocationConfiguration {
        source: source.to_owned(),
        // `None` applies the configuration to all requests.
        requests: (!requests.is_empty() && !applies_to_all(&requests)).then_some(requests),
        opaque: opaque.clone(),
    })
    .collect()
}

/// Returns the selector for the nodes that can access the devices, or `None` for all nodes.
fn node_selector(selected: &[Selected<'_>], node: &str) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    let add = |merged: &mut Option<Vec<NodeSelectorRequirement>>, extra: &Option<Vec<NodeSelectorRequirement>>| {
        for requirement in extra.iter().flatten() {
            if !merged.iter().flatten().any(|known| known == requirement) {
                merged.get_or_insert_default().push(requirement.clone());
            }
        }
    };

    for Selected { device, slice, .. } in selected {
        let (name, selector) = if slice.spec.per_device_node_selection == Some(true) {
            (&device.node_name, &device.node_selector)
        } else {
            (&slice.spec.node_name, &slice.spec.node_selector)
        };

        if name.is_some() || device.binds_to_node == Some(true) {
            let only = NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            };
            let term = NodeSelectorTerm { match_fields: Some(vec![only]), match_expressions: None };
            return Some(NodeSelector { node_selector_terms: vec![term] });
        }

        // Validation allows at most one term.
        if let Some(extra) = selector.as_ref().and_then(|selector| selector.node_selector_terms.first()) {
            add(&mut term.match_fields, &extra.match_fields);
            add(&mut term.match_expressions, &extra.match_expressions);
        }
    }

    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}
