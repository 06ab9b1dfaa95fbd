//! Common subcommands of an unmodified kubectl.

use std::process::Command;

use crate::{cluster::Cluster, process::StdoutLines, smoke::demo};

/// Starts a cluster and waits until the demo Deployment is available.
fn with_demo() -> Cluster {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v2");
    cluster.apply(&demo());
    cluster.wait_for("condition=Available", "deployment/hello-http");
    cluster
}

#[test]
fn get_describe_and_explain_show_running_workloads() {
    let cluster = with_demo();
    let wide = cluster.kubectl(&["get", "pods", "-o", "wide"]);
    assert!(wide.contains("NODE") && wide.contains("Running") && wide.contains("127."), "{wide}");

    let yaml = cluster.kubectl(&["get", "deployment", "hello-http", "-o", "yaml"]);
    assert!(yaml.contains("kind: Deployment") && yaml.contains("availableReplicas: 2"), "{yaml}");
    let pod = cluster.kubectl(&["get", "pods", "-o", "name"]).lines().next().expect("a pod").to_owned();
    let name = pod.trim_start_matches("pod/");
    cluster.wait_for_events(&[&format!("{name} Scheduled:"), &format!("{name} Started:"), "ScalingReplicaSet:"]);

    // `kubectl describe` omits events when it describes several objects.
    let described = cluster.kubectl(&["describe", &pod]);
    assert!(described.contains("Started") && described.contains("Successfully assigned"), "{described}");
    let described = cluster.kubectl(&["describe", "deployment", "hello-http"]);
    assert!(described.contains("ScalingReplicaSet"), "{described}");

    let explained = cluster.kubectl(&["explain", "pod.spec.containers.image"]);
    assert!(explained.contains("FIELD: image"), "{explained}");
    let resources = cluster.kubectl(&["api-resources"]);
    assert!(resources.contains("deployments") && resources.contains("cronjobs"), "{resources}");
    assert_eq!(cluster.kubectl(&["auth", "can-i", "create", "pods"]).trim(), "yes");
}

#[test]
fn resource_metrics_reach_kubectl_top_hpa_and_authorized_scrapers() {
    let cluster = with_demo();
    let top = cluster.kubectl(&["top", "pods", "--containers", "-l", "app=hello-http", "--no-headers"]);
    let rows: Vec<Vec<&str>> = top.lines().map(|line| line.split_whitespace().collect()).collect();
    assert!(rows.len() == 2 && rows.iter().all(|row| row[1] == "hello" && row[3].ends_with("Mi")), "{top}");
    let top = cluster.kubectl(&["top", "node", "node", "--no-headers"]);
    assert!(top.starts_with("node ") && top.matches('%').count() == 2, "{top}");

    let shown = cluster.kubectl(&["get", "pods.metrics.k8s.io"]);
    assert!(shown.starts_with("NAME") && shown.contains("WINDOW"), "{shown}");
    let missing = cluster.try_kubectl(&["top", "pod", "missing"]);
    let missing = String::from_utf8_lossy(&missing.stderr).into_owned();
    assert!(missing.contains(r#"pods "missing" not found"#), "{missing}");

    cluster.kubectl(&["autoscale", "deployment", "hello-http", "--memory=60Mi", "--min=1", "--max=2"]);
    cluster.wait_for("condition=ScalingActive", "horizontalpodautoscaler/hello-http");

    // Scrape the kubelet the way Prometheus does.
    cluster.kubectl(&["create", "serviceaccount", "prometheus"]);
    let token = cluster.kubectl(&["create", "token", "prometheus"]);
    let scrape = |header: &str| {
        let url = format!("{}/metrics/resource", cluster.kubelet_url());
        let output = Command::new("curl").args(["-sk", "-w", "%{http_code}", "-H", header, &url]).output();
        String::from_utf8_lossy(&output.expect("run curl").stdout).into_owned()
    };
    let header = format!("Authorization: Bearer {}", token.trim());
    assert_eq!(scrape("Accept: */*"), "Unauthorized401");

    let forbidden = scrape(&header);
    assert!(forbidden.starts_with("Forbidden (user=system:serviceaccount:default:prometheus, verb=get"), "{forbidden}");

    cluster.kubectl(&["create", "clusterrole", "scrape", "--verb=get", "--resource=nodes/metrics"]);
    cluster.kubectl(&[
        "create",
        "clusterrolebinding",
        "s",
        "--clusterrole=scrape",
        "--serviceaccount=default:prometheus",
    ]);

    let metrics = scrape(&header);
    assert!(
        metrics.contains("container_memory_working_set_bytes{container=\"hello\"") && metrics.ends_with("200"),
        "{metrics}"
    );
}

#[test]
fn rollout_and_undo_complete() {
    let cluster = with_demo();
    cluster.kubectl(&["set", "image", "deployment/hello-http", "hello=coracle.local/hello-http:v2"]);
    cluster.kubectl(&["rollout", "status", "deployment/hello-http", "--timeout=60s"]);
    let history = cluster.kubectl(&["rollout", "history", "deployment/hello-http"]);
    assert!(history.lines().any(|line| line.starts_with('2')), "{history}");
    cluster.kubectl(&["rollout", "undo", "deployment/hello-http"]);
    cluster.kubectl(&["rollout", "status", "deployment/hello-http", "--timeout=60s"]);
    let image = cluster.field("deployment/hello-http", ".spec.template.spec.containers[0].image");
    assert_eq!(image, "coracle.local/hello-http:v1");
}

#[test]
fn kubernetes_service_is_recreated_after_deletion() {
    let cluster = Cluster::server();
    let address = cluster.field("service/kubernetes", ".spec.clusterIP");
    cluster.kubectl(&["delete", "services,endpointslices", "--all"]);
    for object in ["service/kubernetes", "endpointslice/kubernetes"] {
        cluster.wait_for("create", object);
    }
    assert_eq!(cluster.field("service/kubernetes", ".spec.clusterIP"), address);
}

#[test]
fn deployment_scales_up_and_down() {
    let cluster = with_demo();
    cluster.kubectl(&["scale", "deployment/hello-http", "--replicas=5"]);
    cluster.wait_for("jsonpath={.status.readyReplicas}=5", "deployment/hello-http");
    cluster.kubectl(&["scale", "deployment/hello-http", "--replicas=1"]);
    cluster.wait_for("jsonpath={.status.replicas}=1", "deployment/hello-http");
}

#[test]
fn label_annotate_patch_edit_diff_and_delete_work() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "configmap", "c", "--from-literal=a=1"]);
    cluster.kubectl(&["label", "configmap", "c", "x=y"]);
    cluster.kubectl(&["annotate", "configmap", "c", "note=text"]);
    cluster.kubectl(&["patch", "configmap", "c", "-p", r#"{"data":{"strategic":"1"}}"#]);
    cluster.kubectl(&["patch", "configmap", "c", "--type=merge", "-p", r#"{"data":{"merge":"2"}}"#]);
    let json = r#"[{"op":"add","path":"/data/json","value":"3"}]"#;
    cluster.kubectl(&["patch", "configmap", "c", "--type=json", "-p", json]);
    let mut edit = cluster.kubectl_command(&["edit", "configmap", "c"]);
    let edited = edit.env("KUBE_EDITOR", "sed -i s/merge/edited/").output().expect("run kubectl");
    assert!(edited.status.success(), "{}", String::from_utf8_lossy(&edited.stderr));

    let data = cluster.field("configmap/c", ".data");
    assert_eq!(data, r#"{"a":"1","edited":"2","json":"3","strategic":"1"}"#);
    assert_eq!(cluster.kubectl(&["get", "configmap", "-l", "x=y", "-o", "name"]).trim(), "configmap/c");

    let other = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\ndata: {a: \"2\"}\n";
    let diff = cluster.try_kubectl_with(&["diff", "--server-side=false", "-f", "-"], other);
    assert_eq!(diff.status.code(), Some(1), "{}", String::from_utf8_lossy(&diff.stderr));
    assert!(String::from_utf8_lossy(&diff.stdout).contains("+  a: \"2\""));

    cluster.kubectl(&["delete", "configmap", "c"]);
    let deleted = cluster.try_kubectl(&["get", "configmap", "c"]);
    assert_eq!(
        String::from_utf8_lossy(&deleted.stderr).trim(),
        r#"Error from server (NotFound): configmaps "c" not found"#
    );

    let without_namespace = cluster.try_kubectl(&["get", "--raw", "/api/v1/configmaps/c"]);
    assert_eq!(
        String::from_utf8_lossy(&without_namespace.stderr).trim(),
        "Error from server (NotFound): the server could not find the requested resource"
    );
}

#[test]
fn watch_streams_changes() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "configmap", "c"]);
    let watch = ["get", "configmap", "--field-selector=metadata.name=c", "-w", "-o", "jsonpath={.data.a}{\"\\n\"}"];
    let mut lines = StdoutLines::spawn(cluster.kubectl_command(&watch));
    assert_eq!(lines.next().expect("the first state"), "");
    cluster.kubectl(&["patch", "configmap", "c", "-p", r#"{"data":{"a":"seen"}}"#]);
    assert_eq!(lines.next().expect("the change"), "seen");
}

#[test]
fn service_account_token_is_authorized_by_rbac() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "serviceaccount", "reader"]);

    let token = cluster.kubectl(&["create", "token", "reader"]);
    let with_token = |arguments: &[&str]| {
        let server = cluster.url();
        let token = token.trim();
        let server = ["--server", &server, "--token", token, "--insecure-skip-tls-verify", "--kubeconfig=/dev/null"];
        let mut command = cluster.kubectl_command(&[]);
        command.args(server).args(arguments).output().expect("run kubectl")
    };
    let forbidden = with_token(&["get", "pods"]);
    assert!(String::from_utf8_lossy(&forbidden.stderr).contains(
        r#"User "system:serviceaccount:default:reader" cannot list resource "pods" in API group "" in the namespace "default""#
    ));

    cluster.kubectl(&["create", "rolebinding", "r", "--clusterrole=view", "--serviceaccount=default:reader"]);
    let allowed = with_token(&["get", "pods"]);
    assert!(allowed.status.success(), "{}", String::from_utf8_lossy(&allowed.stderr));
}
