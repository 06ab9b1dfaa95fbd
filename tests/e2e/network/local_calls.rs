//! Calls between HTTP components that bypass TCP, under a Service and a NetworkPolicy.

use std::{net::SocketAddr, time::Duration};

use super::lab::{Kind, Lab, Outcome, PodSpec, Protocol, Source};
use crate::http;

const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: caller, annotations: {coracle.dev/request-timeout-seconds: '3'}}
spec:
  containers: [{name: app, image: 'coracle.local/probe-http:v1'}]
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers: [{name: app, image: 'coracle.local/probe-http:v1'}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
";

const DENY_INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress]}
";

fn local_requests(lab: &Lab) -> u64 {
    let metrics = lab.kubectl(&["get", "--raw", "/api/v1/nodes/n1/proxy/metrics/cadvisor"]);
    let series = r#"container_wasm_http_local_requests_total{container="app",namespace="default",pod="web"} "#;
    metrics.lines().find_map(|line| line.strip_prefix(series)?.parse().ok()).expect("the series")
}

#[test]
fn policy_denies_new_connections_and_local_calls_continue_on_established_ones() {
    let Some(lab) = Lab::up(1, &[]) else { return };
    lab.import("probe-http.wasm", "coracle.local/probe-http:v1");
    lab.apply(PODS);
    let stranger = lab.start_pods(&[PodSpec::new("stranger", Kind::Wasm, 0)]).remove(0);
    let [caller, web] = ["pod/caller", "pod/web"].map(|pod| {
        lab.wait_for("condition=Ready", pod);
        SocketAddr::new(lab.field(pod, ".status.podIP").parse().expect("valid IP"), 8080)
    });
    let call = |host: &str| {
        lab.node(0).enter(|| http::get(caller, &format!("/fetch/http/{host}/"))).expect("get response").code
    };
    lab.poll(|| match (call("web"), local_requests(&lab)) {
        (200, 1..) => Ok(()),
        outcome => Err(format!("status and local requests: {outcome:?}")),
    });

    lab.apply(DENY_INGRESS);
    lab.poll(|| match stranger.probe(Protocol::Tcp, web, Duration::from_secs(1)) {
        Outcome::TimedOut => Ok(()),
        outcome => Err(format!("the stranger's probe: {outcome:?}")),
    });

    let before = local_requests(&lab);
    assert_eq!((call("web"), call(&web.to_string())), (200, 504));
    assert_eq!(local_requests(&lab), before + 1);
}
