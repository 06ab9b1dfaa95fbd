//! The device allocator: a backtracking search that satisfies all of a Pod's claims on one node.
//!
//! The first complete solution wins. Devices are tried in the order that drivers publish them, and each combination is
//! tried only once per request.

use std::{cell::OnceCell, collections::HashMap};

use cel::{PER_CALL_LIMIT, Value};
use component_helpers::{labels::node_matches, taints::tolerates_device};
use k8s_openapi::api::{
    core::v1::NodeSelector,
    resource::v1::{Device, DeviceAttribute, DeviceTaint, ResourceSlice},
};
use serde_json::json;

use super::{
    allocation_result::Selected,
    capacity::{self, Capacities, is_shareable},
    demand::{Alternative, Demand, DeviceId, PendingClaim, Pool, consumed},
};
use crate::{cache::NodeInfo, plugins::Rejection};

/// Maximum number of devices allocated to one claim.
const DEVICES_MAX: usize = 32;
/// Maximum search steps per node. Many similar devices would otherwise cause a combinatorial explosion.
const STEPS_MAX: usize = 100_000;

/// Selects the devices for each of `claims`.
///
/// # Errors
/// Returns a rejection if the node cannot satisfy the claims, marked as a failure if a claim or class is invalid.
pub fn allocate<'d>(
    demand: &'d Demand<'d>,
    claims: &[&'d PendingClaim<'d>],
    node: &NodeInfo,
) -> Result<Vec<Vec<Selected<'d>>>, Rejection> {
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let mut search = Search::new(demand, claims, node);
    if search.request(0, 0)? {
        return Ok((0..claims.len()).map(|claim| search.selection(claim)).collect());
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
    claims: Vec<&'d PendingClaim<'d>>,
    pools: Vec<&'d Pool<'d>>,
    candidates: Vec<Candidate<'d>>,
    /// The partial solution: each request with an index into `candidates`.
    allocated: Vec<(RequestIndex, usize)>,
    /// Caches the capacity that a request would consume of a candidate, or `None` if the candidate does not match it.
    matching: HashMap<(RequestIndex, usize), Option<Capacities<'d>>>,
    steps: usize,
}

impl<'d> Search<'d> {
    fn new(demand: &'d Demand<'d>, claims: &[&'d PendingClaim<'d>], node: &NodeInfo) -> Self {
        let mut pools = Vec::new();
        let mut candidates = Vec::new();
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

        let claims = claims.to_vec();
        Self { demand, claims, pools, candidates, allocated: Vec::new(), matching: HashMap::new(), steps: 0 }
    }

    fn choice(&self, (claim, request, alternative): RequestIndex) -> &'d Alternative<'d> {
        &self.claims[claim].requests[request][alternative]
    }

    /// Tries to satisfy this request and all following ones.
    fn request(&mut self, claim: usize, request: usize) -> Result<bool, Rejection> {
        let Some(&pending) = self.claims.get(claim) else {
            return Ok(true);
        };
        let Some(choices) = pending.requests.get(request) else {
            return self.request(claim + 1, 0);
        };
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

    /// Allocates every matching device that has capacity left (allocation mode `All`). There must be at least one.
    fn allocate_all(&mut self, index: RequestIndex) -> Result<bool, Rejection> {
        let claim = self.claims[index.0].key.clone();
        let choice = self.choice(index);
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
            if self.matches(index, position)? && self.has_capacity(index, position, &[]) {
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

    /// Returns whether no allocation holds the device exclusively. Admin access conflicts only with its own claim.
    fn is_free(&self, index: RequestIndex, position: usize) -> bool {
        let admin = self.choice(index).admin;
        let Candidate { id, device, .. } = self.candidates[position];
        if is_shareable(device) {
            // The driver may have allowed sharing after the device was allocated.
            return admin || !self.demand.used.is_exclusive(id);
        }

        let allocated =
            self.allocated.iter().any(|(by, candidate)| *candidate == position && (!admin || by.0 == index.0));
        !allocated && (admin || !self.demand.used.contains(id))
    }

    fn consumption(&self, index: RequestIndex, position: usize) -> Option<&Capacities<'d>> {
        self.matching.get(&(index, position))?.as_ref()
    }

    /// Returns whether a matching device has room for the request's share, besides the shares of other claims and those
    /// in the partial solution `allocated`.
    fn has_capacity(&self, index: RequestIndex, position: usize, allocated: &[(RequestIndex, usize)]) -> bool {
        let Candidate { id, device, .. } = self.candidates[position];
        if !is_shareable(device) || self.choice(index).admin {
            return true;
        }

        let others = allocated.iter().filter(|(by, other)| *other == position && !self.choice(*by).admin);
        let requests = others.map(|(by, _)| *by).chain([index]);
        device.capacity.iter().flatten().all(|(name, available)| {
            let mut total = self.demand.used.consumed(id, name);
            for request in requests.clone() {
                if let Some(share) = self.consumption(request, position).and_then(|share| share.get(name.as_str())) {
                    total.add(share);
                }
            }
            total <= capacity::parse(&available.value)
        })
    }

    /// Checks a device against the request's capacity requirements and all selectors. Results are cached.
    fn matches(&mut self, index: RequestIndex, position: usize) -> Result<bool, Rejection> {
        if let Some(known) = self.matching.get(&(index, position)) {
            return Ok(known.is_some());
        }

        let candidate = &self.candidates[position];
        let (driver, pool, device) = candidate.id;
        let value = candidate.value.get_or_init(|| cel::device::value(driver, &json!(candidate.device)));
        let mut matches = true;
        for selector in &*self.choice(index).selectors {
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

        let consumption =
            matches.then(|| capacity::consumption(candidate.device, self.choice(index).capacity)).flatten();
        let matches = consumption.is_some();
        self.matching.insert((index, position), consumption);
        Ok(matches)
    }

    /// Returns whether the device's taints are tolerated, and enough of its capacity and shared counters is left.
    fn is_usable(&self, index: RequestIndex, position: usize) -> bool {
        let candidate = &self.candidates[position];
        let tolerations = self.choice(index).tolerations;
        let is_untolerated = |taint: &DeviceTaint| {
            matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
                && !tolerations.iter().any(|toleration| tolerates_device(toleration, taint))
        };
        !candidate.device.taints.iter().flatten().any(is_untolerated)
            && self.has_capacity(index, position, &self.allocated)
            && self.has_counters(position)
    }

    /// Returns whether the pool has the counters for a device, which consumes them once however often it is allocated.
    fn has_counters(&self, position: usize) -> bool {
        let candidate = &self.candidates[position];
        if candidate.device.consumes_counters.is_none() || self.demand.used.contains(candidate.id) {
            return true;
        }

        let mut positions: Vec<usize> = self.allocated.iter().map(|(_, other)| *other).collect();
        positions.sort_unstable();
        positions.dedup();
        let others = positions.iter().filter(|other| **other != position).map(|other| &self.candidates[*other]);
        // The pool's counters already reflect the devices in `used`.
        let others =
            others.filter(|other| std::ptr::eq(other.pool, candidate.pool) && !self.demand.used.contains(other.id));

        consumed(candidate.device).all(|(counter, mut needed)| {
            let allocated = others.clone().flat_map(|other| consumed(other.device));
            allocated.filter(|(other, _)| *other == counter).for_each(|(_, value)| needed.add(&value));
            candidate.pool.counters.get(&counter).is_some_and(|left| *left >= needed)
        })
    }

    /// Returns whether the claim's constraints still hold with this device added.
    fn satisfies_constraints(&self, index: RequestIndex, position: usize) -> bool {
        let pending = self.claims[index.0];
        let choice = self.choice(index);
        pending.constraints.iter().all(|constraint| {
            let requests = constraint.requests.as_deref().unwrap_or_default();
            let applies_to = |choice: &Alternative<'_>| requests.is_empty() || choice.is_among(requests);

            let (name, same) = match (&constraint.match_attribute, &constraint.distinct_attribute) {
                (Some(name), _) => (name, true),
                (None, Some(name)) => (name, false),
                (None, None) => return false,
            };
            if !applies_to(choice) {
                return true;
            }

            let Some(own) = attribute(&self.candidates[position], name) else {
                return false;
            };
            let mut others = self.allocated_to(index.0).filter(|(choice, _)| applies_to(choice));
            others.all(|(_, candidate)| (attribute(candidate, name) == Some(own)) == same)
        })
    }

    /// Returns the devices of a satisfied claim.
    fn selection(&self, claim: usize) -> Vec<Selected<'d>> {
        let own = self.allocated.iter().filter(|(index, _)| index.0 == claim);
        let selected = own.map(|&(index, position)| {
            let Candidate { device, slice, .. } = self.candidates[position];
            let share = self.consumption(index, position).filter(|_| is_shareable(device)).cloned();
            Selected { choice: self.choice(index), rank: index.2, device, slice, share }
        });
        selected.collect()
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
