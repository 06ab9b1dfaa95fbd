//! The TaintToleration plugin.

use component_helpers::{
    messages::UNTOLERATED_TAINT,
    taints::{tolerates, tolerates_all},
};

use super::{Rejection, normalize};
use crate::{cache::NodeInfo, framework::Cycle};

/// Rejects nodes with an untolerated `NoSchedule` or `NoExecute` taint.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    if tolerates_all(cycle.pod.tolerations(), &node.taints, &["NoSchedule", "NoExecute"]) {
        return Ok(());
    }
    Err(Rejection::unresolvable(UNTOLERATED_TAINT))
}

/// Scores nodes higher the fewer untolerated `PreferNoSchedule` taints they have.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let tolerations = cycle.pod.tolerations();
    let preferred: Vec<_> = tolerations
        .iter()
        .filter(|toleration| matches!(toleration.effect.as_deref().unwrap_or_default(), "" | "PreferNoSchedule"))
        .collect();

    let count = |node: &&NodeInfo| {
        let untolerated = node.taints.iter().filter(|taint| {
            taint.effect == "PreferNoSchedule" && !preferred.iter().any(|toleration| tolerates(toleration, taint))
        });
        i64::try_from(untolerated.count()).unwrap_or(i64::MAX)
    };
    normalize(nodes.iter().map(count).collect(), true)
}
