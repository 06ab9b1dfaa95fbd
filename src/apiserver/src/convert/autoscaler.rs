//! Converts HorizontalPodAutoscalers between `autoscaling/v2` and `autoscaling/v1`, which only has a CPU utilization
//! target. The other v2 fields round-trip through annotations, so an update through v1 loses nothing.

use serde_json::{Map, Value, json};

use crate::registry::meta;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

/// For each metric source type, the field names in the annotation and their JSON pointers in `autoscaling/v2`. `*`
/// stands for `target` in a spec and `current` in a status.
const SOURCES: [(&str, &[(&str, &str)]); 5] = [
    (
        "object",
        &[
            ("target", "/describedObject"),
            ("metricName", "/metric/name"),
            ("selector", "/metric/selector"),
            ("*Value", "/*/value"),
            ("averageValue", "/*/averageValue"),
        ],
    ),
    ("pods", &[("metricName", "/metric/name"), ("selector", "/metric/selector"), ("*AverageValue", "/*/averageValue")]),
    (
        "resource",
        &[("name", "/name"), ("*AverageUtilization", "/*/averageUtilization"), ("*AverageValue", "/*/averageValue")],
    ),
    (
        "containerResource",
        &[
            ("name", "/name"),
            ("container", "/container"),
            ("*AverageUtilization", "/*/averageUtilization"),
            ("*AverageValue", "/*/averageValue"),
        ],
    ),
    (
        "external",
        &[
            ("metricName", "/metric/name"),
            ("metricSelector", "/metric/selector"),
            ("*Value", "/*/value"),
            ("*AverageValue", "/*/averageValue"),
        ],
    ),
];

/// Returns the `target` or `current` average utilization of a CPU resource metric.
fn cpu_utilization<'m>(metric: &'m Value, part: &str) -> Option<&'m Value> {
    let is_cpu = metric["type"] == "Resource" && metric["resource"]["name"] == "cpu";
    metric["resource"][part].get("averageUtilization").filter(|_| is_cpu)
}

/// Converts an `autoscaling/v2` metric to its annotation format.
fn to_annotation(metric: &Value, part: &str) -> Value {
    let mut v1 = json!({"type": metric["type"]});
    for (kind, fields) in SOURCES.iter().filter(|(kind, _)| metric[*kind].is_object()) {
        v1[*kind] = json!({});
        for (name, pointer) in *fields {
            if let Some(value) = metric[*kind].pointer(&pointer.replace('*', part)) {
                v1[*kind][name.replace('*', part)] = value.clone();
            }
        }
    }
    v1
}

fn from_annotation(v1: &Value, part: &str) -> Value {
    let mut metric = json!({"type": v1["type"]});
    for (kind, fields) in SOURCES.iter().filter(|(kind, _)| v1[*kind].is_object()) {
        metric[*kind] = json!({});
        for (name, pointer) in *fields {
            let Some(value) = v1[*kind].get(name.replace('*', part)).filter(|value| !value.is_null()) else {
                continue;
            };
            let pointer = pointer.replace('*', part);
            *pointer.split('/').skip(1).fold(&mut metric[*kind], |parent, name| &mut parent[name]) = value.clone();
        }

        let Some(values) = metric[*kind][part].as_object_mut() else { continue };
        // Kubernetes writes zero for an unset value.
        if values.len() > 1 && values.get("value").is_some_and(|value| value == "0") {
            values.remove("value");
        }

        if part == "target" {
            let has = |name: &str| values.contains_key(name);
            let target = match (has("averageUtilization"), has("averageValue")) {
                (true, _) => "Utilization",
                (_, true) => "AverageValue",
                _ => "Value",
            };
            values.insert("type".into(), target.into());
        }
    }

    metric
}

/// Recursively maps the first letter of every key. The behavior annotation uses Go field names, which are capitalized.
fn map_key_case(value: &Value, first: fn(&char) -> char) -> Value {
    match value {
        Value::Object(fields) => {
            let rename = |name: &str| {
                let mut letters = name.chars();
                letters.next().iter().map(first).chain(letters).collect::<String>()
            };
            fields.iter().map(|(name, value)| (rename(name), map_key_case(value, first))).collect()
        }
        Value::Array(items) => items.iter().map(|item| map_key_case(item, first)).collect(),
        other => other.clone(),
    }
}

/// Converts an `autoscaling/v2` object to `autoscaling/v1` in place.
pub fn to_v1(object: &mut Value) {
    let mut take = |section: &str, name: &str| object.get_mut(section)?.as_object_mut()?.remove(name);
    let list = |value: Option<Value>| match value {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    };
    let (metrics, current) = (list(take("spec", "metrics")), list(take("status", "currentMetrics")));
    let (behavior, conditions) = (take("spec", "behavior"), list(take("status", "conditions")));
    if let Some(target) = metrics.iter().find_map(|metric| cpu_utilization(metric, "target")) {
        object["spec"]["targetCPUUtilizationPercentage"] = target.clone();
    }
    if let Some(current) = current.iter().rev().find_map(|metric| cpu_utilization(metric, "current")) {
        object["status"]["currentCPUUtilizationPercentage"] = current.clone();
    }

    let others = metrics.iter().filter(|metric| cpu_utilization(metric, "target").is_none());
    let others: Vec<Value> = others.map(|metric| to_annotation(metric, "target")).collect();
    let current: Vec<Value> = current.iter().map(|metric| to_annotation(metric, "current")).collect();
    let behavior = behavior.map(|behavior| map_key_case(&behavior, char::to_ascii_uppercase));
    let non_empty = |items: Vec<Value>| (!items.is_empty()).then_some(Value::Array(items));
    annotate(object, |annotations| {
        for (name, value) in [
            (METRICS, non_empty(others)),
            (CURRENT_METRICS, non_empty(current)),
            (BEHAVIOR, behavior),
            (CONDITIONS, non_empty(conditions)),
        ] {
            // Discard client-supplied values, which did not come from a conversion.
            annotations.remove(name);
            if let Some(value) = value {
                annotations.insert(name.to_owned(), value.to_string().into());
            }
        }
    });
}

/// Converts an `autoscaling/v1` object to `autoscaling/v2` in place. Malformed annotations are dropped.
pub fn from_v1(object: &mut Value) {
    let mut annotated = Map::new();
    annotate(object, |annotations| {
        for name in [METRICS, CURRENT_METRICS, BEHAVIOR, CONDITIONS] {
            let text = annotations.remove(name);
            if let Some(value) = text.as_ref().and_then(Value::as_str).and_then(|text| serde_json::from_str(text).ok())
            {
                annotated.insert(name.to_owned(), value);
            }
        }
    });

    let utilization =
        |part: &str, values: Value| json!({"type": "Resource", "resource": {"name": "cpu", part: values}});
    let list = |name: &str, part: &str| -> Option<Vec<Value>> {
        Some(annotated.get(name)?.as_array()?.iter().map(|metric| from_annotation(metric, part)).collect())
    };
    if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
        let mut metrics = list(METRICS, "target").unwrap_or_default();
        if let Some(target) = spec.remove("targetCPUUtilizationPercentage") {
            metrics.push(utilization("target", json!({"type": "Utilization", "averageUtilization": target})));
        }
        spec.insert("metrics".into(), metrics.into());
        if let Some(behavior) = annotated.get(BEHAVIOR).filter(|behavior| behavior.is_object()) {
            spec.insert("behavior".into(), map_key_case(behavior, char::to_ascii_lowercase));
        }
    }

    if let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) {
        let current = status.remove("currentCPUUtilizationPercentage");
        let current = current.map(|current| vec![utilization("current", json!({"averageUtilization": current}))]);
        if let Some(metrics) = list(CURRENT_METRICS, "current").or(current) {
            status.insert("currentMetrics".into(), metrics.into());
        }
        if let Some(conditions) = annotated.get(CONDITIONS).filter(|conditions| conditions.is_array()) {
            status.insert("conditions".into(), conditions.clone());
        }
    }
}

/// Edits the annotations, removing the map if it ends up empty.
fn annotate(object: &mut Value, change: impl FnOnce(&mut Map<String, Value>)) {
    let metadata = meta::metadata(object);
    let mut annotations = match metadata.remove("annotations") {
        Some(Value::Object(annotations)) => annotations,
        _ => Map::new(),
    };
    change(&mut annotations);
    if !annotations.is_empty() {
        metadata.insert("annotations".into(), annotations.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_through_v1_is_lossless() {
        let selector = json!({"matchLabels": {"a": "b"}});
        let utilization = |part: Value| json!({"type": "Resource", "resource": {"name": "cpu", "target": part}});
        let object = json!({
            "metadata": {"name": "h", "annotations": {"own": "stays"}},
            "spec": {"maxReplicas": 3,
                "metrics": [
                    {"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "5"}}},
                    {"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "s"},
                        "metric": {"name": "m", "selector": selector}, "target": {"type": "Value", "value": "2k"}}},
                    {"type": "External", "external": {"metric": {"name": "m", "selector": selector},
                        "target": {"type": "AverageValue", "averageValue": "1"}}},
                    {"type": "ContainerResource", "containerResource": {"name": "memory", "container": "c",
                        "target": {"type": "Utilization", "averageUtilization": 50}}},
                    utilization(json!({"type": "Utilization", "averageUtilization": 70})),
                ],
                "behavior": {"scaleDown": {"selectPolicy": "Max", "tolerance": "50m",
                    "policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]}}},
            "status": {"currentReplicas": 1,
                "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 0, "averageValue": "0"}}}],
                "conditions": [{"type": "AbleToScale", "status": "True"}]},
        });
        let mut v1 = object.clone();
        to_v1(&mut v1);
        assert_eq!(v1["spec"], json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 70}));
        assert_eq!(v1["status"], json!({"currentReplicas": 1, "currentCPUUtilizationPercentage": 0}));

        let annotation = |name: &str| -> Value {
            serde_json::from_str(v1["metadata"]["annotations"][name].as_str().unwrap()).unwrap()
        };
        assert_eq!(
            annotation(METRICS)[0],
            json!({"type": "Pods", "pods": {"metricName": "m", "targetAverageValue": "5"}})
        );
        assert_eq!(annotation(BEHAVIOR)["ScaleDown"]["Policies"][0]["PeriodSeconds"], 60);

        from_v1(&mut v1);
        assert_eq!(v1, object);
    }

    #[test]
    fn parses_upstream_annotations() {
        let annotated = json!([{"type": "Object", "object": {"target": {"kind": "Service", "name": "s"}, "metricName": "m",
            "targetValue": "0", "averageValue": "5"}}]);
        let behavior = json!({"ScaleUp": null, "ScaleDown": {"StabilizationWindowSeconds": 5}});
        let mut object = json!({"spec": {}, "metadata": {"annotations": {
            METRICS: annotated.to_string(), BEHAVIOR: behavior.to_string(), CONDITIONS: "nonsense"}}});
        from_v1(&mut object);
        let target = json!({"type": "AverageValue", "averageValue": "5"});
        assert_eq!(object["spec"]["metrics"][0]["object"]["target"], target);
        assert_eq!(object["spec"]["behavior"]["scaleDown"], json!({"stabilizationWindowSeconds": 5}));
        assert!(object["metadata"].get("annotations").is_none());
    }
}
