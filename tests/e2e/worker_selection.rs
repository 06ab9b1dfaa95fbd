//! The Namespace label and the RuntimeClass that request separate Wasm workers.

use nix::libc;

use crate::{cluster::Cluster, manifest::Pod, syscall_filter};

const LABEL: &str = "coracle.dev/wasm-isolation";

#[test]
fn label_and_runtime_class_add_a_selector_that_the_node_satisfies() {
    test_support::require_root!();
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(&Pod::http("before"));
    cluster.apply(&Pod::http("own").spec("runtimeClassName: wasm-isolated"));

    cluster.kubectl(&["label", "namespace", "default", &format!("{LABEL}=true")]);
    cluster.apply(&Pod::http("after").spec(format!("nodeSelector: {{{LABEL}: 'false'}}")));

    for (pod, expected) in [("pod/before", ""), ("pod/own", "true"), ("pod/after", "true")] {
        cluster.wait_for("condition=Ready", pod);
        let selector = r"jsonpath={.spec.nodeSelector.coracle\.dev/wasm-isolation}";
        assert_eq!(cluster.kubectl(&["get", pod, "-o", selector]), expected, "{pod}");
    }
}

#[test]
fn node_without_mount_namespaces_runs_only_the_pods_that_need_no_isolation() {
    test_support::require_root!();
    syscall_filter::on_own_thread(|| {
        syscall_filter::deny(libc::SYS_unshare);
        let cluster = Cluster::up();
        cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
        cluster.apply(&Pod::http("shared"));
        cluster.apply(&Pod::http("own").spec("runtimeClassName: wasm-isolated"));

        cluster.wait_for("condition=Ready", "pod/shared");
        cluster.wait_for_events(&["own FailedScheduling"]);
    });
}
