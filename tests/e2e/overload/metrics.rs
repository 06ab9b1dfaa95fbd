//! The metrics that Kubernetes' dashboards and alerting rules query.

use std::collections::HashSet;

use super::{https::Connection, sample};
use crate::cluster::Cluster;

type Series = (&'static str, &'static [&'static str]);

const EVERY_PROCESS: &[Series] = &[
    ("kubernetes_build_info", &[r#"major="1""#, r#"git_version="v1."#]),
    ("process_cpu_seconds_total", &[]),
    ("process_resident_memory_bytes", &[]),
    ("process_start_time_seconds", &[]),
    ("process_open_fds", &[]),
    ("rest_client_requests_total", &[r#"code="200""#, r#"method="GET""#]),
    ("rest_client_request_duration_seconds_bucket", &[r#"verb="POST""#]),
];

const SERVER: &[Series] = &[
    ("apiserver_request_total", &[r#"verb="POST""#, r#"group="apps""#, r#"resource="deployments""#, r#"code="201""#]),
    ("apiserver_request_total", &[r#"verb="WATCH""#, r#"resource="pods""#, r#"scope="cluster""#]),
    ("apiserver_request_total", &[r#"verb="GET""#, r#"resource="pods""#, r#"code="404""#]),
    ("apiserver_request_duration_seconds_bucket", &[r#"subresource="binding""#]),
    ("apiserver_request_sli_duration_seconds_bucket", &[r#"verb="LIST""#, r#"scope="namespace""#, r#"le="5.0""#]),
    ("apiserver_request_sli_duration_seconds_bucket", &[r#"verb="LIST""#, r#"scope="cluster""#, r#"le="30.0""#]),
    ("apiserver_request_sli_duration_seconds_count", &[r#"verb="GET""#, r#"scope="resource""#]),
    ("apiserver_current_inflight_requests", &[r#"request_kind="readOnly""#]),
    ("apiserver_client_certificate_expiration_seconds_count", &[]),
    ("apiserver_storage_objects", &[r#"resource="pods""#]),
    ("etcd_request_duration_seconds_count", &[r#"operation="create""#, r#"resource="pods""#]),
    ("workqueue_adds_total", &[r#"name="deployment""#]),
    ("workqueue_queue_duration_seconds_bucket", &[r#"name="replicaset""#]),
    ("workqueue_work_duration_seconds_count", &[r#"name="replicaset""#]),
    ("scheduler_scheduling_algorithm_duration_seconds_count", &[]),
    ("scheduler_scheduling_attempt_duration_seconds_count", &[r#"result="scheduled""#]),
    ("scheduler_pod_scheduling_sli_duration_seconds_count", &[]),
    ("scheduler_schedule_attempts_total", &[r#"result="unschedulable""#]),
    ("scheduler_pending_pods", &[r#"queue="unschedulable""#]),
];

const NODE: &[Series] = &[("kubeproxy_sync_proxy_rules_duration_seconds_count", &[])];

const SLIS: &[Series] = &[
    ("kubernetes_healthcheck", &[r#"name="etcd""#, r#"type="readyz""#]),
    ("kubernetes_healthchecks_total", &[r#"name="ping""#, r#"status="success""#]),
];

/// Waits until all `expected` series are positive, and checks that no metric or series is declared twice.
fn wait_for_series(cluster: &Cluster, path: &str, expected: &[Series]) -> String {
    let metrics = cluster.poll(|| {
        let metrics = cluster.kubectl(&["get", "--raw", path]);
        let missing: Vec<_> = expected.iter().filter(|(name, labels)| sample(&metrics, name, labels) <= 0.0).collect();
        if missing.is_empty() { Ok(metrics) } else { Err(format!("{path} lacks {missing:?}")) }
    });

    let mut seen = HashSet::new();
    for line in metrics.lines().filter(|line| !line.starts_with("# HELP")) {
        assert!(seen.insert(line.rsplit_once(' ').map(|(series, _)| series)), "{path} repeats {line}");
    }
    metrics
}

#[test]
fn control_plane_metrics_have_kubernetes_names_and_bounded_labels() {
    let cluster = Cluster::split();
    cluster.kubectl(&["create", "deployment", "web", "--image=coracle.local/absent:v1"]);
    cluster.kubectl(&[
        "run",
        "pending",
        "--image=absent",
        r#"--overrides={"spec": {"nodeSelector": {"absent": "true"}}}"#,
    ]);
    for path in ["/readyz", "/api/v1/pods", "/api/v1/namespaces/default/pods"] {
        cluster.kubectl(&["get", "--raw", path]);
    }
    assert!(!cluster.try_kubectl(&["get", "pod", "absent"]).status.success());

    let mut anonymous = Connection::open(&cluster.url());
    for request in
        ["GET /api/v1/invented", "GET /api/v1/nodes/n/invented", "GET /apis/invented%22/v1/a", "INVENTED /version"]
    {
        assert_eq!(anonymous.call(request, "", None).code, 403, "{request}");
    }

    let metrics = wait_for_series(&cluster, "/metrics", &[SERVER, EVERY_PROCESS].concat());
    assert!(!metrics.to_lowercase().contains("invented"));
    wait_for_series(&cluster, "/metrics/slis", SLIS);
    wait_for_series(&cluster, "/api/v1/nodes/node/proxy/metrics", &[NODE, EVERY_PROCESS].concat());
}
