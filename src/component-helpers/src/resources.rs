//! Resource quantities and the effective requests of a Pod.

use std::collections::BTreeMap;

use apimachinery::{pod_resources::peak_usage, quantity::Quantity};
use k8s_openapi::{
    api::core::v1::{Container, PodSpec},
    apimachinery::pkg::api::resource::Quantity as ApiQuantity,
};

/// CPU request, in millicores, that scoring assumes for a container without one.
const DEFAULT_MILLI_CPU: i64 = 100;
/// Memory request, in bytes, that scoring assumes for a container without one.
const DEFAULT_MEMORY: i64 = 200 * 1024 * 1024;

/// The resources that every node has.
const STANDARD: [&str; 4] = ["cpu", "ephemeral-storage", "memory", "pods"];

/// Quantities by resource name. `cpu` is in millicores, all others are in whole units.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    /// The quantities of [`STANDARD`]. The scheduler reads them for hundreds of nodes per Pod.
    standard: [Option<i64>; STANDARD.len()],
    others: BTreeMap<String, i64>,
}

impl Resources {
    /// Parses a ResourceList. Invalid quantities count as zero; the API server rejects them anyway.
    pub fn from_list(list: Option<&BTreeMap<String, ApiQuantity>>) -> Self {
        let mut resources = Self::default();
        list.into_iter().flatten().for_each(|(name, text)| resources.set(name, amount(name, &text.0)));
        resources
    }

    /// Returns the quantity of `name`, or zero if it is absent.
    #[inline]
    pub fn get(&self, name: &str) -> i64 {
        self.find(name).unwrap_or_default()
    }

    #[inline]
    fn find(&self, name: &str) -> Option<i64> {
        match standard_index(name) {
            Some(index) => self.standard[index],
            None => self.others.get(name).copied(),
        }
    }

    /// Sets the quantity of `name`, replacing any previous value.
    pub fn set(&mut self, name: &str, value: i64) {
        match standard_index(name) {
            Some(index) => self.standard[index] = Some(value),
            None => _ = self.others.insert(name.to_owned(), value),
        }
    }

    /// Iterates over the quantities: CPU, ephemeral storage, memory and Pods, then the others in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let standard = STANDARD.into_iter().zip(self.standard).filter_map(|(name, value)| Some((name, value?)));
        standard.chain(self.others())
    }

    /// Iterates over huge pages and extended resources, in name order.
    pub fn others(&self) -> impl Iterator<Item = (&str, i64)> {
        self.others.iter().map(|(name, value)| (name.as_str(), *value))
    }

    /// Adds each quantity of `other`, saturating on overflow.
    pub fn add(&mut self, other: &Self) {
        other.iter().for_each(|(name, value)| self.set(name, self.get(name).saturating_add(value)));
    }

    /// Subtracts each quantity of `other`. Results may be negative.
    pub fn subtract(&mut self, other: &Self) {
        other.iter().for_each(|(name, value)| self.set(name, self.get(name).saturating_sub(value)));
    }

    /// Sets each quantity to the maximum of `self` and `other`.
    fn max_assign(&mut self, other: &Self) {
        other.iter().for_each(|(name, value)| self.set(name, self.find(name).map_or(value, |own| own.max(value))));
    }
}

#[inline]
fn standard_index(name: &str) -> Option<usize> {
    match name {
        "cpu" => Some(0),
        "ephemeral-storage" => Some(1),
        "memory" => Some(2),
        "pods" => Some(3),
        _ => None,
    }
}

/// Parses a quantity: `cpu` into millicores, all others into whole units. Invalid input yields zero.
pub fn amount(name: &str, text: &str) -> i64 {
    let Ok(quantity) = text.parse::<Quantity>() else { return 0 };
    if name == "cpu" { quantity.milli_value() } else { quantity.value() }
}

/// The effective resource requests of a Pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requests {
    /// The requests that must fit into the node's allocatable resources.
    pub real: Resources,
    /// CPU and memory for scoring, with non-zero defaults for containers that request none.
    pub non_zero: Resources,
}

impl Requests {
    /// Computes the peak of the containers' concurrent requests, overridden by Pod-level requests, plus the Pod
    /// overhead.
    pub fn of(spec: &PodSpec) -> Self {
        let overhead = Resources::from_list(spec.overhead.as_ref());
        let total = |request: &dyn Fn(&Container) -> Resources| {
            let is_sidecar = |container: &Container| container.restart_policy.as_deref() == Some("Always");
            let init =
                spec.init_containers.iter().flatten().map(|container| (request(container), is_sidecar(container)));
            let mut sum = peak_usage(spec.containers.iter().map(request), init, Resources::add, Resources::max_assign);
            if let Some(pod_level) = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()) {
                Resources::from_list(Some(pod_level)).iter().for_each(|(name, value)| sum.set(name, value));
            }
            sum.add(&overhead);
            sum
        };
        Self { real: total(&requested), non_zero: total(&non_zero) }
    }
}

fn requested(container: &Container) -> Resources {
    Resources::from_list(container.resources.as_ref().and_then(|resources| resources.requests.as_ref()))
}

fn non_zero(container: &Container) -> Resources {
    let real = requested(container);
    let or = |name: &str, default| real.find(name).unwrap_or(default);
    let mut non_zero = Resources::default();
    non_zero.set("cpu", or("cpu", DEFAULT_MILLI_CPU));
    non_zero.set("memory", or("memory", DEFAULT_MEMORY));
    non_zero
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn cpu(spec: serde_json::Value) -> i64 {
        Requests::of(&from_value(spec).expect("a PodSpec")).real.get("cpu")
    }

    #[test]
    fn largest_init_container_request_counts() {
        let container = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let spec = json!({"containers": [container("a", "1"), container("b", "500m")],
                          "initContainers": [container("i", "2"), container("j", "1")]});
        assert_eq!(cpu(spec), 2000);
    }

    #[test]
    fn sidecar_requests_add_to_later_containers() {
        let container = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("s", "1");
        sidecar["restartPolicy"] = json!("Always");
        let spec = json!({"containers": [container("a", "1")], "initContainers": [sidecar, container("i", "2")]});
        assert_eq!(cpu(spec), 3000);
    }

    #[test]
    fn missing_requests_default_only_for_scoring() {
        let requests = Requests::of(&from_value(json!({"containers": [{"name": "a"}]})).expect("a PodSpec"));
        assert_eq!(requests.real.get("cpu"), 0);
        assert_eq!(requests.non_zero.get("cpu"), DEFAULT_MILLI_CPU);
        assert_eq!(requests.non_zero.get("memory"), DEFAULT_MEMORY);
    }
}
