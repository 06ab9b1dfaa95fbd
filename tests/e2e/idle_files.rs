//! An idle HTTP Pod has no file, descriptor or inotify watch, and its files appear when something needs them.

use std::{fs, net::SocketAddr, path::PathBuf};

use crate::{cluster::Cluster, cri_client, http, manifest::Pod, process::StdoutLines};

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REPLICAS: usize = 20;

/// Imports no file API.
const WITHOUT_FILES: &str = "probe-http-p3";
const WITH_FILES: &str = "probe-http";

fn pod(name: &str, guest: &str, config_map: &str) -> String {
    let pod = Pod::new(name, &format!("coracle.local/{guest}:v1"))
        .metadata("labels: {test: idle}")
        .container("readinessProbe: {httpGet: {port: 8080}}")
        .volume_at("config", "/config", format!("configMap: {{name: {config_map}}}"))
        .volume_at("data", "/data", "emptyDir: {}");
    format!("---\n{pod}")
}

fn address(cluster: &Cluster, pod: &str) -> SocketAddr {
    SocketAddr::new(cluster.field(&format!("pod/{pod}"), ".status.podIP").parse().expect("valid address"), 8080)
}

fn is_pod_file(path: &std::path::Path) -> bool {
    let path = path.to_string_lossy();
    path.contains("/kubelet/pods/")
        || path.contains("/runtime/guests/")
        || path.contains("/runtime/sandboxes/") && !path.ends_with("/journal")
}

fn pod_files(cluster: &Cluster) -> Vec<PathBuf> {
    let files = cluster.host_resources().expect("runtime has started").files();
    files.into_iter().filter(|path| is_pod_file(path)).collect()
}

fn proc_entries(pid: u32, dir: &str) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(format!("/proc/{pid}/{dir}")).expect("process exists").flatten().map(|entry| entry.path())
}

/// Waits until no process has a Pod's file open.
fn wait_for_closed_files(cluster: &Cluster) {
    let pids = [cluster.pid(), cluster.runtime_pid(), cluster.worker_pid()];
    cluster.poll(|| {
        let descriptors = pids.into_iter().flat_map(|pid| proc_entries(pid, "fd"));
        let open = Vec::from_iter(descriptors.filter_map(|fd| fs::read_link(fd).ok()).filter(|path| is_pod_file(path)));
        if open.is_empty() { Ok(()) } else { Err(format!("open files: {open:?}")) }
    });
}

fn inotify_watches(cluster: &Cluster) -> usize {
    let infos = proc_entries(cluster.pid(), "fdinfo").filter_map(|info| fs::read_to_string(info).ok());
    infos.map(|info| info.matches("inotify wd:").count()).sum()
}

#[test]
fn files_of_idle_pods_are_created_on_first_use() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "service", "clusterip", "any", "--tcp=8000"]);
    for guest in [WITHOUT_FILES, WITH_FILES] {
        cluster.import(&format!("{guest}.wasm"), &format!("coracle.local/{guest}:v1"));
    }

    // A missing ConfigMap blocks a Pod although its volume would not be written.
    cluster.apply(&pod("blocked", WITHOUT_FILES, "settings"));
    cluster.wait_for_events(&["blocked FailedMount: MountVolume.SetUp failed for volume \"config\""]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=ContainerCreating", "pod/blocked");
    cluster.kubectl(&["create", "configmap", "settings", "--from-literal=color=red"]);
    cluster.wait_for("condition=Ready", "pod/blocked");

    let descriptors =
        || proc_entries(cluster.runtime_pid(), "fd").chain(proc_entries(cluster.worker_pid(), "fd")).count();
    let watches = inotify_watches(&cluster);
    let descriptors_before = descriptors();
    cluster
        .apply(&String::from_iter((0..REPLICAS).map(|number| pod(&format!("p{number}"), WITHOUT_FILES, "settings"))));
    cluster.kubectl(&["wait", "--for=condition=Ready", "pods", "--all", "--timeout=60s"]);
    assert_eq!(cluster.kubectl(&["logs", "p0"]), "");
    assert_eq!(pod_files(&cluster), [] as [PathBuf; 0]);

    // A Pod that has logged has a log file and two directories, and nothing else.
    let ips = cluster.kubectl(&["get", "pods", "-o", "jsonpath={.items[*].status.podIP}"]);
    for ip in ips.split(' ') {
        http::get_until_ok(SocketAddr::new(ip.parse().expect("valid address"), 8080), "/log");
    }
    assert_eq!(cluster.kubectl(&["logs", "p0"]), "logged\n");
    assert_eq!(pod_files(&cluster).len(), 3 * (REPLICAS + 1));
    wait_for_closed_files(&cluster);
    assert_eq!(inotify_watches(&cluster), watches);
    // In the userspace datapath, each Pod may have a listener.
    assert!(descriptors() < descriptors_before + REPLICAS + REPLICAS / 2);

    // Exec sees the current content of all files, and later updates.
    let exec = |pod: &str, script: &str| cluster.kubectl(&["exec", pod, "--", "sh", "-c", script]);
    let set_color = |color: &str| {
        cluster.kubectl(&["patch", "configmap", "settings", "-p", &format!(r#"{{"data": {{"color": "{color}"}}}}"#)]);
        cluster
            .poll(|| Some(exec("p1", "cat /config/color")).filter(|seen| seen == color).map(drop).ok_or(color.into()));
    };
    set_color("green");
    set_color("blue");
    assert_eq!(exec("p2", "echo ok > /data/file; cat /data/file /config/color"), "ok\nblue");
    assert_eq!(exec("p2", &format!("cat {ACCOUNT}/token")).split('.').count(), 3);
    assert!(exec("p2", "cat /etc/hosts").ends_with("\tp2\n"));

    // A guest that imports the file API sees them too.
    cluster.apply(&[pod("reader", WITH_FILES, "settings"), pod("quiet", WITHOUT_FILES, "settings")].concat());
    cluster.apply(&pod("followed", WITHOUT_FILES, "settings"));
    cluster.kubectl(&["wait", "--for=condition=Ready", "pods", "--all", "--timeout=60s"]);
    let reader = address(&cluster, "reader");
    let cat = |path: &str| http::get_until_ok(reader, &format!("/cat{path}")).0.body;
    assert_eq!([cat("/config/color"), cat(&format!("{ACCOUNT}/namespace"))], ["blue", "default"]);
    assert!(cat("/etc/hosts").ends_with("\treader\n"));
    wait_for_closed_files(&cluster);

    // A CRI client finds the log and the volumes, even after their ConfigMap is deleted.
    cluster.kubectl(&["delete", "configmap", "settings"]);
    cluster.wait_for_events(&["quiet FailedMount"]);
    let socket = cluster.data().join("agent/runtime/cri.sock");
    assert_eq!(cri_client::run("read_files.py", &socket, &["quiet", "/config/color"]).as_deref(), Ok("blue"));

    // A follower that starts before the first line receives it.
    let mut follower = StdoutLines::spawn(cluster.kubectl_command(&["logs", "-f", "followed"]));
    cluster.poll(|| if inotify_watches(&cluster) > watches { Ok(()) } else { Err("no follower".to_owned()) });
    http::get_until_ok(address(&cluster, "followed"), "/log");
    assert_eq!(follower.next().expect("a line"), "logged");
    drop(follower);

    // The termination message and the previous log outlive the container.
    exec("p2", "echo goodbye > /dev/termination-log");
    cluster.crash_runtime_without_resuming();
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/p2");
    assert_eq!(cluster.field("pod/p2", ".status.containerStatuses[0].lastState.terminated.message"), "goodbye\n");
    assert_eq!(cluster.kubectl(&["logs", "--previous", "p2"]), "logged\n");
    assert_eq!(exec("p2", "cat /data/file"), "ok\n");

    cluster.kubectl(&["delete", "pods", "--all", "--wait=false"]);
    cluster.poll(|| {
        let left = cluster.host_resources().expect("runtime has started").list();
        if left.is_empty() { Ok(()) } else { Err(format!("left: {left:?}")) }
    });
}
