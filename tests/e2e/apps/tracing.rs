//! One trace across the ingress proxy, two components and a database.

use opentelemetry_proto::tonic::{collector::trace::v1::ExportTraceServiceRequest, trace::v1::Span};
use prost::Message;
use serde_json::json;
use test_support::{RecordingServer, RedisServer, require_root};

use super::{cli, deployment, http_component, roll_out, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{enter_own_lan, expect_exit, get},
    http,
    ports::free_port,
};

fn spans(collector: &RecordingServer) -> Vec<Span> {
    let requests = collector.requests("/v1/traces");
    let exports =
        requests.into_iter().map(|request| ExportTraceServiceRequest::decode(request.into_body()).expect("OTLP"));
    let scopes = exports.flat_map(|export| export.resource_spans).flat_map(|resource| resource.scope_spans);
    scopes.flat_map(|scope| scope.spans).collect()
}

#[test]
fn trace_spans_the_ingress_two_components_and_a_database_call() {
    require_root!();
    // The Pod is in the host's network, and 127.0.0.1 cannot be an endpoint.
    let node_ip = enter_own_lan();
    let collector = RecordingServer::start(|_| Some(Vec::new()));
    let redis = RedisServer::start();
    let endpoint = format!("http://{}", collector.address);
    let otel = [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()), ("OTEL_BSP_SCHEDULE_DELAY", "50")];
    let ingress_port = free_port();
    let port = free_port();
    let cluster = Cluster::split_with_environment(
        &["--node-ip", node_ip, "--ingress-http-port", &ingress_port.to_string()],
        &otel,
    );

    let keys = |name| format!("source = '{}'\nallowed_outbound_hosts = ['*://*:*']", guest(name).display());
    let components = [
        ("front", "/...", "probe-http.wasm"),
        ("back", "/redis/...", "probe-spin.wasm"),
        ("otel", "/trace-id", "probe-services.wasm"),
    ];
    let dir = tempfile::tempdir().unwrap();
    let project =
        spin_project(dir.path(), &components.map(|(id, route, name)| http_component(id, route, &keys(name))).concat());
    let image = expect_exit(0, cli(&cluster, &["image", "push"]).arg(project).arg("default/shop")).0;

    let mut shop =
        deployment("shop", image.trim(), dir.path(), &json!({}), &[otel[0], otel[1], ("ADDRESS", &redis.url())]);
    shop["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": port}]);
    roll_out(&cluster, &shop);
    cluster.kubectl(&["expose", "deployment", "shop", "--port=80", &format!("--target-port={port}")]);
    cluster.kubectl(&["create", "ingress", "shop", "--rule=/*=shop:80"]);
    let ingress = std::net::SocketAddr::new(node_ip.parse().unwrap(), ingress_port);
    let trace_id = http::get_until_ok(ingress, "/trace-id").0.body;
    get(ingress, "/fetch/http/back.spin.internal/redis/2");

    let ancestry = cluster.poll(|| {
        let spans = spans(&collector);
        let call = spans.iter().find(|span| span.name.starts_with("redis"));
        let parent = |child: &&Span| {
            spans.iter().find(|span| span.trace_id == child.trace_id && span.span_id == child.parent_span_id)
        };
        let ancestry: Vec<Span> = std::iter::successors(call, parent).cloned().collect();
        let is_complete = ancestry.last().is_some_and(|root| root.parent_span_id.is_empty());
        is_complete
            .then_some(ancestry)
            .ok_or_else(|| format!("{:?}", spans.iter().map(|span| &span.name).collect::<Vec<_>>()))
    });
    let names: Vec<_> = ancestry.iter().rev().map(|span| format!("{:?} {}", span.kind(), span.name)).collect();
    // The proxy, `front`, its request, `back` and its call.
    assert_eq!(names, ["Server GET", "Server GET", "Client GET", "Server GET", "Client redis command"]);
    assert!(spans(&collector).iter().any(|span| hex::encode(&span.trace_id) == trace_id), "wasi:otel gave {trace_id}");
}
