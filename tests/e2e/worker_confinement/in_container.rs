//! Nodes in a container whose seccomp profile denies a step of a worker's start.

use nix::libc;

use crate::{
    cluster::{Cluster, coracle},
    doctor::Report,
    manifest::Pod,
    syscall_filter,
};

fn start_pod_without(syscall: libc::c_long) -> Cluster {
    syscall_filter::deny(syscall);
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(&Pod::http("web"));
    cluster
}

#[test]
fn worker_gets_its_own_root_under_dockers_default_profile() {
    test_support::require_root!();
    syscall_filter::on_own_thread(|| {
        let cluster = start_pod_without(libc::SYS_pivot_root);
        cluster.wait_for("condition=Ready", "pod/web");

        let root = std::path::PathBuf::from(format!("/proc/{}/root", cluster.worker_pid()));
        assert!(root.join("dev/null").exists() && !root.join("etc/passwd").exists());
    });
}

#[test]
fn worker_that_cannot_start_is_reported_by_the_pod_and_by_doctor() {
    test_support::require_root!();
    syscall_filter::on_own_thread(|| {
        let cluster = start_pod_without(libc::SYS_chroot);

        cluster
            .wait_for("jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", "pod/web");
        cluster.wait_for_events(&["the Wasm worker"]);
        Report::of(coracle(), cluster.data()).assert("confinement", "fail", "Wasm workers cannot start");
    });
}
