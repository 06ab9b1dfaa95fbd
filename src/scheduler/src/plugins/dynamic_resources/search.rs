//! The device allocator: a backtracking search that satisfies all of a Pod's claims on one node.
//!
//! The first complete solution wins. Devices are tried in the order that drivers publish them, and each combination is
//! tried only once per request.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, HashMap},
};

use cel::{PER_CALL_LIMIT, Value};
use component_helpers::labels::node_matches;
use k8s_openapi::api::{
    core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm},
    resource::v1::{
        AllocationResult, Device, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceAttribute,
        DeviceRequestAllocationResult, DeviceTaint, DeviceToleration, ResourceSlice,
    },
};
use serde_json::json;

use super::demand::{Alternative, Demand, DeviceId, PendingClaim, Pool, consumed, key_of};
use crate::{cache::NodeInfo, plugins::Rejection};

/// Maximum number of devices allocated to one claim.
const DEVICES_MAX: usize = 32;
/// Maximum search steps per node. Many similar devices would otherwise cause a combinatorial explosion.
const STEPS_MAX: usize = 100_000;

/// Returns an allocation for each unallocated claim.
///
/// # Errors
/// Returns a rejection if the node cannot satisfy the claims, marked as a failure if a claim or class is invalid.
pub fn allocate(demand: &Demand<'_>, node: &NodeInfo) -> Result<Vec<AllocationResult>, Rejection> {
    if demand.claims.is_empty() {
        return Ok(Vec::new());
    }
    let mut search = Search::new(demand, node);
    if search.request(0, 0)? {
        return Ok((0..demand.claims.len()).map(|claim| search.result(claim)).collect());
    }

    let invalid = search.pools.iter().any(|pool| !pool.is_valid);
    Err(Rejection::unresolvable(if invalid {
        "invalid resource pools were encountered"
    } else {
        "cannot allocate all claims"
    }))
}

/// A device that is accessible from the node.
struct Candidate<'d> {
    id: DeviceId<'d>,
    device: &'d Device,
    slice: &'d ResourceSlice,
    pool: &'d Pool<'d>,
    /// The CEL representation of the device, built on first use.
    value: OnceCell<Value>,
}

/// The indices of a claim, a request in it, and an alternative of that request.
type RequestIndex = (usize, usize, usize);

struct Search<'d> {
    demand: &'d Demand<'d>,
    node: &'d NodeInfo,
    pools: Vec<&'d Pool<'d>>,
    candidates: Vec<Candidate<'d>>,
    /// The partial solution: each request with an index into `candidates`.
    allocated: Vec<(RequestIndex, usize)>,
    /// Caches whether a candidate matches the selectors of a request.
    matching: HashMap<(RequestIndex, usize), bool>,
    steps: usize,
}

impl<'d> Search<'d> {
    fn new(demand: &'d Demand<'_>, node: &'d NodeInfo) -> Self {
        let (mut pools, mut candidates) = (Vec::new(), Vec::new());
        for pool in &demand.pools {
            let accessible = pool.slices.iter().copied().flat_map(|slice| {
                let devices = slice.spec.devices.iter().flatten();
                devices.filter(move |device| is_accessible(slice, device, node)).map(move |device| (slice, device))
            });
            let before = candidates.len();

            candidates.extend(accessible.map(|(slice, device)| Candidate {
                id: (pool.driver, pool.name, device.name.as_str()),
                device,
                slice,
                pool,
                value: OnceCell::new(),
            }));

            if candidates.len() > before {
                pools.push(pool);
            }
            if !pool.is_complete || !pool.is_valid {
                candidates.truncate(before);
            }
        }

        // Consumable capacity and binding conditions are not supported yet.
        candidates.retain(|candidate| {
            candidate.device.allow_multiple_allocations != Some(true)
                && candidate.device.binding_conditions.as_ref().is_none_or(Vec::is_empty)
        });
        Self { demand, node, pools, candidates, allocated: Vec::new(), matching: HashMap::new(), steps: 0 }
    }

    fn choice(&self, (claim, request, alternative): RequestIndex) -> &'d Alternative<'d> {
        &self.demand.claims[claim].requests[request][alternative]
    }

    /// Tries to satisfy this request and all following ones.
    fn request(&mut self, claim: usize, request: usize) -> Result<bool, Rejection> {
        let demand = self.demand;
        let Some(pending) = demand.claims.get(claim) else { return Ok(true) };
        let Some(choices) = pending.requests.get(request) else { return self.request(claim + 1, 0) };
        for (alternative, choice) in choices.iter().enumerate() {
            let index = (claim, request, alternative);
            let done = match choice.count {
                Some(count) => self.allocate_count(index, count, 0)?,
                None => self.allocate_all(index)?,
            };
            if done {
                return Ok(true);
            }
        }

        Ok(false)
    }

    /// Allocates `remaining` more devices from the candidates at or after `from`, then continues with the next request.
    fn allocate_count(&mut self, index: RequestIndex, remaining: usize, from: usize) -> Result<bool, Rejection> {
        if remaining == 0 {
            return self.request(index.0, index.1 + 1);
        }
        if self.allocated_to(index.0).count().saturating_add(remaining) > DEVICES_MAX {
            return Ok(false);
        }

        for position in from..self.candidates.len() {
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return Err(Rejection::unresolvable("timed out trying to allocate devices"));
            }

            let fits = self.is_free(index, position)
                && self.matches(index, position)?
                && self.is_usable(index, position)
                && self.satisfies_constraints(index, position);
            if !fits {
                continue;
            }

            self.allocated.push((index, position));
            if self.allocate_count(index, remaining - 1, position + 1)? {
                return Ok(true);
            }
            self.allocated.pop();
        }

        Ok(false)
    }

    /// Allocates every matching device (allocation mode `All`). At least one must match.
    fn allocate_all(&mut self, index: RequestIndex) -> Result<bool, Rejection> {
        let (claim, choice) = (key_of(self.demand.claims[index.0].claim), self.choice(index));
        let request = &choice.name;
        if let Some(pool) = self.pools.iter().find(|pool| !pool.is_complete || !pool.is_valid) {
            let reason = if pool.is_complete { "invalid" } else { "being updated" };
            return Err(failure(format!(
                "claim {claim}, request {request}: asks for all devices, but resource pool {}/{} is currently {reason}",
                pool.driver, pool.name
            )));
        }

        let mut matching = Vec::new();
        for position in 0..self.candidates.len() {
            if self.matches(index, position)? {
                matching.push(position);
            }
        }

        let before = self.allocated.len();
        if matching.is_empty() || self.allocated_to(index.0).count() + matching.len() > DEVICES_MAX {
            return Ok(false);
        }

        for position in matching {
            if !self.is_free(index, position) || !self.is_usable(index, position) {
                self.allocated.truncate(before);
                return Ok(false);
            }

            if !self.satisfies_constraints(index, position) {
                let (driver, pool, device) = self.candidates[position].id;
                return Err(failure(format!(
                    "claim {claim}, request {request}: cannot add device {driver}/{pool}/{device} because a claim \
                     constraint would not be satisfied"
                )));
            }
            self.allocated.push((index, position));
        }

        if self.request(index.0, index.1 + 1)? {
            return Ok(true);
        }
        self.allocated.truncate(before);
        Ok(false)
    }

    /// Returns the devices allocated to a claim so far.
    fn allocated_to(&self, claim: usize) -> impl Iterator<Item = (&'d Alternative<'d>, &Candidate<'d>)> {
        let own = self.allocated.iter().filter(move |(index, _)| index.0 == claim);
        own.map(|(index, position)| (self.choice(*index), &self.candidates[*position]))
    }

    /// Returns whether a device is unallocated. An admin access request conflicts only with its own claim.
    fn is_free(&self, index: RequestIndex, position: usize) -> bool {
        let admin = self.choice(index).admin;
        let allocated =
            self.allocated.iter().any(|(by, candidate)| *candidate == position && (!admin || by.0 == index.0));
        !allocated && (admin || !self.demand.used.contains(&self.candidates[position].id))
    }

    /// Evaluates the selectors of the request and its class against a device. Results are cached.
    fn matches(&mut self, index: RequestIndex, position: usize) -> Result<bool, Rejection> {
        if let Some(known) = self.matching.get(&(index, position)) {
            return Ok(*known);
        }

        let candidate = &self.candidates[position];
        let (driver, pool, device) = candidate.id;
        let value = candidate.value.get_or_init(|| cel::device::value(driver, &json!(candidate.device)));
        let mut matches = true;
        for selector in &self.choice(index).selectors {
            let program = selector.program.as_ref();
            let program =
                program.map_err(|reason| failure(format!("{}: CEL compile error: {reason}", selector.origin)))?;
            let (result, _) = program.run(&[("device", value.clone())], PER_CALL_LIMIT);
            let result = result.map_err(|reason| {
                let on = format!("{} on device {driver}/{pool}/{device}", selector.origin);
                failure(format!("{on}: CEL runtime error: {reason}"))
            })?;
            if !result.is_true() {
                matches = false;
                break;
            }
        }

        self.matching.insert((index, position), matches);
        Ok(matches)
    }

    /// Returns whether the device's taints are tolerated and its pool has enough of the shared counters left.
    fn is_usable(&self, index: RequestIndex, position: usize) -> bool {
        let (candidate, tolerations) = (&self.candidates[position], self.choice(index).tolerations);
        let is_untolerated = |taint: &DeviceTaint| {
            matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
                && !tolerations.iter().any(|toleration| tolerates(toleration, taint))
        };
        if candidate.device.taints.iter().flatten().any(is_untolerated) {
            return false;
        }

        consumed(candidate.device).all(|(counter, mut needed)| {
            let others = self.allocated.iter().map(|(_, position)| &self.candidates[*position]);
            let same_pool = others.filter(|other| (other.id.0, other.id.1) == (candidate.id.0, candidate.id.1));
            let allocated = same_pool.flat_map(|other| consumed(other.device)).filter(|(other, _)| *other == counter);
            allocated.for_each(|(_, value)| needed.add(&value));
            candidate.pool.counters.get(&counter).is_some_and(|left| *left >= needed)
        })
    }

    /// Returns whether the claim's constraints still hold with this device added.
    fn satisfies_constraints(&self, index: RequestIndex, position: usize) -> bool {
        let (pending, choice) = (&self.demand.claims[index.0], self.choice(index));
        pending.constraints.iter().all(|constraint| {
            let requests = constraint.requests.as_deref().unwrap_or_default();
            let applies_to = |choice: &Alternative<'_>| {
                requests.is_empty() || requests.iter().any(|name| *name == choice.name || name == choice.request)
            };

            let (name, same) = match (&constraint.match_attribute, &constraint.distinct_attribute) {
                (Some(name), _) => (name, true),
                (None, Some(name)) => (name, false),
                (None, None) => return false,
            };
            if !applies_to(choice) {
                return true;
            }

            let Some(own) = attribute(&self.candidates[position], name) else { return false };
            let mut others = self.allocated_to(index.0).filter(|(choice, _)| applies_to(choice));
            others.all(|(_, candidate)| (attribute(candidate, name) == Some(own)) == same)
        })
    }

    /// Builds the `status.allocation` of a satisfied claim.
    fn result(&self, claim: usize) -> AllocationResult {
        let results = self.allocated_to(claim).map(|(choice, candidate)| DeviceRequestAllocationResult {
            request: choice.name.clone(),
            driver: candidate.id.0.to_owned(),
            pool: candidate.id.1.to_owned(),
            device: candidate.id.2.to_owned(),
            admin_access: choice.admin.then_some(true),
            tolerations: (!choice.tolerations.is_empty()).then(|| choice.tolerations.to_vec()),
            ..DeviceRequestAllocationResult::default()
        });
        let results: Vec<_> = results.collect();
        let config = self.config(claim);
        AllocationResult {
            devices: Some(DeviceAllocationResult {
                config: (!config.is_empty()).then_some(config),
                results: (!results.is_empty()).then_some(results),
            }),
            node_selector: self.node_selector(claim),
            allocation_timestamp: None,
        }
    }

    /// Collects the driver configuration: that of each class once, followed by that of the claim.
    fn config(&self, claim: usize) -> Vec<DeviceAllocationConfiguration> {
        let pending: &PendingClaim<'_> = &self.demand.claims[claim];
        let mut chosen: BTreeMap<usize, &Alternative<'_>> = BTreeMap::new();
        for (index, _) in self.allocated.iter().filter(|(index, _)| index.0 == claim) {
            chosen.insert(index.1, self.choice(*index));
        }

        let mut classes: Vec<(&Alternative<'_>, Vec<String>)> = Vec::new();
        for choice in chosen.values().copied() {
            match classes.iter_mut().find(|(known, _)| known.class.metadata.name == choice.class.metadata.name) {
                Some((_, requests)) => requests.push(choice.name.clone()),
                None => classes.push((choice, vec![choice.name.clone()])),
            }
        }

        let from_classes = classes.iter().flat_map(|(choice, requests)| {
            choice.class.spec.config.iter().flatten().map(move |config| ("FromClass", requests.clone(), &config.opaque))
        });
        let own = pending.claim.spec.devices.iter().flat_map(|devices| devices.config.iter().flatten());
        let own = own.map(|config| ("FromClaim", config.requests.clone().unwrap_or_default(), &config.opaque));

        let applies_to = |requests: &[String]| {
            let names =
                |choice: &Alternative<'_>| requests.iter().any(|name| *name == choice.name || name == choice.request);
            requests.is_empty() || chosen.values().any(|choice| names(choice))
        };
        let all = from_classes.chain(own).filter(|(_, requests, _)| applies_to(requests));
        all.map(|(source, requests, opaque)| DeviceAllocationConfiguration {
            source: source.to_owned(),
            // `None` applies the configuration to all requests.
            requests: (!requests.is_empty() && requests.len() != pending.requests.len()).then_some(requests),
            opaque: opaque.clone(),
        })
        .collect()
    }

    /// Returns the selector for the nodes that can access a claim's devices, or `None` for all nodes.
    fn node_selector(&self, claim: usize) -> Option<NodeSelector> {
        let mut term = NodeSelectorTerm::default();
        let add = |merged: &mut Option<Vec<NodeSelectorRequirement>>, extra: &Option<Vec<NodeSelectorRequirement>>| {
            for requirement in extra.iter().flatten() {
                if !merged.iter().flatten().any(|known| known == requirement) {
                    merged.get_or_insert_default().push(requirement.clone());
                }
            }
        };

        for (_, Candidate { device, slice, .. }) in self.allocated_to(claim) {
            let (name, selector) = if slice.spec.per_device_node_selection == Some(true) {
                (&device.node_name, &device.node_selector)
            } else {
                (&slice.spec.node_name, &slice.spec.node_selector)
            };

            if name.is_some() || device.binds_to_node == Some(true) {
                let only = NodeSelectorRequirement {
                    key: "metadata.name".to_owned(),
                    operator: "In".to_owned(),
                    values: Some(vec![self.node.name.clone()]),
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
}

/// Builds an error that aborts the scheduling cycle, because it would occur on any node.
fn failure(reason: String) -> Rejection {
    Rejection {
        reasons: vec![format!("running \"DynamicResources\" filter plugin: {reason}")],
        unresolvable: true,
        is_failure: true,
    }
}

/// Returns whether a device of `slice` is accessible from `node`.
fn is_accessible(slice: &ResourceSlice, device: &Device, node: &NodeInfo) -> bool {
    let from = |name: &Option<String>, all: Option<bool>, selector: &Option<NodeSelector>| match (name, selector) {
        (Some(name), _) => *name == node.name,
        (None, _) if all == Some(true) => true,
        (None, Some(selector)) => node_matches(selector, &node.name, &node.labels),
        (None, None) => false,
    };
    if slice.spec.per_device_node_selection == Some(true) {
        from(&device.node_name, device.all_nodes, &device.node_selector)
    } else {
        from(&slice.spec.node_name, slice.spec.all_nodes, &slice.spec.node_selector)
    }
}

/// Looks up an attribute by its qualified name. A driver may omit its own domain in the slice.
fn attribute<'o>(candidate: &'o Candidate<'_>, name: &str) -> Option<&'o DeviceAttribute> {
    let attributes = candidate.device.attributes.as_ref()?;
    let own = || name.strip_prefix(candidate.id.0)?.strip_prefix('/');
    attributes.get(name).or_else(|| attributes.get(own()?))
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let matches = |expected: &Option<String>, actual: &str| {
        expected.as_deref().is_none_or(|expected| expected.is_empty() || expected == actual)
    };
    matches(&toleration.effect, &taint.effect)
        && matches(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists")
            || toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default())
}
