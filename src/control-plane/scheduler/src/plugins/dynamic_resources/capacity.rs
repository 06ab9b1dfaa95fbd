//! Consumable capacity: how much of a device a request consumes, and how much of it other allocations hold.
//!
//! A device with `allowMultipleAllocations` is allocated in shares until one of its capacities is exhausted. Any other
//! device is allocated exclusively, and capacity requests only select it.

use std::collections::{BTreeMap, HashMap, HashSet};

use apimachinery::quantity::{Format, Quantity};
use k8s_openapi::{
    api::resource::v1::{
        AllocationResult, CapacityRequestPolicy, CapacityRequestPolicyRange, CapacityRequirements, Device,
        DeviceCapacity,
    },
    apimachinery::pkg::api::resource::Quantity as ApiQuantity,
};

use super::{demand::DeviceId, results};

/// Quantities by capacity name.
pub type Capacities<'a> = BTreeMap<&'a str, Quantity>;

/// The devices that are allocated, or assumed to be. Admin access does not count.
#[derive(Default)]
pub struct Usage<'a> {
    exclusive: HashSet<DeviceId<'a>>,
    /// The sum of the shares of each shared device.
    shared: HashMap<DeviceId<'a>, Capacities<'a>>,
}

impl<'a> Usage<'a> {
    /// Sums up `allocations`.
    pub fn of(allocations: impl Iterator<Item = &'a AllocationResult>) -> Self {
        let mut usage = Self::default();
        for result in allocations.flat_map(results).filter(|result| result.admin_access != Some(true)) {
            let id = (result.driver.as_str(), result.pool.as_str(), result.device.as_str());
            if result.share_id.is_none() {
                usage.exclusive.insert(id);
                continue;
            }

            let total = usage.shared.entry(id).or_default();
            for (name, quantity) in result.consumed_capacity.iter().flatten() {
                total.entry(name).or_insert_with(Quantity::zero).add(&parse(quantity));
            }
        }

        usage
    }

    /// Returns whether the device has any allocation.
    pub fn contains(&self, id: DeviceId<'_>) -> bool {
        self.is_exclusive(id) || self.shared.contains_key(&id)
    }

    /// Returns whether one allocation holds the whole device.
    pub fn is_exclusive(&self, id: DeviceId<'_>) -> bool {
        self.exclusive.contains(&id)
    }

    /// Returns how much of one capacity the shares of a device consume.
    pub fn consumed(&self, id: DeviceId<'_>, capacity: &str) -> Quantity {
        self.shared.get(&id).and_then(|total| total.get(capacity)).cloned().unwrap_or_else(Quantity::zero)
    }
}

/// Returns whether the device can be allocated in shares.
pub fn is_shareable(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

/// Returns how much of each capacity a request would consume, or `None` if not even the unused device satisfies it.
pub fn consumption<'a>(device: &'a Device, requirements: Option<&CapacityRequirements>) -> Option<Capacities<'a>> {
    let requests = requirements.and_then(|requirements| requirements.requests.as_ref());
    let is_defined = |name: &String| device.capacity.as_ref().is_some_and(|capacity| capacity.contains_key(name));
    if !requests.into_iter().flat_map(BTreeMap::keys).all(is_defined) {
        return None;
    }

    let capacities = device.capacity.iter().flatten().map(|(name, capacity)| {
        let requested = requests.and_then(|requests| requests.get(name)).map(parse);
        let consumed = apply_policy(capacity, requested)?;
        (consumed.sign() >= 0 && consumed <= parse(&capacity.value)).then_some((name.as_str(), consumed))
    });
    capacities.collect()
}

/// Rounds a request up to the next quantity that the policy allows. No request means the default, or else all.
fn apply_policy(capacity: &DeviceCapacity, requested: Option<Quantity>) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return Some(parse(policy.and_then(|policy| policy.default.as_ref()).unwrap_or(&capacity.value)));
    };

    match policy {
        Some(CapacityRequestPolicy { valid_range: Some(range), .. }) => round_into_range(requested, range),
        Some(CapacityRequestPolicy { valid_values: Some(values), .. }) if !values.is_empty() => {
            values.iter().map(parse).filter(|value| *value >= requested).min()
        }
        _ => Some(requested),
    }
}

fn round_into_range(requested: Quantity, range: &CapacityRequestPolicyRange) -> Option<Quantity> {
    let min = parse(&range.min);
    let rounded = match &range.step {
        _ if requested <= min => min,
        None => requested,
        Some(step) => {
            let step = Some(parse(step).value()).filter(|step| *step > 0)?;
            let excess = requested.value().checked_sub(min.value())? % step;
            let value = if excess == 0 { requested.value() } else { requested.value().checked_add(step - excess)? };
            // The request may exceed the range of `value`.
            Some(Quantity::from_i64(value, Format::BinarySi)).filter(|rounded| *rounded >= requested)?
        }
    };
    range.max.as_ref().is_none_or(|max| rounded <= parse(max)).then_some(rounded)
}

/// Parses a quantity. The API server rejects invalid ones, which count as zero.
pub fn parse(quantity: &ApiQuantity) -> Quantity {
    quantity.0.parse().unwrap_or_else(|_| Quantity::zero())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn consumed(policy: &Value, requests: &Value) -> Option<String> {
        let device = json!({"name": "d", "capacity": {"memory": {"value": "8Gi", "requestPolicy": policy}}});
        let device = from_value(device).unwrap();
        let requirements = from_value(json!({"requests": requests})).unwrap();
        consumption(&device, Some(&requirements)).map(|consumed| consumed["memory"].canonical())
    }

    #[test]
    fn requests_are_rounded_up_by_the_policy() {
        let range = json!({"default": "3Gi", "validRange": {"min": "1Gi", "step": "2Gi", "max": "6Gi"}});
        let values = json!({"default": "1Gi", "validValues": ["1Gi", "4Gi"]});
        let zero_step = json!({"default": "1Gi", "validRange": {"min": "1Gi", "step": "0"}});
        for (policy, requested, expected) in [
            (&Value::Null, "100Mi", Some("100Mi")),
            (&Value::Null, "9Gi", None),
            (&Value::Null, "-1Gi", None),
            (&range, "1", Some("1Gi")),
            (&range, "3Gi", Some("3Gi")),
            (&range, "3073Mi", Some("5Gi")),
            (&range, "6Gi", None),
            (&range, "1e30", None),
            (&values, "2Gi", Some("4Gi")),
            (&values, "5Gi", None),
            (&zero_step, "2Gi", None),
        ] {
            assert_eq!(consumed(policy, &json!({"memory": requested})).as_deref(), expected, "{requested} {policy}");
        }
    }

    #[test]
    fn unrequested_capacity_is_consumed_by_default_or_in_full() {
        assert_eq!(consumed(&json!({"default": "1Gi"}), &json!({})).as_deref(), Some("1Gi"));
        assert_eq!(consumed(&Value::Null, &json!({})).as_deref(), Some("8Gi"));
    }

    #[test]
    fn device_without_a_requested_capacity_does_not_match() {
        assert_eq!(consumed(&Value::Null, &json!({"cores": "1"})), None);
    }
}
