//! Pod spec features for Wasm containers.

use std::time::Instant;

use crate::{cluster::Cluster, kubelet_metrics, manifest::Pod, process::StdoutLines};

fn cluster() -> Cluster {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.import("probe-p1.wasm", "coracle.local/probe-p1:v1");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster
}

#[test]
fn logs_are_available_after_completion() {
    let cluster = cluster();
    cluster.apply(&Pod::probe("p", &["env"]).container("env: [{name: GREETING, value: hello}]"));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert!(cluster.kubectl(&["logs", "p"]).contains("hello"));
    let stamped = cluster.kubectl(&["logs", "p", "--timestamps"]);
    assert!(stamped.starts_with("20") && stamped.contains('T'), "{stamped}");
}

#[test]
fn exit_code_is_reported() {
    let cluster = cluster();
    let p1 = Pod::probe("p", &["exit", "3"]).image("coracle.local/probe-p1:v1");
    cluster.apply(&p1);
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/p");
    assert_eq!(cluster.field("pod/p", ".status.containerStatuses[0].state.terminated.exitCode"), "3");
}

#[test]
fn oom_kill_affects_only_the_offending_container() {
    let cluster = cluster();
    let limit = "resources: {limits: {memory: 32Mi}}";
    cluster.apply(&Pod::http("quiet"));
    cluster.wait_for("condition=Ready", "pod/quiet");
    cluster.apply(&Pod::probe("hog", &["hog", "64"]).container(limit));
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/hog");

    let state = cluster.field("pod/hog", ".status.containerStatuses[0].state.terminated.reason");
    assert_eq!(state, "OOMKilled");
    assert_eq!(cluster.field("pod/hog", ".status.containerStatuses[0].state.terminated.exitCode"), "137");
    assert_eq!(cluster.field("pod/quiet", ".status.containerStatuses[0].restartCount"), "0");
}

#[test]
fn logs_can_be_followed() {
    let cluster = cluster();
    cluster.apply(&Pod::http("p"));
    cluster.wait_for("condition=Ready", "pod/p");

    let mut lines = StdoutLines::spawn(cluster.kubectl_command(&["logs", "-f", "p"]));
    let address = format!("{}:8080", cluster.field("pod/p", ".status.podIP")).parse().expect("valid address");
    for word in ["one", "two"] {
        crate::http::get_until_ok(address, &format!("/log/{word}"));
        assert_eq!(lines.next().expect("read line"), word);
    }
}

#[test]
fn config_maps_and_secrets_work_as_volumes_and_env_vars() {
    let cluster = cluster();
    cluster.kubectl(&["create", "configmap", "settings", "--from-literal=color=green"]);
    cluster.kubectl(&["create", "secret", "generic", "keys", "--from-literal=key=hidden"]);
    let pod = |name, arguments: &[&str]| {
        Pod::probe(name, arguments)
            .container(
                "env: [{name: COLOR, valueFrom: {configMapKeyRef: {name: settings, key: color}}}, \
                 {name: KEY, valueFrom: {secretKeyRef: {name: keys, key: key}}}]",
            )
            .volume("v", "configMap: {name: settings}")
            .mount("name: v, mountPath: /settings, readOnly: true")
    };
    cluster.apply(&pod("file", &["cat", "/settings/color"]));
    cluster.apply(&pod("variable", &["env"]));

    for (pod, expected) in [("file", "green"), ("variable", "hidden")] {
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{pod}"));
        let logs = cluster.kubectl(&["logs", pod]);
        assert!(logs.contains(expected), "{pod}: {logs}");
    }
}

#[test]
fn persistent_volume_outlives_its_pod() {
    let cluster = cluster();
    let dir = cluster.data().join("claimed");
    std::fs::create_dir(&dir).expect("create directory");
    let access = "accessModes: [ReadWriteOnce], storageClassName: ''";
    cluster.apply(&format!(
        "apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: v}}\n\
         spec: {{capacity: {{storage: 1Mi}}, hostPath: {{path: '{}'}}, {access}}}\n---\n\
         apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: c}}\n\
         spec: {{resources: {{requests: {{storage: 1Mi}}}}, {access}}}\n",
        dir.display()
    ));

    let pvc = "persistentVolumeClaim: {claimName: c}";
    cluster.apply(&Pod::probe("writes", &["write", "/data/x", "kept"]).data(pvc));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/writes");
    cluster.kubectl(&["delete", "pod", "writes", "--timeout=60s"]);
    cluster.apply(&Pod::probe("reads", &["cat", "/data/x"]).data(pvc));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/reads");
    assert!(cluster.kubectl(&["logs", "reads"]).contains("kept"));
}

#[test]
fn unsupported_security_context_is_reported() {
    let cluster = cluster();
    cluster.apply(&Pod::probe("p", &["env"]).container("securityContext: {privileged: true}"));
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", "pod/p");
    let message = cluster.field("pod/p", ".status.containerStatuses[0].state.waiting.message");
    assert!(message.contains("privileged"), "{message}");
}

#[test]
fn job_runs_to_completion() {
    let cluster = cluster();
    cluster.apply(
        "apiVersion: batch/v1\nkind: Job\nmetadata: {name: j}\nspec:\n  completions: 3\n  parallelism: 2\n  \
         template:\n    spec:\n      restartPolicy: Never\n      containers:\n      - name: c\n        \
         image: coracle.local/probe:v1\n        args: [exit, \"0\"]\n",
    );
    cluster.wait_for("condition=Complete", "job/j");
    assert_eq!(cluster.field("job/j", ".status.succeeded"), "3");
}

/// Returns the CPU time of a process in clock ticks (10 ms on Linux).
fn cpu_ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("read process stat");
    let after_name = stat.rsplit_once(')').expect("stat has a command name").1;
    after_name.split_whitespace().skip(11).take(2).map(|field| field.parse::<u64>().expect("valid number")).sum()
}

#[test]
fn cpu_limits_throttle_busy_loops() {
    let cluster = cluster();
    let limit = "resources: {limits: {cpu: 100m}}";
    for name in ["one", "two"] {
        cluster.apply(&Pod::probe(name, &["spin"]).container(limit));
    }

    for name in ["one", "two"] {
        cluster.wait_for("jsonpath={.status.phase}=Running", &format!("pod/{name}"));
    }

    let throttled_periods = || {
        let metrics = kubelet_metrics::scrape(&cluster, "metrics/cadvisor");
        kubelet_metrics::sum(&metrics, r#"container_cpu_cfs_throttled_periods_total container="c""#).unwrap_or(0.0)
    };
    let pid = cluster.worker_pid();
    let started = Instant::now();
    let before = cpu_ticks(pid);
    let cpu_seconds = || (cpu_ticks(pid) - before) as f64 / 100.0;
    let throttled_before = throttled_periods();
    cluster.poll(|| if cpu_seconds() >= 0.6 { Ok(()) } else { Err("the loops get no CPU time".to_owned()) });
    let throttled = throttled_periods() - throttled_before;

    let used = cpu_seconds();
    let cores = used / started.elapsed().as_secs_f64();
    assert!(cores < 0.3, "two loops of 0.1 cores each used {cores:.2} cores");
    // A busy host also withholds the CPU, so only the periods of 100 ms in which the limit did so count.
    assert!(used >= throttled * 0.1 * 0.05, "{used} s of CPU time in {throttled} throttled periods");
}

#[test]
fn probes_control_readiness_and_restarts() {
    let cluster = cluster();

    let unready = "readinessProbe: {httpGet: {path: /status/503, port: 8080}, periodSeconds: 1}";
    let dead = "livenessProbe: {httpGet: {path: /status/500, port: 8080}, periodSeconds: 1, failureThreshold: 1}";
    let ready = "readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}, \
                 startupProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1}";
    for (name, probes) in [("unready", unready), ("dead", dead), ("ready", ready)] {
        cluster.apply(&Pod::http(name).container(probes));
    }

    cluster.wait_for("condition=Ready", "pod/ready");
    // The count keeps rising, so a wait for one value could miss it.
    cluster.wait_for("jsonpath={.status.containerStatuses[?(@.restartCount>0)].name}=c", "pod/dead");
    assert_eq!(cluster.field("pod/unready", ".status.containerStatuses[0].ready"), "false");

    cluster.wait_for_events(&[
        "Unhealthy: Readiness probe failed: HTTP probe failed with statuscode: 503",
        "Unhealthy: Liveness probe failed: HTTP probe failed with statuscode: 500",
        "Killing: Container c failed liveness probe, will be restarted",
    ]);
}

#[test]
fn init_containers_and_a_shared_volume_work() {
    let cluster = cluster();
    let init = "initContainers: [{name: i, image: 'coracle.local/probe:v1', args: [write, /data/x, from-init], \
                volumeMounts: [{name: d, mountPath: /data}]}]";
    cluster.apply(&Pod::probe("p", &["cat", "/data/x"]).data("emptyDir: {}").spec(init));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert!(cluster.kubectl(&["logs", "p"]).contains("from-init"));
}

#[test]
fn missing_image_causes_pull_backoff() {
    let cluster = cluster();
    cluster.apply(&Pod::probe("p", &["env"]).image("127.0.0.1:1/nothing:v1"));
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=ImagePullBackOff", "pod/p");
    cluster.wait_for_events(&["Failed to pull image \"127.0.0.1:1/nothing:v1\""]);
}
