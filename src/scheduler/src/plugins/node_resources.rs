//! Room: a node must have it, and the emptier and more evenly used is the better.

use component_helpers::resource_fit::insufficient_resources;

use super::{MAX_SCORE, Refusal};
use crate::{cache::NodeInfo, framework::Cycle};

/// What scoring looks at.
const SCORED: [&str; 2] = ["cpu", "memory"];

/// Refuses nodes without room for the pod.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    let lacking = insufficient_resources(&cycle.pod.requests.real, &node.requested, &node.allocatable, node.pods.len());
    if lacking.is_empty() {
        return Ok(());
    }
    let (places, others): (Vec<_>, Vec<_>) = lacking.into_iter().partition(|lacking| lacking.name == "pods");
    let unresolvable = others.iter().any(|lacking| lacking.requested > lacking.capacity);
    let reasons = places.iter().map(|_| "Too many pods".to_owned());
    let reasons = reasons.chain(others.iter().map(|lacking| format!("Insufficient {}", lacking.name))).collect();
    Err(Refusal { reasons, unresolvable, is_failure: false })
}

/// The more is left, the better.
pub fn least_allocated(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let left = |node: &&NodeInfo| {
        let mut scores = Vec::new();
        for name in SCORED {
            let all = node.allocatable.get(name);
            if all > 0 {
                let used = node.weighed.get(name).saturating_add(cycle.pod.requests.weighed.get(name));
                scores.push(if used > all { 0 } else { (all - used).saturating_mul(MAX_SCORE) / all });
            }
        }
        scores.iter().sum::<i64>() / i64::try_from(scores.len().max(1)).unwrap_or(1)
    };
    nodes.iter().map(left).collect()
}

/// The more alike the used shares of CPU and memory, the better.
pub fn balanced_allocation(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let wanted = &cycle.pod.requests.real;
    if SCORED.iter().all(|name| wanted.get(name) == 0) {
        return vec![0; nodes.len()];
    }
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "a share needs no exact digits")]
    let even = |node: &&NodeInfo| {
        let shares: Vec<f64> = SCORED
            .iter()
            .filter(|name| node.allocatable.get(name) > 0)
            .map(|name| {
                let used = node.requested.get(name).saturating_add(wanted.get(name)) as f64;
                (used / node.allocatable.get(name) as f64).min(1.0)
            })
            .collect();
        let deviation = match shares.as_slice() {
            [one, other] => (one - other).abs() / 2.0,
            _ => 0.0,
        };
        ((1.0 - deviation) * MAX_SCORE as f64) as i64
    };
    nodes.iter().map(even).collect()
}
