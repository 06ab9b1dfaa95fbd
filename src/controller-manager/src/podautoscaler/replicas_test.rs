use serde_json::{Value, from_value};

use super::*;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_700_000_000 + second).expect("a valid time")
}

/// Builds a running Pod that has been ready for an hour and requests `cpu` millicores.
fn pod(name: &str, cpu: i64, change: impl Fn(&mut Value)) -> Arc<Pod> {
    let mut pod = json!({
        "metadata": {"name": name, "labels": {"app": "a"}},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": format!("{cpu}m")}}}]},
        "status": {"phase": "Running", "startTime": at(-3600).to_string(),
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": at(-3590).to_string()}]},
    });
    change(&mut pod);
    Arc::new(from_value(pod).expect("a pod"))
}

fn samples(values: &[(&str, i64)]) -> Samples {
    let sample = |value| Sample { value, at: at(-10), window: SignedDuration::from_secs(30) };
    values.iter().map(|(name, value)| ((*name).to_owned(), sample(*value))).collect()
}

fn observed(pods: &[Arc<Pod>], spec_replicas: i32) -> TargetState<'_> {
    let tolerance = Tolerance { down: 0.1, up: 0.1 };
    TargetState { spec_replicas, status_replicas: spec_replicas, pods, tolerance, now: at(0) }
}

fn as_is(_: &mut Value) {}

fn pending(pod: &mut Value) {
    pod["status"] = json!({"phase": "Pending"});
}

/// Makes the Pod unready and one minute old.
fn starting(pod: &mut Value) {
    pod["status"]["startTime"] = json!(at(-60).to_string());
    pod["status"]["conditions"][0] =
        json!({"type": "Ready", "status": "False", "lastTransitionTime": at(-60).to_string()});
}

fn deleting(pod: &mut Value) {
    pod["metadata"]["deletionTimestamp"] = json!(at(-1).to_string());
}

#[test]
fn utilization_scales_proportionally_and_unknown_pods_dampen_it() {
    type Change = fn(&mut Value);
    type Case = (&'static str, [(Option<i64>, Change); 3], i32, i32, i32);

    // Three Pods that request one CPU each: their usage and state, the target, and the expected replicas and
    // utilization.
    let cases: [Case; 11] = [
        ("in proportion", [(Some(900), as_is), (Some(900), as_is), (Some(900), as_is)], 60, 5, 90),
        ("within tolerance", [(Some(640), as_is), (Some(650), as_is), (Some(660), as_is)], 60, 3, 65),
        ("down", [(Some(100), as_is), (Some(100), as_is), (Some(100), as_is)], 50, 1, 10),
        (
            "missing pod counts as idle when scaling up",
            [(Some(900), as_is), (Some(900), as_is), (None, as_is)],
            50,
            4,
            90,
        ),
        (
            "missing pod counts as busy when scaling down",
            [(Some(100), as_is), (Some(100), as_is), (None, as_is)],
            50,
            3,
            10,
        ),
        (
            "missing pod counts at the target if that exceeds 100%",
            [(Some(100), as_is), (Some(100), as_is), (None, as_is)],
            200,
            2,
            10,
        ),
        (
            "pending pod counts as idle when scaling up",
            [(Some(900), as_is), (Some(900), as_is), (None, pending)],
            50,
            4,
            90,
        ),
        (
            "pending pod is ignored when scaling down",
            [(Some(100), as_is), (Some(100), as_is), (None, pending)],
            50,
            1,
            10,
        ),
        (
            "starting pod counts as idle when scaling up",
            [(Some(900), as_is), (Some(900), as_is), (Some(5000), starting)],
            50,
            4,
            90,
        ),
        ("terminating pod is ignored", [(Some(900), as_is), (Some(900), as_is), (Some(5000), deleting)], 60, 3, 90),
        ("no change if the direction flips", [(Some(600), as_is), (None, as_is), (None, as_is)], 50, 3, 60),
    ];

    for (name, pods, target, replicas, percent) in cases {
        let names = ["a", "b", "c"];
        let all: Vec<_> = names.iter().zip(pods).map(|(name, (_, change))| pod(name, 1000, change)).collect();
        let used: Vec<_> = names.iter().zip(pods).filter_map(|(name, (value, _))| Some((*name, value?))).collect();
        let actual = by_utilization(observed(&all, 3), samples(&used), "cpu", None, target).expect(name);
        assert_eq!((actual.replicas, actual.percent), (replicas, Some(percent)), "{name}");
    }
}

#[test]
fn average_counts_missing_pods_at_target_or_zero() {
    let pods = [pod("a", 1000, as_is), pod("b", 1000, as_is), pod("c", 1000, as_is)];
    let cases = [
        (vec![("a", 20_000), ("b", 10_000), ("c", 30_000)], 10_000, 6, 20_000),
        (vec![("a", 10_000), ("b", 10_900), ("c", 10_000)], 10_000, 3, 10_300),
        (vec![("a", 4_000), ("b", 4_000)], 10_000, 2, 4_000),
        (vec![("a", 20_000), ("b", 20_000)], 10_000, 4, 20_000),
    ];
    for (values, target, replicas, average) in cases {
        let actual = by_average(observed(&pods, 3), samples(&values), None, target).expect("a proposal");
        assert_eq!((actual.replicas, actual.value), (replicas, average), "{values:?}");
    }

    let unready = [pod("a", 1000, starting)];
    let actual = by_average(observed(&unready, 1), samples(&[("a", 50)]), None, 10)
        .expect("only CPU has an initialization period");
    assert_eq!(actual.replicas, 5);
}

#[test]
fn single_value_scales_ready_pods_or_is_averaged() {
    let pods = [pod("a", 1000, as_is), pod("b", 1000, as_is), pod("c", 1000, starting)];
    let value =
        |spec_replicas, value| by_value(observed(&pods, spec_replicas), value, 10_000).map(|actual| actual.replicas);
    assert_eq!(value(3, 20_000), Ok(4), "two are ready");
    assert_eq!(value(3, 10_500), Ok(3));
    assert_eq!(value(0, 25_000), Ok(3), "from zero, whatever is ready");
    assert_eq!(value(0, 0), Ok(0));
    assert!(by_value(observed(&[], 3), 20_000, 10_000).is_err());

    let share = |status_replicas, value| {
        let actual = by_share(TargetState { status_replicas, ..observed(&pods, status_replicas) }, value, 10_000);
        (actual.replicas, actual.value)
    };
    assert_eq!(share(3, 45_000), (5, 15_000));
    assert_eq!(share(3, 31_000), (3, 10_334));
    assert_eq!(share(0, 15_000), (2, 15_000), "from zero");
    assert_eq!(share(2, 0), (0, 0));
    assert_eq!(share(1, i64::MAX).0, i32::MAX, "saturates");
}

#[test]
fn tolerance_applies_per_direction() {
    let pods = [pod("a", 1000, as_is), pod("b", 1000, as_is)];
    let tolerance = Tolerance { down: 0.5, up: 0.0 };
    let of = |value| {
        by_average(TargetState { tolerance, ..observed(&pods, 2) }, samples(&[("a", value), ("b", value)]), None, 100)
    };
    assert_eq!(of(101).map(|actual| actual.replicas), Ok(3));
    assert_eq!(of(55).map(|actual| actual.replicas), Ok(2));
    assert_eq!(of(40).map(|actual| actual.replicas), Ok(1));
}

#[test]
fn errors_match_kubernetes() {
    let pods = [pod("a", 1000, as_is)];
    let two = pod("a", 1000, |pod| {
        let more = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}, {"name": "d"}]);
        pod["spec"]["containers"] = more;
    });
    let pod_level = pod("a", 1000, |pod| pod["spec"]["resources"] = json!({"requests": {"memory": "1Gi"}}));
    let used = || samples(&[("a", 500)]);
    let error = |pods: &[Arc<Pod>], samples, resource, container| {
        by_utilization(observed(pods, 1), samples, resource, container, 50).expect_err("expected an error")
    };
    assert_eq!(error(&[], used(), "cpu", None), "no pods returned by selector while calculating replica count");

    let unready = "did not receive metrics for targeted pods (pods might be unready)";
    assert_eq!(error(&pods, samples(&[]), "cpu", None), unready);
    assert_eq!(error(&pods, used(), "memory", None), "missing request for memory in container c of Pod a");
    assert_eq!(
        error(std::slice::from_ref(&two), used(), "cpu", None),
        "missing request for cpu in container d of Pod a"
    );

    assert_eq!(error(&pods, used(), "cpu", Some("x")), "container x not found in Pod a");
    assert_eq!(
        error(std::slice::from_ref(&pod_level), used(), "example.com/gpu", None),
        "missing pod-level request for example.com/gpu in Pod a"
    );
    assert!(
        by_utilization(observed(&[two], 1), used(), "cpu", Some("c"), 50).is_ok(),
        "only the named container needs a request"
    );
    assert!(by_utilization(observed(&[pod_level], 1), used(), "cpu", None, 50).is_ok());
    assert_eq!(error(&pods, samples(&[("other", 1)]), "cpu", None), "no metrics returned matched known pods");
}
