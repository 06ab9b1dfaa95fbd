//! `coracle doctor`. Its checks of firewalls and lost servers are tested in `network` and `servers`.

use std::{
    fs,
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, coracle, coracle_after_script},
    node_limits::DISABLE_MEMORY_CGROUP,
    ports::free_port,
};

/// The output of `coracle doctor -o json`.
pub struct Report(Value);

impl Report {
    /// Runs the doctor, and checks that its exit status agrees with its findings.
    pub fn of(mut command: Command, data_dir: &Path) -> Self {
        command.args(["doctor", "-o", "json", "--data-dir"]).arg(data_dir);
        let output = command.stdin(Stdio::null()).output().expect("run command");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(output.status.code(), Some((report["status"] == "fail").into()), "{report:#}");
        Self(report)
    }

    /// Asserts a finding of `check` with `status` whose message or fix contains `text`.
    #[track_caller]
    pub fn assert(&self, check: &str, status: &str, text: &str) {
        let matches = |finding: &Value| {
            let contains = |key: &str| finding[key].as_str().is_some_and(|value| value.contains(text));
            finding["check"] == check && finding["status"] == status && (contains("message") || contains("fix"))
        };
        let is_found = self.0["checks"].as_array().expect("a list").iter().any(matches);
        assert!(is_found, "no {status} of {check} with {text:?} in {:#}", self.0);
    }
}

#[test]
fn new_host_is_checked_without_changes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    let config = dir.path().join("config.yaml");
    let doctor = |settings: &str| {
        fs::write(&config, format!("ingress: false\nkubelet-listen: 127.0.0.1:0\n{settings}\n"))
            .expect("write succeeds");
        let mut command = coracle();
        command.env("CORACLE_CONFIG", &config);
        Report::of(command, &data)
    };

    let report = doctor(&format!("listen: 127.0.0.1:{}", free_port()));
    assert_ne!(report.0["status"], "fail", "{:#}", report.0);
    report.assert("configuration", "ok", "coracle up is not running");
    report.assert("confinement", "ok", "seccomp");
    report.assert("datapath", "ok", "userspace");
    report.assert("ports", "ok", "free");
    report.assert("offline", "ok", "replicated key-value and SQLite calls fail");
    report.assert("api", "skip", "--kubeconfig");

    let taken = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = taken.local_addr().expect("an address");
    let report = doctor(&format!("listen: {address}\nwasm-max-instances: 1000000\nwasm-max-memory: 4Gi"));
    report.assert("ports", "fail", "--listen");
    report.assert("wasm", "fail", "lower --wasm-max-instances");

    doctor("autonomous: true").assert("offline", "ok", "this node is autonomous");
    doctor("registry-ca: /absent.pem").assert("configuration", "fail", "/absent.pem");
    let report = doctor("lisen: 127.0.0.1:1");
    report.assert("configuration", "fail", "config.yaml:3");
    report.assert("kernel", "ok", "Linux");
    assert!(!data.exists());
}

#[test]
fn faults_of_a_small_device_are_named_with_their_fixes() {
    test_support::require_root!();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let script = format!(
        "{DISABLE_MEMORY_CGROUP}; cd {}; echo 4.19.0 > release; mount --bind release /proc/sys/kernel/osrelease; \
         mkdir data; mount -t tmpfs -o noexec,size=1m,mode=777 tmpfs data; head -c 1040000 /dev/zero > data/filler; \
         ulimit -n 1024; ulimit -v {}; export CORACLE_EVICTION_HARD='nodefs.available<5%' CORACLE_INGRESS=false \
         CORACLE_LISTEN=127.0.0.1:0 CORACLE_KUBELET_LISTEN=127.0.0.1:0",
        dir.path().display(),
        340_u64 << 20,
    );

    let report = Report::of(coracle_after_script(&script), &dir.path().join("data"));

    report.assert("kernel", "fail", "upgrade to Linux");
    report.assert("cgroups", "warn", "cgroup_enable=memory");
    report.assert("open-files", "warn", "LimitNOFILE");
    report.assert("wasm", "ok", "473 instances of up to 512Mi");
    report.assert("data-dir", "warn", "noexec");
    report.assert("data-dir", "warn", "tmpfs");
    report.assert("data-dir", "warn", "chmod o-w");
    report.assert("disk-space", "fail", "nodefs.available");
}

#[test]
fn cluster_faults_are_found_as_they_appear() {
    let mut cluster = Cluster::up();
    cluster.wait_for("condition=Ready", "node/node");
    let data = cluster.data().to_owned();
    let doctor = || Report::of(coracle(), &data);

    let report = doctor();
    report.assert("configuration", "ok", "coracle up is running");
    for check in ["api", "members", "alarms", "certificates", "nodes", "versions", "pods"] {
        report.assert(check, "ok", "");
    }

    cluster.kubectl(&["run", "absent", "--image", "coracle.local/absent:v1", "--image-pull-policy", "Never"]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=ErrImageNeverPull", "pod/absent");
    let rotation = coracle().args(["certificate", "rotate", "--service-account-key", "--data-dir"]).arg(&data).output();
    assert!(rotation.expect("run command").status.success());
    doctor().assert("pods", "warn", "default/absent: ErrImageNeverPull");
    let strict = coracle().args(["doctor", "--strict", "--data-dir"]).arg(&data).output().expect("run command");
    assert_eq!(strict.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&strict.stdout).contains("fix: coracle certificate rotate --finish"), "{strict:?}");

    let status = json!({"nodeInfo": {"kubeletVersion": "v1.35.0+coracle.1"}});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"}, "status": status});
    cluster.kubectl_with(&["create", "--validate=false", "-f", "-"], &node.to_string());
    let report = doctor();
    report.assert("nodes", "fail", "node lost is not ready");
    report.assert("versions", "warn", "v1.35.0+coracle.1: lost");

    cluster.kill();
    for (path, mode) in [(data.clone(), 0o755), (data.join("admin.kubeconfig"), 0o644)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod succeeds");
    }
    let report = doctor();
    report.assert("api", "fail", &format!("start `coracle up --data-dir '{}'`", cluster.data().display()));
    report.assert("data-dir", "warn", "admin.kubeconfig");
}
