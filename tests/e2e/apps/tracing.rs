//! Exports over OTLP: one trace across the ingress proxy, two components and a database, and a guest's own telemetry.

use std::{collections::BTreeMap, process::Command};

use opentelemetry_proto::tonic::{
    collector::{
        logs::v1::ExportLogsServiceRequest, metrics::v1::ExportMetricsServiceRequest,
        trace::v1::ExportTraceServiceRequest,
    },
    common::v1::any_value::Value,
    metrics::v1::{metric::Data, number_data_point},
    trace::v1::Span,
};
use prost::Message;
use serde_json::json;
use test_support::{RecordingServer, RedisServer, require_root};

use super::{deployment, http_component, push, roll_out, services::serve, spin_project, triggers::Site};
use crate::{
    cluster::{Cluster, guest, root},
    developer_loop::{Process, enter_own_lan, get},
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
    let image = push(&cluster, &project);

    let mut shop = deployment("shop", &image, dir.path(), &json!({}), &[otel[0], otel[1], ("ADDRESS", &redis.url())]);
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

#[test]
fn concurrent_requests_of_one_instance_keep_their_own_traces() {
    let collector = RecordingServer::start(|_| Some(Vec::new()));
    let host = collector.address.to_string();
    let env = [("OTEL_EXPORTER_OTLP_ENDPOINT", &*format!("http://{host}")), ("NOTIFY", &host)];
    let cluster = Cluster::up();
    cluster.import("probe-http-p3.wasm", "coracle.local/p3:v1");
    let port = free_port();
    let reuse = json!({"coracle.dev/requests-per-instance": "100"});
    let dir = tempfile::tempdir().unwrap();
    let mut room = deployment("room", "coracle.local/p3:v1", dir.path(), &reuse, &env);
    room["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": port}]);
    roll_out(&cluster, &room);

    // Each response needs all three requests in the same instance. The paths differ in their zeros.
    let requests = [("/barrier/3", "a"), ("/barrier/03", "b"), ("/barrier/003", "c")];
    std::thread::scope(|scope| {
        for (started, (path, digit)) in requests.into_iter().enumerate() {
            let logs = || cluster.kubectl(&["logs", "deployment/room"]);
            cluster.poll(|| Some(logs()).filter(|logs| logs.lines().count() == started).ok_or_else(logs));
            let mut curl = Command::new("curl");
            curl.args(["-fsS", "--noproxy", "*", "--max-time", "60", &format!("http://127.0.0.1:{port}{path}"), "-H"]);
            curl.arg(format!("traceparent: 00-{}-{}-01", digit.repeat(32), digit.repeat(16)));
            scope.spawn(move || assert_eq!(crate::process::try_run(&mut curl).as_deref(), Ok("together\n")));
        }
    });

    for (path, digit) in requests {
        let call = collector.requests(path).pop().expect("the guest's request");
        let parent = call.headers()["traceparent"].to_str().unwrap();
        assert!(parent.starts_with(&format!("00-{}-", digit.repeat(32))), "{path}: {parent}");
    }
}

#[test]
fn guest_telemetry_reaches_a_grpc_collector() {
    let mut command = Command::new("python3");
    command.arg(root().join("tests/e2e/apps/collector.py")).env("PYTHONPATH", root().join(".tools/python"));
    let collector = Process::spawn(command);
    let endpoint = collector.wait_for("http://");
    let env = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
    ];
    let site = Site::start();
    let trace_id = get(serve(&site, &json!({}), &env), "/telemetry");

    // Concatenated protobuf messages decode as their merge.
    let mut exports = BTreeMap::<String, Vec<u8>>::new();
    while exports.len() < 3 {
        let line = collector.wait_for("/Export ");
        let (method, message) = line.split_once(' ').unwrap();
        exports.entry(method.to_owned()).or_default().extend(hex::decode(message).unwrap());
    }
    let export = |service: &str| &exports[&format!("/opentelemetry.proto.collector.{service}/Export")][..];

    let traces = ExportTraceServiceRequest::decode(export("trace.v1.TraceService")).unwrap();
    let mut spans = traces.resource_spans.iter().flat_map(|it| &it.scope_spans).flat_map(|it| &it.spans);
    let span = spans.find(|span| span.name == "checkout").expect("the guest's span");
    assert_eq!(hex::encode(&span.trace_id), trace_id);
    assert_eq!(span.attributes[0].value.clone().unwrap().value, Some(Value::IntValue(3)));

    let logs = ExportLogsServiceRequest::decode(export("logs.v1.LogsService")).unwrap();
    let record = &logs.resource_logs[0].scope_logs[0].log_records[0];
    assert_eq!(record.body.clone().unwrap().value, Some(Value::StringValue("paid".to_owned())));
    assert_eq!(record.span_id, span.span_id);

    let metrics = ExportMetricsServiceRequest::decode(export("metrics.v1.MetricsService")).unwrap();
    let metric = &metrics.resource_metrics[0].scope_metrics[0].metrics[0];
    let Some(Data::Sum(sum)) = &metric.data else { panic!("{metric:?}") };
    assert_eq!((&*metric.name, sum.data_points[0].value), ("orders", Some(number_data_point::Value::AsInt(7))));
}
