//! Checks a Pod's requests against a node's allocatable resources.

use crate::resources::Resources;

/// What is looked at first, in this order.
const FIRST: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// A resource of which a node has too little: `cpu` in millicores, all others in whole units.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Insufficient {
    /// The resource's name; `pods` for places.
    pub name: String,
    /// What the pod asks for.
    pub requested: i64,
    /// What others have.
    pub used: i64,
    /// What there is for all.
    pub capacity: i64,
}

/// What a node lacks for one more pod that asks for `wanted`, where `pods` others have `used` of what is `allocatable`.
pub fn insufficient_resources(wanted: &Resources, used: &Resources, allocatable: &Resources, pods: usize) -> Vec<Insufficient> {
    let mut found = Vec::new();
    let mut look = |name: &str, requested: i64, used: i64| {
        let capacity = allocatable.get(name);
        if requested > 0 && requested > capacity.saturating_sub(used) {
            found.push(Insufficient { name: name.to_owned(), requested, used, capacity });
        }
    };
    look("pods", 1, i64::try_from(pods).unwrap_or(i64::MAX));
    let others = wanted.iter().map(|(name, _)| name).filter(|name| !FIRST.contains(name));
    for name in FIRST.into_iter().chain(others) {
        look(name, wanted.get(name), used.get(name));
    }
    found
}
