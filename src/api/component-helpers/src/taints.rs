//! Matching of tolerations against taints.

use k8s_openapi::api::{
    core::v1::{Taint, Toleration},
    resource::v1::{DeviceTaint, DeviceToleration},
};

/// The annotation, with the value `true`, of a Node that gets no `NoExecute` taint while it is not ready.
pub const AUTONOMOUS: &str = "coracle.dev/autonomous";
/// The taint with which an administrator confirms that a node is shut down, so that its Pods and volumes may move.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Returns whether `toleration` matches `taint`. An empty key or effect matches any.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key = toleration.key.as_deref().unwrap_or_default();
    if !effect.is_empty() && effect != taint.effect || !key.is_empty() && key != taint.key {
        return false;
    }

    match toleration.operator.as_deref().unwrap_or_default() {
        "" | "Equal" => toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default(),
        "Exists" => true,
        operator @ ("Gt" | "Lt") => {
            let number = |text: Option<&String>| text.and_then(|text| text.parse::<i64>().ok());
            number(taint.value.as_ref())
                .zip(number(toleration.value.as_ref()))
                .is_some_and(|(taint, bound)| if operator == "Gt" { taint > bound } else { taint < bound })
        }
        _ => false,
    }
}

/// Returns whether every taint with one of the given effects is tolerated.
pub fn tolerates_all(tolerations: &[Toleration], taints: &[Taint], effects: &[&str]) -> bool {
    let mut relevant = taints.iter().filter(|taint| effects.contains(&taint.effect.as_str()));
    relevant.all(|taint| tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

/// Like [`tolerates`], for the taint of a device.
pub fn tolerates_device(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let matches = |expected: &Option<String>, actual: &str| {
        expected.as_deref().is_none_or(|expected| expected.is_empty() || expected == actual)
    };
    matches(&toleration.effect, &taint.effect)
        && matches(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists")
            || toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn tolerations_match_by_key_value_and_effect() {
        let taint: Taint = from_value(json!({"key": "k", "value": "v", "effect": "NoSchedule"})).expect("a Taint");
        let holds = |toleration| tolerates(&from_value(toleration).expect("a Toleration"), &taint);
        assert!(holds(json!({"operator": "Exists"})));
        assert!(holds(json!({"key": "k", "value": "v"})));
        assert!(holds(json!({"key": "k", "operator": "Exists", "effect": "NoSchedule"})));
        assert!(!holds(json!({"key": "k", "value": "w"})));
        assert!(!holds(json!({"key": "k", "operator": "Exists", "effect": "NoExecute"})));
    }
}
