//! The HorizontalPodAutoscaler of an app with `[autoscaling]`.

use std::num::NonZeroU16;

use rollout::workload::Kind;
use serde_json::{Value, json};

use crate::file::settings::Autoscaling;

const DEFAULT_REQUESTS_PER_SECOND: u16 = 100;

/// Returns the spec of the autoscaler for the Deployment and the Service `name`.
pub fn spec(autoscaling: &Autoscaling, kind: Kind, name: &str) -> Value {
    let mut metrics = Vec::new();
    if autoscaling.follows_traffic() {
        let metric = if kind == Kind::Http { "http_requests_per_second" } else { "tcp_connections_per_second" };
        let rate = autoscaling.requests_per_second.map_or(DEFAULT_REQUESTS_PER_SECOND, NonZeroU16::get);
        let object = json!({
            "describedObject": {"apiVersion": "v1", "kind": "Service", "name": name},
            "metric": {"name": metric},
            "target": {"type": "AverageValue", "averageValue": rate.to_string()},
        });
        metrics.push(json!({"type": "Object", "object": object}));
    }
    if let Some(percent) = autoscaling.cpu_percent {
        let resource = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}});
        metrics.push(json!({"type": "Resource", "resource": resource}));
    }

    json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
        "minReplicas": autoscaling.min,
        "maxReplicas": autoscaling.max,
        "metrics": metrics,
    })
}
