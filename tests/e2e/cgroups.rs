//! The cgroups of Linux containers, and the OOM scores of Coracle's own processes. These tests require root.

use std::{fs, path::Path};

use crate::{cluster::Cluster, cri_client, linux, manifest::Pod};

#[test]
fn containers_get_the_cgroups_of_the_upstream_kubelet_and_runc() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let script = "cd /sys/fs/cgroup; mount -t cgroup2 | cut -d ' ' -f 3; cat memory.oom.group 2> /dev/null; \
                  cat memory.max memory/memory.limit_in_bytes 2> /dev/null; true";
    cluster.apply(&Pod::shell("p", &image, "Never", script).container("resources: {limits: {memory: 32Mi}}"));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");

    let is_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let expected = if is_v2 { "/sys/fs/cgroup\n1\n33554432\n" } else { "33554432\n" };
    assert_eq!(cluster.kubectl(&["logs", "p"]), expected);

    // Upstream's e2e specs find the Pod's cgroup by its UID, and expect exactly the Pod's limit there.
    let script = "cd $(find /host/ -maxdepth 5 -name \"*$UID*\" 2> /dev/null | grep -e /memory/ -e ^/host/coracle/); \
                  basename $PWD; cat memory.max memory.limit_in_bytes 2> /dev/null; true";
    let pod = Pod::shell("uid", &image, "Never", script)
        .container("resources: {limits: {memory: 32Mi}}")
        .container("env: [{name: UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]")
        .volume_at("v", "/host", "hostPath: {path: /sys/fs/cgroup}");
    cluster.apply(&pod);
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/uid");
    let uid = cluster.field("pod/uid", ".metadata.uid");
    assert_eq!(cluster.kubectl(&["logs", "uid"]), format!("pod{uid}\n33554432\n"));

    let socket = cluster.data().join("agent/runtime/cri.sock");
    cri_client::run("huge_pages.py", &socket, &[&image]).unwrap_or_else(|output| panic!("{output}"));
}

#[test]
fn own_processes_lower_their_oom_score() {
    test_support::require_root!();
    let score = |path: &Path| fs::read_to_string(path).expect("read score").trim().to_owned();

    // A file stands in for the score of `coracle up`, because root may lack the capability to lower the real one.
    let file = tempfile::NamedTempFile::new().expect("create file");
    fs::write(&file, "0").expect("write score");
    let script = format!("mount --bind {} /proc/$$/oom_score_adj", file.path().display());
    let cluster = Cluster::up_after_script(&script, &[]);
    assert_eq!(score(file.path()), "-999");

    let inherited = score(Path::new("/proc/self/oom_score_adj"));
    let mut lower = std::process::Command::new("sh");
    let may_lower =
        lower.args(["-c", "echo -500 > /proc/self/oom_score_adj"]).output().expect("run sh").status.success();
    let runtime = score(Path::new(&format!("/proc/{}/oom_score_adj", cluster.runtime_pid())));
    assert_eq!(runtime, if may_lower && inherited == "0" { "-500" } else { &inherited });
}
