//! Checks a Pod's requests against a node's allocatable resources.

use crate::resources::Resources;

/// Resources that are checked, in this order, before all others.
const CHECKED_FIRST: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// A resource that a node lacks. `cpu` is in millicores, all others are in whole units.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InsufficientResource {
    /// The resource name, or `pods` if the node is at its Pod limit.
    pub name: String,
    /// The Pod's request.
    pub requested: i64,
    /// The sum of the other Pods' requests.
    pub used: i64,
    /// The node's allocatable quantity.
    pub capacity: i64,
}

/// Returns the resources that a node lacks for a Pod with `requests`, given that `pods` other Pods request `used`.
pub fn insufficient_resources(
    requests: &Resources,
    used: &Resources,
    allocatable: &Resources,
    pods: usize,
) -> Vec<InsufficientResource> {
    let mut insufficient = Vec::new();
    let mut check = |name: &str, requested: i64, used: i64| {
        let capacity = allocatable.get(name);
        if requested > capacity.saturating_sub(used) {
            insufficient.push(InsufficientResource { name: name.to_owned(), requested, used, capacity });
        }
    };
    check("pods", 1, i64::try_from(pods).unwrap_or(i64::MAX));

    let standard = CHECKED_FIRST.into_iter().map(|name| (name, requests.get(name)));
    for (name, requested) in standard.chain(requests.others()).filter(|(_, requested)| *requested > 0) {
        check(name, requested, used.get(name));
    }
    insufficient
}
