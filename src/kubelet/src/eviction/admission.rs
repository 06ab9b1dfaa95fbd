//! Which pods a node takes that is under pressure. Pure.

use component_helpers::taints::tolerates;
use k8s_openapi::api::core::v1::{Pod, Taint};

use super::{EVICTED, Pressure, Pressures};
use crate::{
    pod::{admission::Rejected, traits::PodExt},
    status::qos_class,
};

/// Whether the node takes `pod` as it is: one without which it does not work always. Where there is only too little memory,
/// whoever was promised some, and who says that it bears with that.
///
/// # Errors
/// With why not.
pub fn check_pressures(pod: &Pod, pressures: &Pressures) -> Result<(), Rejected> {
    if pressures.is_empty() || pod.is_critical() {
        return Ok(());
    }
    let has_memory_alone = pressures.len() == 1 && pressures.contains(&Pressure::Memory);
    if has_memory_alone && (qos_class(pod) != "BestEffort" || bears_memory_pressure(pod)) {
        return Ok(());
    }
    let names: Vec<String> = pressures.iter().map(ToString::to_string).collect();
    Err(Rejected { reason: EVICTED.into(), message: format!("The node had condition: [{}]. ", names.join(" ")) })
}

fn bears_memory_pressure(pod: &Pod) -> bool {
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
    fn under_pressure_only_some_are_taken() {
        let said = |spec: Value, pressures: &[Pressure]| {
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
            check_pressures(&pod, &pressures.iter().copied().collect()).err().map(|rejected| rejected.message)
        };
        let plain = json!({"containers": [{"name": "c"}]});
        let promised = json!({"containers": [{"name": "c", "resources": {"requests": {"memory": "1Mi"}}}]});
        let key = "node.kubernetes.io/memory-pressure";
        let tolerant = json!({"containers": [{"name": "c"}], "tolerations": [{"key": key, "operator": "Exists"}]});
        let critical = json!({"containers": [{"name": "c"}], "priority": 2_000_001_000});
        let memory = [Pressure::Memory];
        assert_eq!(said(plain.clone(), &[]), None);
        assert_eq!(said(plain, &memory).as_deref(), Some("The node had condition: [MemoryPressure]. "));
        assert_eq!((said(promised.clone(), &memory), said(tolerant.clone(), &memory)), (None, None));
        let both = [Pressure::Disk, Pressure::Memory];
        let why = "The node had condition: [MemoryPressure DiskPressure]. ";
        assert_eq!(said(promised, &both).as_deref(), Some(why));
        assert_eq!(said(tolerant, &[Pressure::Disk]).as_deref(), Some("The node had condition: [DiskPressure]. "));
        assert_eq!(said(critical, &both), None);
    }
}
