//! Table cells for workloads, HorizontalPodAutoscalers and PodDisruptionBudgets.

use serde_json::Value;

use super::cell::RowSource;
use crate::duration;

pub(super) fn core_cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    let [names, images] = row.containers(if resource == "podtemplates" { "/template" } else { "/spec/template" });
    Some(match resource {
        "replicationcontrollers" => vec![
            row.name(),
            row.number("/spec/replicas").into(),
            row.number("/status/replicas").into(),
            row.number("/status/readyReplicas").into(),
            row.age(),
            names,
            images,
            row.labels("/spec/selector"),
        ],
        "podtemplates" => vec![row.name(), names, images, row.labels("/template/metadata/labels")],
        _ => return None,
    })
}

pub(super) fn cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    let [names, images] = row.containers("/spec/template");
    let ready = || format!("{}/{}", row.number("/status/readyReplicas"), row.number("/spec/replicas")).into();
    let selector = row.selector("/spec/selector");
    Some(match resource {
        "deployments" => vec![
            row.name(),
            ready(),
            row.number("/status/updatedReplicas").into(),
            row.number("/status/availableReplicas").into(),
            row.age(),
            names,
            images,
            if selector == "<none>" { "".into() } else { selector },
        ],
        "replicasets" => vec![
            row.name(),
            row.number("/spec/replicas").into(),
            row.number("/status/replicas").into(),
            row.number("/status/readyReplicas").into(),
            row.age(),
            names,
            images,
            selector,
        ],
        "statefulsets" => vec![row.name(), ready(), row.age(), names, images],
        "daemonsets" => {
            let mut cells = vec![row.name()];
            for count in [
                "desiredNumberScheduled",
                "currentNumberScheduled",
                "numberReady",
                "updatedNumberScheduled",
                "numberAvailable",
            ] {
                cells.push(row.number(&format!("/status/{count}")).into());
            }

            cells.extend([row.labels("/spec/template/spec/nodeSelector"), row.age(), names, images, selector]);
            cells
        }
        "controllerrevisions" => {
            vec![row.name(), controller(row), row.number("/revision").into(), row.age()]
        }
        "jobs" => vec![
            row.name(),
            job_status(row).into(),
            completions(row).into(),
            job_duration(row).into(),
            row.age(),
            names,
            images,
            selector,
        ],
        "cronjobs" => {
            let [names, images] = row.containers("/spec/jobTemplate/spec/template");
            let last = if row.get("/status/lastScheduleTime").is_some() {
                row.since("/status/lastScheduleTime")
            } else {
                "<none>".into()
            };

            let suspends = row
                .get("/spec/suspend")
                .map_or("<unset>", |_| if row.flag("/spec/suspend") { "True" } else { "False" });
            vec![
                row.name(),
                row.string("/spec/schedule").into(),
                row.string_or("/spec/timeZone", "<none>"),
                suspends.into(),
                row.items("/status/active").len().into(),
                last.into(),
                row.age(),
                names,
                images,
                row.selector("/spec/jobTemplate/spec/selector"),
            ]
        }
        "horizontalpodautoscalers" => {
            let target =
                format!("{}/{}", row.string("/spec/scaleTargetRef/kind"), row.string("/spec/scaleTargetRef/name"));
            let min = row.get("/spec/minReplicas").map_or_else(|| "<unset>".to_owned(), ToString::to_string);
            let (max, current) = (row.number("/spec/maxReplicas"), row.number("/status/currentReplicas"));
            vec![row.name(), target.into(), metrics(row).into(), min.into(), max.into(), current.into(), row.age()]
        }
        "poddisruptionbudgets" => {
            let bound = |pointer: &str| match row.get(pointer) {
                None => "N/A".into(),
                Some(Value::String(text)) => Value::from(text.as_str()),
                Some(other) => other.to_string().into(),
            };
            let (min, max) = (bound("/spec/minAvailable"), bound("/spec/maxUnavailable"));
            vec![row.name(), min, max, row.number("/status/disruptionsAllowed").into(), row.age()]
        }
        _ => return None,
    })
}

/// Formats the controlling owner of a ControllerRevision, such as `statefulset.apps/x`.
fn controller(row: &RowSource<'_>) -> Value {
    let Some(owner) = crate::meta::controller_of(row.object) else { return "<none>".into() };
    let (group, _) = crate::kinds::split_api_version(owner.api_version);
    let kind = owner.kind.to_lowercase();
    if group.is_empty() {
        format!("{kind}/{}", owner.name).into()
    } else {
        format!("{kind}.{group}/{}", owner.name).into()
    }
}

fn job_status(row: &RowSource<'_>) -> &'static str {
    let has = |kind: &str| row.condition(kind) == "True";
    if has("Complete") {
        "Complete"
    } else if has("Failed") {
        "Failed"
    } else if row.is_deleting() {
        "Terminating"
    } else if has("Suspended") {
        "Suspended"
    } else if has("FailureTarget") {
        "FailureTarget"
    } else if has("SuccessCriteriaMet") {
        "SuccessCriteriaMet"
    } else {
        "Running"
    }
}

fn completions(row: &RowSource<'_>) -> String {
    let succeeded = row.number("/status/succeeded");
    match row.get("/spec/completions") {
        Some(desired) => format!("{succeeded}/{desired}"),
        None if row.number("/spec/parallelism") > 1 => format!("{succeeded}/1 of {}", row.number("/spec/parallelism")),
        None => format!("{succeeded}/1"),
    }
}

fn job_duration(row: &RowSource<'_>) -> String {
    let time = |pointer: &str| row.string(pointer).parse::<jiff::Timestamp>().ok();
    let Some(start) = time("/status/startTime") else { return String::new() };
    let end = time("/status/completionTime").unwrap_or(row.now);
    duration::human(duration::whole_seconds(start, end))
}

/// Formats an HPA's metrics as `current/target`.
fn metrics(row: &RowSource<'_>) -> String {
    let current = row.items("/status/currentMetrics");
    let mut targets = Vec::new();
    for (index, metric) in row.items("/spec/metrics").iter().enumerate() {
        let (source, is_resource) = match metric["type"].as_str().unwrap_or_default() {
            "Resource" => ("resource", true),
            "ContainerResource" => ("containerResource", true),
            "Pods" => ("pods", false),
            "Object" => ("object", false),
            "External" => ("external", false),
            _ => {
                targets.push("<unknown type>".to_owned());
                continue;
            }
        };
        let target = &metric[source]["target"];
        let status = current.get(index).map(|metric| &metric[source]["current"]);

        let text = |value: Option<&Value>| match value {
            None | Some(Value::Null) => None,
            Some(Value::String(text)) => Some(text.clone()),
            Some(other) => Some(other.to_string()),
        };

        let field = if source == "pods" || target.get("averageValue").is_some_and(|value| !value.is_null()) {
            "averageValue"
        } else if is_resource {
            "averageUtilization"
        } else {
            "value"
        };
        let unit = if field == "averageUtilization" { "%" } else { "" };
        let format_value =
            |value: Option<&Value>, none: &str| text(value).map_or_else(|| none.to_owned(), |text| text + unit);
        let now = format_value(status.and_then(|status| status.get(field)), "<unknown>");
        let desired = format_value(target.get(field), if is_resource { "<auto>" } else { "" });
        let average = if field == "averageValue" && matches!(source, "object" | "external") { " (avg)" } else { "" };

        let name = if is_resource {
            format!("{}: ", metric[source]["name"].as_str().unwrap_or_default())
        } else {
            String::new()
        };
        targets.push(format!("{name}{now}/{desired}{average}"));
    }

    if targets.is_empty() {
        return "<none>".into();
    }
    let more = targets.len().saturating_sub(2);
    targets.truncate(2);
    let targets = targets.join(", ");
    if more > 0 { format!("{targets} + {more} more...") } else { targets }
}
