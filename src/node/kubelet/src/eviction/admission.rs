//! Pod admission under node pressure.

use component_helpers::taints::tolerates;
use k8s_openapi::api::core::v1::{Pod, Taint};
use kubelet_base::{pod::PodExt, resources::qos_class};

use super::{EVICTED, Pressure, Pressures};
use crate::pod::admission::AdmissionRejection;

/// Checks whether `pod` may start under `pressures`. Critical Pods always may. Under memory pressure alone, so may Pods
/// that are not BestEffort or that tolerate the memory-pressure taint.
///
/// # Errors
/// Returns a rejection that lists the node's conditions.
pub fn check_pressures(pod: &Pod, pressures: &Pressures) -> Result<(), AdmissionRejection> {
    if pressures.is_empty() || pod.is_critical() {
        return Ok(());
    }
    let only_memory = pressures.len() == 1 && pressures.contains(&Pressure::Memory);
    if only_memory && (qos_class(pod) != "BestEffort" || tolerates_memory_pressure(pod)) {
        return Ok(());
    }

    let names: Vec<String> = pressures.iter().map(ToString::to_string).collect();
    Err(AdmissionRejection {
        reason: EVICTED.into(),
        message: format!("The node had condition: [{}]. ", names.join(" ")),
    })
}

fn tolerates_memory_pressure(pod: &Pod) -> bool {
    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Default::default()
    };
    let tolerations = pod.pod_spec().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    tolerations.iter().any(|toleration| tolerates(toleration, &taint))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn node_pressure_rejects_pods_unless_exempt() {
        let rejection = |spec: Value, pressures: &[Pressure]| {
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
            check_pressures(&pod, &pressures.iter().copied().collect()).err().map(|rejected| rejected.message)
        };

        let best_effort = json!({"containers": [{"name": "c"}]});
        let burstable = json!({"containers": [{"name": "c", "resources": {"requests": {"memory": "1Mi"}}}]});
        let key = "node.kubernetes.io/memory-pressure";
        let tolerant = json!({"containers": [{"name": "c"}], "tolerations": [{"key": key, "operator": "Exists"}]});
        let critical = json!({"containers": [{"name": "c"}], "priority": 2_000_001_000});
        let memory = [Pressure::Memory];
        assert_eq!(rejection(best_effort.clone(), &[]), None);
        assert_eq!(rejection(best_effort, &memory).as_deref(), Some("The node had condition: [MemoryPressure]. "));
        assert_eq!((rejection(burstable.clone(), &memory), rejection(tolerant.clone(), &memory)), (None, None));

        let both = [Pressure::Disk, Pressure::Memory];
        let expected = "The node had condition: [MemoryPressure DiskPressure]. ";
        assert_eq!(rejection(burstable, &both).as_deref(), Some(expected));
        assert_eq!(rejection(tolerant, &[Pressure::Disk]).as_deref(), Some("The node had condition: [DiskPressure]. "));
        assert_eq!(rejection(critical, &both), None);
    }
}
