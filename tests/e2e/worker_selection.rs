//! The Namespace label and the RuntimeClass that request separate Wasm workers.

use crate::{cluster::Cluster, manifest::Pod};

const LABEL: &str = "coracle.dev/wasm-isolation";

#[test]
fn label_and_runtime_class_add_a_selector_that_the_node_satisfies() {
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
