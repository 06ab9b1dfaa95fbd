//! Decides with which Pods a Pod's Wasm containers may share a worker process of the runtime. See [`cri::isolation`].

use component_helpers::wasm_isolation;
use cri::isolation::Isolation;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;
use kubelet_plugins::requests_devices;
use kubelet_volumes::{PodVolumes, has_host_volume};

/// Returns `None` while the result depends on PVs that are not in `volumes` yet. The runtime itself isolates a Pod for `hostNetwork`
/// and for its RuntimeClass.
pub(super) fn of(pod: &Pod, volumes: Option<&PodVolumes>) -> Option<Isolation> {
    if has_host_volume(pod, volumes)? || requests_devices(pod) {
        Some(Isolation::Pod)
    } else if pod.pod_spec().is_some_and(wasm_isolation::is_required) {
        Some(Isolation::Namespace)
    } else {
        Some(Isolation::Shared)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).expect("a Pod")
    }

    #[test]
    fn selector_requests_the_worker_of_the_namespace() {
        let selecting = |key: &str| of(&pod(json!({"containers": [], "nodeSelector": {key: "true"}})), None);

        assert_eq!(selecting(wasm_isolation::LABEL), Some(Isolation::Namespace));
        assert_eq!(selecting("other"), Some(Isolation::Shared));
    }

    #[test]
    fn host_access_requests_a_worker_for_the_pod() {
        let selector = json!({wasm_isolation::LABEL: "true"});
        let device = json!({"name": "c", "resources": {"limits": {"example.com/gpio": "1"}}});
        for spec in [
            json!({"containers": [], "nodeSelector": selector, "volumes": [{"name": "v", "hostPath": {"path": "/"}}]}),
            json!({"containers": [device]}),
            json!({"containers": [], "resourceClaims": [{"name": "gpio"}]}),
        ] {
            assert_eq!(of(&pod(spec.clone()), None), Some(Isolation::Pod), "{spec}");
        }
    }
}
