//! Container logs are where collectors expect them, and stay within their limits however fast they are written.

use std::{fs, net::SocketAddr, path::PathBuf};

use rustix::process::Signal;

use crate::{
    cluster::Cluster,
    http, linux,
    manifest::Pod,
    process::{self, StdoutLines},
};

const FILE_BYTES_MAX: u64 = 10 << 20;
const FILES_MAX: usize = 5;
/// More than all files of a log hold.
const FLOOD_BYTES: u64 = 64 << 20;

/// Returns the log files of the cluster's only container.
fn log_files(cluster: &Cluster) -> Vec<PathBuf> {
    let files = cluster.host_resources().expect("runtime has started").files();
    let is_log = |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"0.log"));
    files.into_iter().filter(is_log).collect()
}

fn assert_full_and_within_limits(cluster: &Cluster) {
    let sizes = Vec::from_iter(log_files(cluster).iter().map(|file| file.metadata().expect("stat log").len()));
    assert!(sizes.len() == FILES_MAX && sizes.iter().all(|size| *size <= FILE_BYTES_MAX), "{sizes:?}");
}

#[test]
fn logs_are_in_var_log_from_their_first_line_until_the_pod_is_removed() {
    test_support::require_root!();
    let var_log = tempfile::tempdir().expect("create directory");
    let script = format!("mount --bind {} /var/log", var_log.path().display());
    let (mut cluster, image) = linux::cluster_with(|arguments| Cluster::up_after_script(&script, arguments));
    let list = |dir: &str| {
        let entries = fs::read_dir(var_log.path().join(dir)).expect("list directory").flatten();
        Vec::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()))
    };
    // Reading through this process's path shows that the symlink resolves wherever `/var/log` is mounted.
    let wait_for_line = |cluster: &Cluster, pod: &str, line: &str| {
        let id = cluster.field(&format!("pod/{pod}"), ".status.containerStatuses[0].containerID");
        let name = cluster.field(&format!("pod/{pod}"), ".spec.containers[0].name");
        let link = format!("containers/{pod}_default_{name}-{}.log", id.split_once("://").expect("container ID").1);
        cluster.poll(|| match fs::read_to_string(var_log.path().join(&link)) {
            Ok(log) if log.ends_with(&format!(" stdout F {line}\n")) => Ok(()),
            other => Err(format!("{link}: {other:?}")),
        });
        link
    };

    // This Pod logs to the data directory, as under an earlier release. It keeps doing so, because `/var/log` is another mount.
    cluster.apply(&Pod::shell("old", &image, "Never", "echo before; sleep 1000"));
    cluster.wait_for("condition=Ready", "pod/old");
    cluster.kill();
    fs::create_dir_all(var_log.path().join("pods/default_foreign_uid/c")).expect("create directory");
    cluster.add_arguments(&["--pod-logs-dir=auto"]);
    cluster.start();
    cluster.wait_until_ready();
    wait_for_line(&cluster, "old", "before");
    cluster.kubectl(&["exec", "old", "--", "sh", "-c", "echo after > /proc/1/fd/1"]);
    wait_for_line(&cluster, "old", "after");
    assert_eq!(cluster.kubectl(&["logs", "old"]), "before\nafter\n");

    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.kubectl(&["run", "wasm", "--image=coracle.local/probe-http:v1"]);
    cluster.apply(&Pod::shell("new", &image, "Never", "echo linux"));
    cluster.wait_for("condition=Ready", "pod/wasm");
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/new");
    let link = wait_for_line(&cluster, "new", "linux");
    assert!(!list("pods").iter().chain(&list("containers")).any(|name| name.contains("wasm")));

    let ip = cluster.field("pod/wasm", ".status.podIP").parse().expect("valid address");
    http::get_until_ok(SocketAddr::new(ip, 8080), "/log/logged");
    wait_for_line(&cluster, "wasm", "logged");

    let node_logs = |path: &str| cluster.kubectl(&["get", "--raw", &format!("/api/v1/nodes/node/proxy/logs/{path}")]);
    assert!(node_logs("").contains(">containers/</a>"));
    assert!(node_logs(&link).ends_with(" stdout F linux\n"));

    cluster.kubectl(&["delete", "pods", "--all"]);
    cluster.poll(|| match [list("pods"), list("containers")].concat() {
        left if left == ["default_foreign_uid"] => Ok(()),
        left => Err(format!("{left:?}")),
    });
}

#[test]
fn wasm_log_stays_within_its_limits() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let bytes = FLOOD_BYTES.to_string();
    cluster.kubectl(&["run", "flood", "--image=coracle.local/probe:v1", "--restart=Never", "--", "long", &bytes]);
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/flood");

    assert_full_and_within_limits(&cluster);
    assert!(cluster.kubectl(&["logs", "flood", "--tail=2"]).ends_with("xxx\n"));
}

#[test]
fn linux_log_is_followed_across_rotations_and_limited_without_the_runtime() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let signals = tempfile::tempdir().expect("create directory");
    let signal = |name: &str| fs::write(signals.path().join(name), "").expect("create file");

    // The numbered lines fill three files.
    let script = format!(
        "await() {{ until [ -e /signals/$1 ]; do sleep 0.05; done; }}; echo ready; await numbers; \
         seq 3000 | sed \"s/$/ $(printf %09999d 0)/\"; await flood; \
         head -c {FLOOD_BYTES} /dev/zero; echo; echo done; sleep 1000"
    );
    let volume = format!("hostPath: {{path: {}}}", signals.path().display());
    cluster.apply(&Pod::shell("flood", &image, "Never", &script).volume_at("s", "/signals", volume));
    cluster.wait_for("condition=Ready", "pod/flood");

    let mut lines =
        StdoutLines::spawn(cluster.kubectl_command(&["logs", "--follow", "flood", "--request-timeout=120s"]));
    assert_eq!(lines.next().as_deref(), Some("ready"));

    // The follower is not read until all lines are written.
    signal("numbers");
    let wait_for_ending = |ending: &str| {
        cluster.poll(|| {
            let current = log_files(&cluster).into_iter().find(|file| file.ends_with("0.log"));
            let log = current.and_then(|file| fs::read(file).ok()).unwrap_or_default();
            if log.ends_with(ending.as_bytes()) { Ok(()) } else { Err("the log is incomplete".to_owned()) }
        });
    };
    let line = |number: u32| format!("{number} {}", "0".repeat(9999));
    wait_for_ending(&format!(" {}\n", line(3000)));
    for number in 1..=3000 {
        assert!(lines.next() == Some(line(number)), "line {number} is missing");
    }
    drop(lines);

    // Only the shim runs from here on.
    for pid in [cluster.pid(), cluster.runtime_pid()] {
        process::signal(pid, Signal::STOP).expect("stop process");
    }
    signal("flood");
    wait_for_ending(" done\n");
    assert_full_and_within_limits(&cluster);
}
