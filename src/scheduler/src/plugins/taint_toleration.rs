//! Taints repel pods that do not tolerate them.

use component_helpers::taints::{tolerates_all, tolerates};

use super::{Refusal, normalise};
use crate::{cache::NodeInfo, framework::Cycle};

/// Refuses nodes with a taint that the pod does not tolerate.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    if tolerates_all(cycle.pod.tolerations(), &node.taints, &["NoSchedule", "NoExecute"]) {
        return Ok(());
    }
    Err(Refusal::unresolvable("node(s) had untolerated taint(s)"))
}

/// The fewer `PreferNoSchedule` taints a pod does not tolerate, the better.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let tolerations = cycle.pod.tolerations();
    let preferred: Vec<_> = tolerations
        .iter()
        .filter(|toleration| matches!(toleration.effect.as_deref().unwrap_or_default(), "" | "PreferNoSchedule"))
        .collect();
    let count = |node: &&NodeInfo| {
        let repelling = node.taints.iter().filter(|taint| {
            taint.effect == "PreferNoSchedule" && !preferred.iter().any(|toleration| tolerates(toleration, taint))
        });
        i64::try_from(repelling.count()).unwrap_or(i64::MAX)
    };
    normalise(nodes.iter().map(count).collect(), true)
}
