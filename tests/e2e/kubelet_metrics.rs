//! The kubelet's metrics, under the names and labels that kube-prometheus' dashboards use.

use std::net::SocketAddr;

use serde_json::json;

use crate::{cluster::Cluster, http, linux, manifest::Pod};

pub fn scrape(cluster: &Cluster, path: &str) -> String {
    cluster.kubectl(&["get", "--raw", &format!("/api/v1/nodes/node/proxy/{path}")])
}

/// Sums the series of the metric named by the first word of `query` that have all labels in its other words.
pub fn sum(text: &str, query: &str) -> Option<f64> {
    let mut words = query.split(' ');
    let name = words.next()?;
    let series = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let series = series.filter(|line| words.clone().all(|label| line.contains(label)));
    series.filter_map(|line| line.split(' ').nth(1)?.parse::<f64>().ok()).reduce(|one, other| one + other)
}

/// Waits until each query has a positive value, and returns that scrape.
fn wait_for_positive(cluster: &Cluster, path: &str, queries: &[&str]) -> String {
    cluster.poll(|| {
        let text = scrape(cluster, path);
        let missing: Vec<_> = queries.iter().filter(|query| sum(&text, query).is_none_or(|sum| sum <= 0.0)).collect();
        if missing.is_empty() { Ok(text) } else { Err(format!("no value for {missing:?} in\n{text}")) }
    })
}

/// Expects the running Pod `p`, whose only limit is a CPU quota.
fn assert_cgroup_labels_and_limits(cluster: &Cluster, quota: f64) {
    cluster.wait_for("condition=Ready", "pod/p");
    let id = cluster.field("pod/p", ".status.containerStatuses[0].containerID");
    let (_, id) = id.split_once("://").expect("a container ID");
    let labels = format!("/pod{}/{id}\" name=\"{id}\"", cluster.field("pod/p", ".metadata.uid"));
    let queries = ["container_memory_working_set_bytes", "container_last_seen"].map(|name| format!("{name} {labels}"));
    let text = wait_for_positive(cluster, "metrics/cadvisor", &queries.each_ref().map(String::as_str));

    let spec = |name: &str| sum(&text, &format!("container_spec_{name} {labels}"));
    assert_eq!(["cpu_quota", "cpu_period", "memory_limit_bytes"].map(spec), [quota, 100_000.0, 0.0].map(Some));
}

/// Expects the idle Pod `p`, all of whose requests took at least 200 ms.
fn assert_details_of_selected_pod(cluster: &Cluster) {
    let path = format!("metrics/cadvisor?pods={}", cluster.field("pod/p", ".metadata.uid"));
    let text = wait_for_positive(cluster, &path, &[r#"container_wasm_import_info wasi:http/types provided="true""#]);
    let within = |bound| sum(&text, &format!("container_wasm_http_request_duration_seconds_bucket le=\"{bound}\""));
    assert_eq!((within("0.1"), within("+Inf")), (Some(0.0), sum(&text, "container_wasm_http_requests_total")));
    cluster.poll(|| {
        let text = scrape(cluster, &path);
        if sum(&text, "container_wasm_instances") == Some(0.0) { Ok(()) } else { Err(text) }
    });

    assert!(!scrape(cluster, "metrics/cadvisor?pods=other").contains(r#"pod="p""#));
    let uids = Vec::from_iter((0..257).map(|uid| uid.to_string())).join(",");
    let path = format!("/api/v1/nodes/node/proxy/metrics/cadvisor?pods={uids}");
    // kubectl prints an error body that is not a Status only in its log.
    let output = cluster.try_kubectl(&["get", "--raw", &path, "-v=8"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("at most 256 UIDs"), "{output:?}");
}

#[test]
fn wasm_pod_appears_in_all_endpoints() {
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, \
         spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}",
    );
    let container = json!({
        "name": "c", "image": "coracle.local/probe-http:v1", "resources": {"limits": {"cpu": "200m"}},
        "volumeMounts": [{"name": "d", "mountPath": "/data"}], "readinessProbe": {"tcpSocket": {"port": 8080}},
        "livenessProbe": {"tcpSocket": {"port": 8081}, "failureThreshold": 1000},
    });
    let spec =
        json!({"containers": [container], "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string());
    cluster.wait_for("condition=Ready", "pod/p");

    let kubelet = [
        r#"kubelet_node_name node="node""#,
        "kubelet_running_pods",
        r#"kubelet_running_containers container_state="running""#,
        r#"kubelet_runtime_operations_total operation_type="run_podsandbox""#,
        r#"kubelet_runtime_operations_duration_seconds_bucket operation_type="start_container""#,
        "kubelet_pod_start_duration_seconds_count",
        r#"kubelet_pod_worker_duration_seconds_count operation_type="create""#,
        "kubelet_pleg_relist_duration_seconds_count",
        "kubelet_certificate_manager_server_ttl_seconds",
        r#"kubelet_volume_stats_capacity_bytes namespace="default" persistentvolumeclaim="data""#,
        r#"kubelet_volume_stats_used_bytes persistentvolumeclaim="data""#,
        r#"volume_manager_total_volumes plugin_name="kubernetes.io/local-volume" state="actual_state_of_world""#,
        r#"storage_operation_duration_seconds_count operation_name="volume_mount" status="success""#,
    ];
    let text = wait_for_positive(&cluster, "metrics", &kubelet);
    assert_eq!(sum(&text, r#"kubelet_runtime_operations_errors_total operation_type="start_container""#), Some(0.0));

    let probes = [
        r#"prober_probe_total container="c" pod="p" probe_type="Readiness" result="successful""#,
        r#"prober_probe_total probe_type="Liveness" result="failed""#,
    ];
    wait_for_positive(&cluster, "metrics/probes", &probes);
    scrape(&cluster, "healthz");
    wait_for_positive(
        &cluster,
        "metrics/slis",
        &["kubernetes_healthcheck", r#"kubernetes_healthchecks_total name="ping""#],
    );

    // The Pod has had no request, so its memory is that of its code.
    let idle = [r#"container_memory_working_set_bytes pod="p""#, "container_memory_cache", "machine_cpu_cores"];
    let text = wait_for_positive(&cluster, "metrics/cadvisor", &idle);
    assert_eq!(sum(&text, "container_memory_rss"), Some(0.0));
    assert_cgroup_labels_and_limits(&cluster, 20_000.0);

    let address: SocketAddr = format!("{}:8080", cluster.field("pod/p", ".status.podIP")).parse().expect("an IP");
    cluster.poll(|| {
        http::get(address, "/spin/200").expect("get response");
        let text = scrape(&cluster, "metrics/cadvisor");
        let throttled = sum(&text, "container_cpu_cfs_throttled_periods_total").filter(|periods| *periods > 0.0);
        assert!(throttled <= sum(&text, "container_cpu_cfs_periods_total"), "{text}");
        throttled.ok_or(text)
    });
    let text = wait_for_positive(&cluster, "metrics/cadvisor", &["container_memory_max_usage_bytes"]);
    assert_eq!(sum(&text, "container_wasm_import_info"), None);
    assert_details_of_selected_pod(&cluster);

    cluster.kubectl(&["run", "missing", "--image=registry.coracle.internal/default/missing:v1"]);
    wait_for_positive(&cluster, "metrics", &[r#"kubelet_runtime_operations_errors_total operation_type="pull_image""#]);
}

#[test]
fn linux_pod_has_network_disk_and_throttling_metrics() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let script =
        "nslookup kubernetes.default; dd if=/dev/zero of=/data/x bs=64k count=4 oflag=direct; while :; do :; done";

    cluster.apply(
        &Pod::shell("p", &image, "Never", script).container("resources: {limits: {cpu: 100m}}").data("emptyDir: {}"),
    );

    let mut queries = vec![
        r#"container_network_transmit_bytes_total namespace="default" pod="p""#,
        r#"container_network_receive_packets_total interface="eth0""#,
        r#"container_cpu_cfs_periods_total container="c" image="127."#,
        "container_cpu_cfs_throttled_periods_total",
    ];
    // Some file systems, such as tmpfs and overlayfs, have no block device.
    let device = std::os::unix::fs::MetadataExt::dev(&std::fs::metadata(cluster.data()).expect("read metadata"));
    let controllers = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    if (device >> 8) & 0xfff != 0 && controllers.split_whitespace().any(|controller| controller == "io") {
        queries.push(r#"container_fs_writes_bytes_total container="c" device="/dev/"#);
    }

    let text = wait_for_positive(&cluster, "metrics/cadvisor", &queries);
    for name in ["container_memory_cache", "container_memory_swap", "container_network_receive_packets_dropped_total"] {
        assert!(sum(&text, name).is_some(), "no {name} in\n{text}");
    }
    assert_cgroup_labels_and_limits(&cluster, 10_000.0);
}
