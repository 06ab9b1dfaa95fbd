//! Finds devices for all claims of a pod on one node: one after the other is tried, and given back when it leads nowhere.
//!
//! The first complete answer is taken. Devices are tried in the order in which drivers offer them, and within a request each set
//! of them only once, whatever its order.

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

use super::demand::{Choice, Demand, Id, Pool, Wanted, consumed, key_of};
use crate::{cache::NodeInfo, plugins::Refusal};

/// A claim is given no more devices than these.
const DEVICES_MAX: usize = 32;
/// So many devices are looked at before a node is given up: many that are alike can be combined in endless ways.
const STEPS_MAX: usize = 100_000;

/// Devices for each claim that has none.
///
/// # Errors
/// Why there are none on this node; a failure when a claim or class makes no sense.
pub fn allocate(demand: &Demand<'_>, node: &NodeInfo) -> Result<Vec<AllocationResult>, Refusal> {
    if demand.claims.is_empty() {
        return Ok(Vec::new());
    }
    let mut search = Search::new(demand, node);
    if search.request(0, 0)? {
        return Ok((0..demand.claims.len()).map(|claim| search.result(claim)).collect());
    }
    let invalid = search.pools.iter().any(|pool| !pool.is_valid);
    Err(Refusal::unresolvable(if invalid {
        "invalid resource pools were encountered"
    } else {
        "cannot allocate all claims"
    }))
}

/// A device that is reached from the node.
struct Offer<'d> {
    id: Id<'d>,
    device: &'d Device,
    slice: &'d ResourceSlice,
    pool: &'d Pool<'d>,
    /// As expressions see it.
    value: OnceCell<Value>,
}

/// Which claim, which of its requests, which of the alternatives.
type Place = (usize, usize, usize);

struct Search<'d> {
    demand: &'d Demand<'d>,
    node: &'d NodeInfo,
    pools: Vec<&'d Pool<'d>>,
    offers: Vec<Offer<'d>>,
    /// What is taken so far, and for whom.
    taken: Vec<(Place, usize)>,
    matching: HashMap<(Place, usize), bool>,
    steps: usize,
}

impl<'d> Search<'d> {
    fn new(demand: &'d Demand<'_>, node: &'d NodeInfo) -> Self {
        let (mut pools, mut offers) = (Vec::new(), Vec::new());
        for pool in &demand.pools {
            let reached = pool.slices.iter().copied().flat_map(|slice| {
                let devices = slice.spec.devices.iter().flatten();
                devices.filter(move |device| reaches(slice, device, node)).map(move |device| (slice, device))
            });
            let before = offers.len();
            offers.extend(reached.map(|(slice, device)| Offer {
                id: (pool.driver, pool.name, device.name.as_str()),
                device,
                slice,
                pool,
                value: OnceCell::new(),
            }));
            if offers.len() > before {
                pools.push(pool);
            }
            if !pool.is_complete || !pool.is_valid {
                offers.truncate(before);
            }
        }
        // Several claims cannot share a device yet, and nobody waits for one to be made ready.
        offers.retain(|offer| {
            offer.device.allow_multiple_allocations != Some(true)
                && offer.device.binding_conditions.as_ref().is_none_or(Vec::is_empty)
        });
        Self { demand, node, pools, offers, taken: Vec::new(), matching: HashMap::new(), steps: 0 }
    }

    fn choice(&self, (claim, request, alternative): Place) -> &'d Choice<'d> {
        &self.demand.claims[claim].requests[request][alternative]
    }

    /// Satisfies this request and all that follow.
    fn request(&mut self, claim: usize, request: usize) -> Result<bool, Refusal> {
        let demand = self.demand;
        let Some(wanted) = demand.claims.get(claim) else { return Ok(true) };
        let Some(choices) = wanted.requests.get(request) else { return self.request(claim + 1, 0) };
        for (alternative, choice) in choices.iter().enumerate() {
            let place = (claim, request, alternative);
            let done = match choice.count {
                Some(count) => self.some(place, count, 0)?,
                None => self.all(place)?,
            };
            if done {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes `left` more devices, of those from `from` on.
    fn some(&mut self, place: Place, left: usize, from: usize) -> Result<bool, Refusal> {
        if left == 0 {
            return self.request(place.0, place.1 + 1);
        }
        if self.given(place.0).count().saturating_add(left) > DEVICES_MAX {
            return Ok(false);
        }
        for at in from..self.offers.len() {
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return Err(Refusal::unresolvable("timed out trying to allocate devices"));
            }
            let fits = self.is_free(place, at)
                && self.matches(place, at)?
                && self.is_usable(place, at)
                && self.is_constrained(place, at);
            if !fits {
                continue;
            }
            self.taken.push((place, at));
            if self.some(place, left - 1, at + 1)? {
                return Ok(true);
            }
            self.taken.pop();
        }
        Ok(false)
    }

    /// Takes every device that matches; all of nothing is nothing.
    fn all(&mut self, place: Place) -> Result<bool, Refusal> {
        let (claim, choice) = (key_of(self.demand.claims[place.0].claim), self.choice(place));
        let request = &choice.name;
        if let Some(pool) = self.pools.iter().find(|pool| !pool.is_complete || !pool.is_valid) {
            let why = if pool.is_complete { "invalid" } else { "being updated" };
            return Err(failure(format!(
                "claim {claim}, request {request}: asks for all devices, but resource pool {}/{} is currently {why}",
                pool.driver, pool.name
            )));
        }
        let mut wanted = Vec::new();
        for at in 0..self.offers.len() {
            if self.matches(place, at)? {
                wanted.push(at);
            }
        }
        let before = self.taken.len();
        if wanted.is_empty() || self.given(place.0).count() + wanted.len() > DEVICES_MAX {
            return Ok(false);
        }
        for at in wanted {
            if !self.is_free(place, at) || !self.is_usable(place, at) {
                self.taken.truncate(before);
                return Ok(false);
            }
            if !self.is_constrained(place, at) {
                let (driver, pool, device) = self.offers[at].id;
                return Err(failure(format!(
                    "claim {claim}, request {request}: cannot add device {driver}/{pool}/{device} because a claim \
                     constraint would not be satisfied"
                )));
            }
            self.taken.push((place, at));
        }
        if self.request(place.0, place.1 + 1)? {
            return Ok(true);
        }
        self.taken.truncate(before);
        Ok(false)
    }

    /// What a claim has been given so far.
    fn given(&self, claim: usize) -> impl Iterator<Item = (&'d Choice<'d>, &Offer<'d>)> {
        let own = self.taken.iter().filter(move |(place, _)| place.0 == claim);
        own.map(|(place, at)| (self.choice(*place), &self.offers[*at]))
    }

    /// Whether a device is nobody's; who administers it minds only its own claim.
    fn is_free(&self, place: Place, at: usize) -> bool {
        let admin = self.choice(place).admin;
        let taken = self.taken.iter().any(|(by, offer)| *offer == at && (!admin || by.0 == place.0));
        !taken && (admin || !self.demand.used.contains(&self.offers[at].id))
    }

    /// Whether a device is what the request and its class ask for.
    fn matches(&mut self, place: Place, at: usize) -> Result<bool, Refusal> {
        if let Some(known) = self.matching.get(&(place, at)) {
            return Ok(*known);
        }
        let offer = &self.offers[at];
        let (driver, pool, device) = offer.id;
        let value = offer.value.get_or_init(|| cel::device::value(driver, &json!(offer.device)));
        let mut matches = true;
        for selector in &self.choice(place).selectors {
            let program = selector.program.as_ref();
            let program = program.map_err(|why| failure(format!("{}: CEL compile error: {why}", selector.origin)))?;
            let (found, _) = program.run(&[("device", value.clone())], PER_CALL_LIMIT);
            let found = found.map_err(|why| {
                let on = format!("{} on device {driver}/{pool}/{device}", selector.origin);
                failure(format!("{on}: CEL runtime error: {why}"))
            })?;
            if !found.is_true() {
                matches = false;
                break;
            }
        }
        self.matching.insert((place, at), matches);
        Ok(matches)
    }

    /// Whether no taint keeps a device away, and enough is left of what it shares with others.
    fn is_usable(&self, place: Place, at: usize) -> bool {
        let (offer, tolerations) = (&self.offers[at], self.choice(place).tolerations);
        let repels = |taint: &DeviceTaint| {
            matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
                && !tolerations.iter().any(|toleration| tolerates(toleration, taint))
        };
        if offer.device.taints.iter().flatten().any(repels) {
            return false;
        }
        consumed(offer.device).all(|(counter, mut wanted)| {
            let others = self.taken.iter().map(|(_, at)| &self.offers[*at]);
            let beside = others.filter(|other| (other.id.0, other.id.1) == (offer.id.0, offer.id.1));
            let taken = beside.flat_map(|other| consumed(other.device)).filter(|(other, _)| *other == counter);
            taken.for_each(|(_, value)| wanted.add(&value));
            offer.pool.counters.get(&counter).is_some_and(|left| *left >= wanted)
        })
    }

    /// Whether all that the claim wants between its devices still holds with this one.
    fn is_constrained(&self, place: Place, at: usize) -> bool {
        let (wanted, choice) = (&self.demand.claims[place.0], self.choice(place));
        wanted.constraints.iter().all(|constraint| {
            let requests = constraint.requests.as_deref().unwrap_or_default();
            let concerns = |choice: &Choice<'_>| {
                requests.is_empty() || requests.iter().any(|name| *name == choice.name || name == choice.request)
            };
            let (name, same) = match (&constraint.match_attribute, &constraint.distinct_attribute) {
                (Some(name), _) => (name, true),
                (None, Some(name)) => (name, false),
                (None, None) => return false,
            };
            if !concerns(choice) {
                return true;
            }
            let Some(own) = attribute(&self.offers[at], name) else { return false };
            let mut others = self.given(place.0).filter(|(choice, _)| concerns(choice));
            others.all(|(_, offer)| (attribute(offer, name) == Some(own)) == same)
        })
    }

    /// What is written into a claim that has got what it asks for.
    fn result(&self, claim: usize) -> AllocationResult {
        let results = self.given(claim).map(|(choice, offer)| DeviceRequestAllocationResult {
            request: choice.name.clone(),
            driver: offer.id.0.to_owned(),
            pool: offer.id.1.to_owned(),
            device: offer.id.2.to_owned(),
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

    /// What drivers are told: first what the classes say, each once, then the claim.
    fn config(&self, claim: usize) -> Vec<DeviceAllocationConfiguration> {
        let wanted: &Wanted<'_> = &self.demand.claims[claim];
        let mut chosen: BTreeMap<usize, &Choice<'_>> = BTreeMap::new();
        for (place, _) in self.taken.iter().filter(|(place, _)| place.0 == claim) {
            chosen.insert(place.1, self.choice(*place));
        }
        let mut classes: Vec<(&Choice<'_>, Vec<String>)> = Vec::new();
        for choice in chosen.values().copied() {
            match classes.iter_mut().find(|(known, _)| known.class.metadata.name == choice.class.metadata.name) {
                Some((_, requests)) => requests.push(choice.name.clone()),
                None => classes.push((choice, vec![choice.name.clone()])),
            }
        }
        let general = classes.iter().flat_map(|(choice, requests)| {
            choice.class.spec.config.iter().flatten().map(move |config| ("FromClass", requests.clone(), &config.opaque))
        });
        let own = wanted.claim.spec.devices.iter().flat_map(|devices| devices.config.iter().flatten());
        let own = own.map(|config| ("FromClaim", config.requests.clone().unwrap_or_default(), &config.opaque));
        let concerns = |requests: &[String]| {
            let names =
                |choice: &Choice<'_>| requests.iter().any(|name| *name == choice.name || name == choice.request);
            requests.is_empty() || chosen.values().any(|choice| names(choice))
        };
        let all = general.chain(own).filter(|(_, requests, _)| concerns(requests));
        all.map(|(source, requests, opaque)| DeviceAllocationConfiguration {
            source: source.to_owned(),
            // None means all.
            requests: (!requests.is_empty() && requests.len() != wanted.requests.len()).then_some(requests),
            opaque: opaque.clone(),
        })
        .collect()
    }

    /// From where a claim's devices are reached; `None` for everywhere.
    fn node_selector(&self, claim: usize) -> Option<NodeSelector> {
        let mut term = NodeSelectorTerm::default();
        let add = |all: &mut Option<Vec<NodeSelectorRequirement>>, more: &Option<Vec<NodeSelectorRequirement>>| {
            for requirement in more.iter().flatten() {
                if !all.iter().flatten().any(|known| known == requirement) {
                    all.get_or_insert_default().push(requirement.clone());
                }
            }
        };
        for (_, Offer { device, slice, .. }) in self.given(claim) {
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
            // There is one term at most.
            if let Some(more) = selector.as_ref().and_then(|selector| selector.node_selector_terms.first()) {
                add(&mut term.match_fields, &more.match_fields);
                add(&mut term.match_expressions, &more.match_expressions);
            }
        }
        (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
    }
}

/// Something that no other node makes right.
fn failure(why: String) -> Refusal {
    Refusal {
        reasons: vec![format!("running \"DynamicResources\" filter plugin: {why}")],
        unresolvable: true,
        is_failure: true,
    }
}

/// Whether a device of `slice` is reached from `node`.
fn reaches(slice: &ResourceSlice, device: &Device, node: &NodeInfo) -> bool {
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

/// An attribute by its full name; the driver's own ones may be written without its domain.
fn attribute<'o>(offer: &'o Offer<'_>, name: &str) -> Option<&'o DeviceAttribute> {
    let attributes = offer.device.attributes.as_ref()?;
    let own = || name.strip_prefix(offer.id.0)?.strip_prefix('/');
    attributes.get(name).or_else(|| attributes.get(own()?))
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let is = |wanted: &Option<String>, given: &str| {
        wanted.as_deref().is_none_or(|wanted| wanted.is_empty() || wanted == given)
    };
    is(&toleration.effect, &taint.effect)
        && is(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists")
            || toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default())
}
