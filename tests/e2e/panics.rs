//! Panics, injected through the failpoints of a debug build. Each must be logged and leave a working cluster.

use std::{fs, net::SocketAddr, sync::Arc};

use component_base::failpoint;
use plugin_api::{
    Request, dra,
    registration::{DRA_PLUGIN, InfoRequest, PluginInfo, RegistrationStatus},
};
use tempfile::TempDir;
use tonic::Status;

use crate::{
    cluster::Cluster,
    http,
    manifest::Pod,
    plugin_server::{Call, PluginServer, Reply, Requests},
    volumes::Unmounter,
};

const IMAGE: &str = "coracle.local/probe-http:v1";

/// A cluster whose failpoints a test can arm.
struct Fixture {
    cluster: Cluster,
    failpoints: TempDir,
}

impl Fixture {
    /// Starts a server and an agent.
    fn start() -> Self {
        Self::start_with(|environment| Cluster::split_with_environment(&[], environment))
    }

    fn start_with(start: impl FnOnce(&[(&str, &str)]) -> Cluster) -> Self {
        let failpoints = tempfile::tempdir().expect("create directory");
        let directory = failpoints.path().to_str().expect("UTF-8 path");
        let cluster = start(&[(failpoint::DIRECTORY_VARIABLE, directory)]);
        cluster.import("probe-http.wasm", IMAGE);
        Self { cluster, failpoints }
    }

    fn arm(&self, failpoint: &str) {
        fs::write(self.failpoints.path().join(failpoint), "").expect("arm failpoint");
    }

    /// Runs the Pod `web`, and returns its address once it serves.
    fn run_pod(&self) -> SocketAddr {
        self.cluster.kubectl(&["run", "web", "--image", IMAGE, "--port", "8080"]);
        self.cluster.wait_for("condition=Ready", "pod/web");
        let address = SocketAddr::new(self.cluster.field("pod/web", ".status.podIP").parse().expect("valid IP"), 8080);
        http::get_until_ok(address, "/");
        address
    }

    /// Asserts that one line of the log `file` contains all `words`.
    fn assert_logged(&self, file: &str, words: &[&str]) {
        let log = fs::read_to_string(self.cluster.data().join(file)).expect("read log");
        let is_match = |line: &str| words.iter().all(|word| line.contains(word));
        assert!(log.lines().any(is_match), "no line of {file} has {words:?}:\n{log}");
    }

    /// Asserts that the metrics at `path` count one panic of `task`.
    fn assert_counted(&self, path: &str, task: &str) {
        let metrics = self.cluster.kubectl(&["get", "--raw", path]);
        let counts: Vec<_> = metrics.lines().filter(|line| line.starts_with("coracle_task_panics_total")).collect();
        assert!(counts.contains(&format!("coracle_task_panics_total{{task=\"{task}\"}} 1").as_str()), "{counts:?}");
    }
}

#[test]
fn dns_panic_restarts_the_agent_but_not_its_pods() {
    assert_dns_recovers(&Fixture::start(), "agent.log");
}

#[test]
fn dns_panic_restarts_up_but_not_its_pods() {
    let fixture = Fixture::start_with(|environment| Cluster::up_with_environment(&[], environment));
    assert_dns_recovers(&fixture, "coracle.log");
}

fn assert_dns_recovers(fixture: &Fixture, log: &str) {
    let cluster = &fixture.cluster;
    let pod = fixture.run_pod();
    let container = || cluster.field("pod/web", ".status.containerStatuses[0].containerID");
    let container_before = container();
    let expected = format!("{}\n", cluster.field("service/kubernetes", ".spec.clusterIP"));

    // The first query causes the panic, and lookups fail until the agent has restarted.
    fixture.arm("dns");
    cluster.poll(|| match http::get(pod, "/resolve/kubernetes.default.svc.cluster.local") {
        Ok(response) if response.body == expected => Ok(()),
        other => Err(format!("{other:?}")),
    });

    fixture.assert_logged(log, &["dns-udp", "panicked", "failpoint dns", "restarting"]);
    assert_eq!(container(), container_before);
}

#[test]
fn panicked_reconcile_and_scheduling_cycle_are_retried() {
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    fixture.arm("deployment-controller");
    fixture.arm("scheduling-cycle");

    cluster.kubectl(&["create", "deployment", "web", "--image", IMAGE, "--port", "8080"]);
    cluster.wait_for("jsonpath={.status.availableReplicas}=1", "deployment/web");

    // A restart of the server would have reset the counters.
    for task in ["deployment-controller", "scheduling-cycle"] {
        fixture.assert_logged("coracle.log", &[&format!("task {task} panicked"), "web", "retrying"]);
        fixture.assert_counted("/metrics", task);
    }
}

#[test]
fn panicked_pod_operation_is_retried() {
    let fixture = Fixture::start();
    fixture.arm("pod-worker");

    fixture.run_pod();

    fixture.assert_logged("agent.log", &["web", "panicked", "failpoint pod-worker"]);
    fixture.assert_counted("/api/v1/nodes/node/proxy/metrics", "pod-worker");
}

#[test]
fn panicked_probe_is_retried_without_restarting_the_container() {
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    fixture.arm("probe");

    let probe = "startupProbe: {tcpSocket: {port: 8080}, timeoutSeconds: 60, periodSeconds: 60, failureThreshold: 1}";
    cluster.apply(&Pod::http("web").container(probe));
    cluster.wait_for("condition=Ready", "pod/web");

    assert_eq!(cluster.field("pod/web", ".status.containerStatuses[0].restartCount"), "0");
    fixture.assert_logged("agent.log", &["task probe panicked", "web", "retrying"]);
    fixture.assert_counted("/api/v1/nodes/node/proxy/metrics", "probe");
}

#[test]
fn panicked_plugin_registration_is_retried() {
    test_support::require_root!();
    let dir = tempfile::tempdir().expect("create directory");
    let _mounts = Unmounter(dir.path().to_owned());
    // The node claims a kubelet directory that has this subdirectory.
    let registry = dir.path().join("plugins_registry");
    fs::create_dir(&registry).expect("create directory");
    let flag = format!("--kubelet-dir={}", dir.path().display());
    let fixture = Fixture::start_with(|environment| Cluster::up_with_environment(&[&flag], environment));
    fixture.arm("plugin");

    let requests = Arc::new(Requests::default());
    let received = requests.clone();
    let _plugin =
        PluginServer::start(&registry.join("test.sock"), move |call| serve_registration(received.clone(), call));
    let status = fixture.cluster.poll(|| requests.of::<RegistrationStatus>().pop().ok_or("no status".into()));

    assert!(status.plugin_registered, "{}", status.error);
    fixture.assert_logged("coracle.log", &["task plugin panicked", "test.sock", "retrying"]);
}

/// Serves a DRA driver that only registers.
async fn serve_registration(requests: Arc<Requests>, call: Call) -> Reply {
    let info = PluginInfo {
        kind: DRA_PLUGIN.into(),
        name: "test.example.com".into(),
        endpoint: String::new(),
        supported_versions: vec![dra::V1.into()],
    };
    match call.uri().path() {
        InfoRequest::PATH => requests.serve(call, |_: InfoRequest| Ok(info.clone())).await,
        RegistrationStatus::PATH => requests.serve(call, |_: RegistrationStatus| Ok(())).await,
        other => Status::unimplemented(other).into_http(),
    }
}

#[test]
fn panicked_scheduled_snapshot_is_reported_and_retried() {
    let arguments = ["--snapshot-interval=1s"];
    let fixture = Fixture::start_with(|environment| Cluster::up_with_environment(&arguments, environment));
    let cluster = &fixture.cluster;
    fixture.arm("snapshot");

    cluster.poll(|| {
        let log = fs::read_to_string(cluster.data().join("coracle.log")).expect("read log");
        let after_panic = log.split_once("task snapshot panicked").map_or("", |(_, rest)| rest);
        if after_panic.contains("saved a snapshot") { Ok(()) } else { Err("no snapshot since the panic".to_owned()) }
    });

    fixture.assert_logged("coracle.log", &["failed to save a snapshot", "task snapshot panicked"]);
    // A restart of the server would have reset the counter.
    fixture.assert_counted("/metrics", "snapshot");
}
