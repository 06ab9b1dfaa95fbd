//! Computes how long a Pod tolerates its node's `NoExecute` taints.

use std::time::Duration;

use component_helpers::taints::tolerates;
use k8s_openapi::api::core::v1::{Pod, Taint};

/// How long a Pod may remain on a tainted node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TolerationTime {
    /// All taints are tolerated without a time limit.
    Forever,
    /// Evict after this time, which is zero if a taint is not tolerated.
    For(Duration),
}

/// Returns the shortest `tolerationSeconds` that applies to `taints`.
pub fn plan(pod: &Pod, taints: &[Taint]) -> TolerationTime {
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let mut toleration_time = TolerationTime::Forever;
    for taint in taints.iter().filter(|taint| taint.effect == "NoExecute") {
        let matching = tolerations.iter().filter(|toleration| tolerates(toleration, taint));
        let mut matching = matching.map(|toleration| toleration.toleration_seconds).peekable();
        if matching.peek().is_none() {
            return TolerationTime::For(Duration::ZERO);
        }

        for seconds in matching.flatten() {
            let limit = Duration::from_secs(u64::try_from(seconds).unwrap_or_default());
            toleration_time = match toleration_time {
                TolerationTime::For(other) => TolerationTime::For(other.min(limit)),
                TolerationTime::Forever => TolerationTime::For(limit),
            };
        }
    }

    toleration_time
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn shortest_toleration_wins_and_untolerated_taint_evicts_immediately() {
        let taints: Vec<Taint> = serde_json::from_value(json!([
            {"key": "a", "effect": "NoExecute"}, {"key": "b", "value": "1", "effect": "NoExecute"}, {"key": "c", "effect": "NoSchedule"},
        ]))
        .expect("taints");

        let seconds = |seconds| TolerationTime::For(Duration::from_secs(seconds));
        let cases: [(Value, TolerationTime); 5] = [
            (json!([]), seconds(0)),
            (json!([{"key": "a", "operator": "Exists"}]), seconds(0)),
            (json!([{"operator": "Exists"}]), TolerationTime::Forever),
            (
                json!([{"operator": "Exists"}, {"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]),
                seconds(300),
            ),
            (
                json!([{"key": "a", "operator": "Exists", "tolerationSeconds": 9}, {"key": "b", "value": "1", "tolerationSeconds": -1}]),
                seconds(0),
            ),
        ];
        for (tolerations, toleration_time) in cases {
            let pod = json!({"spec": {"containers": [], "tolerations": tolerations}});
            assert_eq!(plan(&serde_json::from_value(pod).expect("a pod"), &taints), toleration_time, "{tolerations}");
        }
    }
}
