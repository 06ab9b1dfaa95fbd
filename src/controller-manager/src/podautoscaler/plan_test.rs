use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, from_value, json};

use super::{
    super::replicas::{Sample, Samples},
    *,
};

const ABSENT: &str = "unable to get metrics for resource cpu: unable to fetch metrics from resource metrics API: \
                      the server could not find the requested resource (get pods.metrics.k8s.io)";

fn now() -> Timestamp {
    Timestamp::from_second(1_700_000_000).expect("a valid time")
}

fn hpa(change: impl Fn(&mut Value)) -> HorizontalPodAutoscaler {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let mut hpa =
        json!({"metadata": {"name": "h"}, "spec": {"minReplicas": 1, "maxReplicas": 10, "scaleTargetRef": target}});
    change(&mut hpa);
    from_value(hpa).expect("an autoscaler")
}

fn metric(value: Value) -> MetricSpec {
    from_value(value).expect("a metric")
}

fn cpu() -> MetricSpec {
    metric(
        json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}),
    )
}

fn pods() -> Vec<Arc<Pod>> {
    let pod = |name: &str| {
        let value = json!({"metadata": {"name": name},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {"phase": "Running", "startTime": "2023-01-01T00:00:00Z",
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2023-01-01T00:00:10Z"}]}});
        Arc::new(from_value(value).expect("a pod"))
    };
    vec![pod("a"), pod("b")]
}

fn measured(millis: i64) -> Result<Measurement, String> {
    let sample = Sample { value: millis, at: now(), window: SignedDuration::from_secs(30) };
    Ok(Measurement::Pods(Samples::from([("a".to_owned(), sample), ("b".to_owned(), sample)])))
}

fn evaluate(spec: &MetricSpec, measured: Result<Measurement, String>) -> Result<MetricProposal, MetricError> {
    let tolerance = Tolerance { down: 0.1, up: 0.1 };
    propose(spec, measured, TargetState { spec_replicas: 2, status_replicas: 2, pods: &pods(), tolerance, now: now() })
}

fn range() -> ReplicaRange {
    ReplicaRange { current: 2, min: 1, max: 10 }
}

fn combined(draft: &mut StatusBuilder, proposals: Vec<Result<MetricProposal, MetricError>>) -> Recommendation {
    combine(draft, &hpa(|_| ()), proposals, range(), &mut History::default())
}

/// Formats the conditions as `Type=Status Reason`.
fn conditions_of(draft: &StatusBuilder) -> Vec<String> {
    let conditions = draft.status.conditions.iter().flatten();
    let text = |condition: &HorizontalPodAutoscalerCondition| {
        format!("{}={} {}", condition.type_, condition.status, condition.reason.as_deref().unwrap_or_default())
    };
    conditions.map(text).collect()
}

#[test]
fn out_of_bounds_count_is_clamped_without_metrics() {
    let check = |current, min, max| check_bounds(ReplicaRange { current, min, max }, false);
    assert_eq!(check(1, 2, 3), BoundsCheck::Clamp(2, "Current number of replicas below Spec.MinReplicas"));
    assert_eq!(check(4, 2, 3), BoundsCheck::Clamp(3, "Current number of replicas above Spec.MaxReplicas"));
    assert_eq!(check(3, 2, 3), BoundsCheck::InBounds);
}

#[test]
fn target_leaves_zero_only_if_the_hpa_scaled_it_there() {
    let check = |min, is_scaled_to_zero| check_bounds(ReplicaRange { current: 0, min, max: 3 }, is_scaled_to_zero);
    assert_eq!([check(0, false), check(1, false)], [BoundsCheck::Disabled; 2]);
    assert_eq!(check(0, true), BoundsCheck::InBounds);
    assert_eq!(check(2, true), BoundsCheck::Clamp(2, "Current number of replicas below Spec.MinReplicas"));
}

#[test]
fn each_metric_type_reports_proposal_and_status() {
    let identified = json!({"name": "m", "selector": {"matchLabels": {"a": "b"}}});
    let object = json!({"kind": "Service", "name": "s"});
    let value = |value| Ok(Measurement::Value(value));
    let cases = [
        (
            cpu(),
            measured(1000),
            4,
            "cpu resource utilization (percentage of request)",
            json!({"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 100, "averageValue": "1"}}}),
        ),
        (
            metric(
                json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "100"}}}),
            ),
            measured(300_000),
            6,
            "memory resource",
            json!({"type": "Resource", "resource": {"name": "memory", "current": {"averageValue": "300"}}}),
        ),
        (
            metric(json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c",
            "target": {"type": "Utilization", "averageUtilization": 50}}})),
            measured(500),
            2,
            "cpu resource utilization (percentage of request)",
            json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c",
                "current": {"averageUtilization": 50, "averageValue": "500m"}}}),
        ),
        (
            metric(
                json!({"type": "Pods", "pods": {"metric": identified, "target": {"type": "AverageValue", "averageValue": "2"}}}),
            ),
            measured(3000),
            3,
            "pods metric m",
            json!({"type": "Pods", "pods": {"metric": identified, "current": {"averageValue": "3"}}}),
        ),
        (
            metric(
                json!({"type": "Object", "object": {"metric": identified, "describedObject": object, "target": {"type": "Value", "value": "2"}}}),
            ),
            value(4000),
            4,
            "Service metric m",
            json!({"type": "Object", "object": {"metric": identified, "describedObject": object, "current": {"value": "4"}}}),
        ),
        (
            metric(
                json!({"type": "External", "external": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "10"}}}),
            ),
            value(45_500),
            5,
            "external metric m(nil)",
            json!({"type": "External", "external": {"metric": {"name": "m"}, "current": {"averageValue": "22750m"}}}),
        ),
    ];
    for (spec, measured, replicas, name, status) in cases {
        let actual = evaluate(&spec, measured).expect(name);
        assert_eq!((actual.replicas, actual.name.as_str(), json!(actual.status)), (replicas, name, status));
    }
}

#[test]
fn missing_metrics_api_error_matches_kube_controller_manager() {
    let mut draft = StatusBuilder::of(&hpa(|_| ()), now());
    let failure = evaluate(&cpu(), Err(ABSENT.to_owned())).expect_err("nothing was measured");
    assert_eq!(failure.message, format!("failed to get cpu utilization: {ABSENT}"));
    let error = format!(
        "invalid metrics (1 invalid out of 1), first error is: failed to get cpu resource metric value: failed to get cpu utilization: {ABSENT}"
    );
    assert_eq!(combined(&mut draft, vec![Err(failure)]), Recommendation::Unknown(error));

    let expected = json!([{"type": "ScalingActive", "status": "False", "reason": "FailedGetResourceMetric",
        "message": format!("the HPA was unable to compute the replica count: failed to get cpu utilization: {ABSENT}"),
        "lastTransitionTime": now().to_string()}]);
    assert_eq!(json!(draft.status.conditions), expected);
    assert_eq!(json!(draft.status.current_metrics), json!([{"type": ""}]));
}

#[test]
fn highest_proposal_wins_and_failed_metric_blocks_only_scale_down() {
    let cpu_at = |millis| evaluate(&cpu(), measured(millis));
    let unknown = || evaluate(&cpu(), Err(ABSENT.to_owned()));
    let active = "ScalingActive=True ValidMetricFound";
    let above = "cpu resource utilization (percentage of request) above target";
    let mut draft = StatusBuilder::of(&hpa(|_| ()), now());
    let recommendation = combined(&mut draft, vec![cpu_at(600), cpu_at(900), cpu_at(100)]);
    assert_eq!(recommendation, Recommendation::Replicas(4, above.to_owned(), None));
    assert_eq!(
        conditions_of(&draft),
        [active, "AbleToScale=True ReadyForNewScale", "ScalingLimited=False DesiredWithinRange"]
    );

    let recommendation = combined(&mut draft, vec![cpu_at(900), unknown()]);
    assert!(matches!(recommendation, Recommendation::Replicas(4, _, Some(_))), "{recommendation:?}");
    assert!(matches!(combined(&mut draft, vec![cpu_at(100), unknown()]), Recommendation::Unknown(_)));
    assert_eq!(conditions_of(&draft)[0], "ScalingActive=False FailedGetResourceMetric");

    let recommendation = combined(&mut draft, vec![cpu_at(100)]);
    assert_eq!(recommendation, Recommendation::Replicas(1, "All metrics below target".to_owned(), None));
    assert!(
        matches!(combined(&mut draft, vec![cpu_at(510)]), Recommendation::Replicas(2, reason, None) if reason.is_empty())
    );

    let recommendation = combined(&mut draft, vec![cpu_at(9000)]);
    assert!(matches!(recommendation, Recommendation::Replicas(4, ..)), "{recommendation:?}");
    assert_eq!(conditions_of(&draft)[2], "ScalingLimited=True ScaleUpLimit");
}

#[test]
fn transition_time_changes_only_with_status() {
    let earlier = "2020-01-01T00:00:00Z";
    let mut draft = StatusBuilder::of(
        &hpa(|hpa| {
            let condition =
                json!({"type": "AbleToScale", "status": "True", "reason": "r", "lastTransitionTime": earlier});
            hpa["status"] = json!({"desiredReplicas": 1, "conditions": [condition]});
        }),
        now(),
    );
    let since = |draft: &StatusBuilder| json!(draft.status.conditions)[0]["lastTransitionTime"].clone();
    draft.condition("AbleToScale", true, "SucceededRescale", "m");
    assert_eq!(since(&draft), earlier);

    draft.condition("AbleToScale", false, "FailedGetScale", "m");
    assert_eq!(since(&draft), now().to_string());
    draft.desired(3, false);
    assert_eq!(draft.status.last_scale_time, None);
    draft.desired(4, true);
    assert_eq!(draft.status.last_scale_time, Some(Time(now())));
}

#[test]
fn behavior_overrides_default_tolerance() {
    let custom = hpa(|hpa| hpa["spec"]["behavior"] = json!({"scaleUp": {"tolerance": "50m"}, "scaleDown": {}}));
    assert_eq!(tolerance(&custom), Tolerance { down: 0.1, up: 0.05 });
}
