//! Decisions about scaling to and from zero. The protocol is described in [`service_traffic`].

use apimachinery::kinds::split_api_version;
use k8s_openapi::api::{
    autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, ObjectMetricSource},
    core::v1::Service,
    discovery::v1::{Endpoint, EndpointSlice},
};
use service_traffic::stats::Metric;

use crate::framework::Key;

/// The condition that distinguishes a target that the HPA scaled to zero from one that its user did.
pub const SCALED_TO_ZERO: &str = "ScaledToZero";
/// The reason of `ScalingActive` while the user keeps the target at zero.
pub const SCALING_DISABLED: &str = "ScalingDisabled";

fn condition<'a>(hpa: &'a HorizontalPodAutoscaler, kind: &str) -> Option<&'a HorizontalPodAutoscalerCondition> {
    hpa.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Whether the HPA may scale its target up from zero.
pub fn is_scaled_to_zero(hpa: &HorizontalPodAutoscaler) -> bool {
    condition(hpa, SCALED_TO_ZERO).is_some_and(|condition| condition.status == "True")
}

/// Whether the last reconcile found that the user has scaled the target to zero.
pub fn is_disabled(hpa: &HorizontalPodAutoscaler) -> bool {
    condition(hpa, "ScalingActive").is_some_and(|active| active.reason.as_deref() == Some(SCALING_DISABLED))
}

/// The Services whose traffic metrics an HPA with `minReplicas: 0` uses.
pub fn traffic_services(hpa: &HorizontalPodAutoscaler) -> Vec<Key> {
    let is_traffic = |source: &&ObjectMetricSource| {
        let object = &source.described_object;
        let group = split_api_version(object.api_version.as_deref().unwrap_or_default()).0;
        group.is_empty() && object.kind == "Service" && Metric::find(&source.metric.name).is_some()
    };
    let metrics = hpa.spec.metrics.iter().flatten().filter(|_| hpa.spec.min_replicas == Some(0));
    let sources = metrics.filter_map(|metric| metric.object.as_ref()).filter(is_traffic);

    let namespace = hpa.metadata.namespace.as_deref().unwrap_or_default();
    let mut services: Vec<_> =
        sources.map(|source| Key::new(namespace, source.described_object.name.as_str())).collect();
    services.sort();
    services.dedup();
    services
}

/// The Services whose connections are currently held for the HPA's target, and wake it.
pub fn wake_services(hpa: &HorizontalPodAutoscaler) -> Vec<Key> {
    let scale_up = hpa.spec.behavior.as_ref().and_then(|behavior| behavior.scale_up.as_ref());
    let never_scales_up = scale_up.is_some_and(|rules| rules.select_policy.as_deref() == Some("Disabled"));

    if is_disabled(hpa) || never_scales_up { Vec::new() } else { traffic_services(hpa) }
}

/// Whether the proxies see connections to the Service, and can hold them.
pub fn can_hold(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        let has_cluster_ip = spec.cluster_ip.as_deref().is_some_and(|ip| !matches!(ip, "" | "None"));
        has_cluster_ip
            && spec.ports.iter().flatten().any(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"))
    })
}

/// The endpoints that receive new connections.
pub fn ready_endpoints(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    let is_ready =
        |endpoint: &&Endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false);
    slice.endpoints.iter().flatten().filter(is_ready)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn woken_by(change: impl Fn(&mut Value)) -> Vec<String> {
        let metric = |kind: &str, name: &str, metric: &str| {
            let object = json!({"apiVersion": "v1", "kind": kind, "name": name});
            let source = json!({"describedObject": object, "metric": {"name": metric}, "target": {"type": "Value"}});
            json!({"type": "Object", "object": source})
        };
        let metrics = [
            metric("Service", "web", "http_requests_per_second"),
            metric("Service", "web", "tcp_connections_open"),
            metric("Service", "broker", "queue_length"),
            metric("Pod", "other", "http_requests_per_second"),
        ];
        let target = json!({"kind": "Deployment", "name": "web"});
        let spec = json!({"minReplicas": 0, "maxReplicas": 1, "scaleTargetRef": target, "metrics": metrics});

        let mut hpa = json!({"metadata": {"namespace": "n"}, "spec": spec});
        change(&mut hpa);
        wake_services(&from_value(hpa).expect("an HPA")).iter().map(Key::to_string).collect()
    }

    #[test]
    fn only_services_with_traffic_metrics_wake_the_target() {
        assert_eq!(woken_by(|_| ()), ["n/web"]);
    }

    #[test]
    fn target_is_not_woken_against_the_hpa_or_the_user() {
        let disabled = json!({"type": "ScalingActive", "status": "False", "reason": SCALING_DISABLED});

        assert!(woken_by(|hpa| hpa["spec"]["minReplicas"] = 1.into()).is_empty());
        assert!(woken_by(|hpa| hpa["spec"]["behavior"] = json!({"scaleUp": {"selectPolicy": "Disabled"}})).is_empty());
        assert!(woken_by(|hpa| hpa["status"] = json!({"desiredReplicas": 0, "conditions": [disabled]})).is_empty());
    }

    #[test]
    fn holding_needs_a_cluster_ip_and_a_tcp_port() {
        let holds = |ip: &str, protocol: &str| {
            let spec = json!({"clusterIP": ip, "ports": [{"port": 80, "protocol": protocol}]});
            can_hold(&from_value(json!({"spec": spec})).expect("a Service"))
        };

        assert_eq!([holds("10.96.0.9", "TCP"), holds("None", "TCP"), holds("10.96.0.9", "UDP")], [true, false, false]);
    }
}
