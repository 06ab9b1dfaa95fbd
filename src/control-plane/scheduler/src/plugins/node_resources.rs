//! The NodeResourcesFit and NodeResourcesBalancedAllocation plugins.

use component_helpers::resource_fit::insufficient_resources;

use super::{MAX_SCORE, Rejection};
use crate::{cache::NodeInfo, framework::Cycle};

/// The resources that scoring considers.
const SCORED: [&str; 2] = ["cpu", "memory"];

/// Rejects nodes with insufficient resources for the Pod. DynamicResources checks those that DRA provides.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    let mut insufficient =
        insufficient_resources(&cycle.pod.requests.real, &node.requested, &node.allocatable, node.pods.len());
    if let Some(devices) = &cycle.devices {
        insufficient.retain(|resource| !devices.provides(&resource.name, node));
    }
    if insufficient.is_empty() {
        return Ok(());
    }

    let (pod_limit, others): (Vec<_>, Vec<_>) =
        insufficient.into_iter().partition(|insufficient| insufficient.name == "pods");
    let unresolvable = others.iter().any(|insufficient| insufficient.requested > insufficient.capacity);
    let reasons = pod_limit.iter().map(|_| "Too many pods".to_owned());
    let reasons =
        reasons.chain(others.iter().map(|insufficient| format!("Insufficient {}", insufficient.name))).collect();
    Err(Rejection { reasons, unresolvable, is_failure: false })
}

/// Scores nodes by the fraction of CPU and memory that would remain free.
pub fn least_allocated(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let score_node = |node: &&NodeInfo| {
        let mut sum = 0_i64;
        let mut count = 0;
        for name in SCORED {
            let allocatable = node.allocatable.get(name);
            if allocatable > 0 {
                let used = node.non_zero.get(name).saturating_add(cycle.pod.requests.non_zero.get(name));
                sum += allocatable.saturating_sub(used).max(0).saturating_mul(MAX_SCORE) / allocatable;
                count += 1;
            }
        }

        sum / count.max(1)
    };
    nodes.iter().map(score_node).collect()
}

/// Scores nodes by how close their CPU and memory utilization would be to each other.
pub fn balanced_allocation(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let requests = &cycle.pod.requests.real;
    if SCORED.iter().all(|name| requests.get(name) == 0) {
        return vec![0; nodes.len()];
    }

    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "scores are approximate")]
    let score_node = |node: &&NodeInfo| {
        let fractions = SCORED.map(|name| {
            let used = node.requested.get(name).saturating_add(requests.get(name));
            let allocatable = node.allocatable.get(name);
            (allocatable > 0).then(|| (used as f64 / allocatable as f64).min(1.0))
        });
        let deviation = match fractions {
            [Some(cpu), Some(memory)] => (cpu - memory).abs() / 2.0,
            _ => 0.0,
        };
        ((1.0 - deviation) * MAX_SCORE as f64) as i64
    };
    nodes.iter().map(score_node).collect()
}
