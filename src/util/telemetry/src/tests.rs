use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use bytes::Bytes;
use component_base::{OsEntropy, SystemClock};
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use parking_lot::Mutex;
use prost::Message;

use crate::{otlp::collector::trace::v1::ExportTraceServiceRequest, *};

const PARENT: &str = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01";

#[derive(Default)]
struct Collector {
    requests: Mutex<Vec<Request<Bytes>>>,
    /// The first responses. Later requests succeed.
    responses: Mutex<VecDeque<io::Result<Response<Bytes>>>>,
    problems: Mutex<Vec<String>>,
}

impl Transport for Arc<Collector> {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        self.requests.lock().push(request);
        let response = self.responses.lock().pop_front().unwrap_or_else(|| Ok(Response::default()));
        async { response }.boxed()
    }

    fn report(&self, problem: &str) {
        self.problems.lock().push(problem.to_owned());
    }
}

fn config(env: &[(&str, &str)]) -> Result<Option<Config>, ConfigError> {
    let env = [&[("EXPORTER_OTLP_ENDPOINT", "http://collector/")], env].concat();
    Config::from_env(
        &env.into_iter().map(|(name, value)| (format!("OTEL_{name}"), value.to_owned())).collect::<Vec<_>>(),
        &[],
    )
}

fn tracer(env: &[(&str, &str)]) -> (Arc<Tracer>, Arc<Collector>) {
    let collector = Arc::new(Collector::default());
    let config = config(env).expect("valid").expect("an endpoint");
    (
        Tracer::new(
            config,
            collector.clone(),
            tokio::runtime::Handle::current(),
            Arc::new(SystemClock),
            Arc::new(OsEntropy),
        ),
        collector,
    )
}

#[tokio::test]
async fn spans_are_exported_under_one_resource() {
    let (tracer, collector) = tracer(&[("SERVICE_NAME", "shop"), ("EXPORTER_OTLP_HEADERS", "key=a%20b")]);
    let root = Span::start(&tracer, SpanContext::parse(PARENT), SpanKind::Server, "root");
    let call = async { in_span("call", &[], async { Err::<(), _>("broken") }).await };
    Scope::run(Some(Scope::new(tracer.clone(), root.context())), call).await.expect_err("it fails");
    drop(root);
    tracer.flush().await;

    let request = collector.requests.lock().remove(0);
    assert_eq!(request.uri(), "http://collector/v1/traces");
    assert_eq!(request.headers()["key"], "a b");
    let export = ExportTraceServiceRequest::decode(request.into_body()).expect("OTLP").resource_spans.remove(0);
    let [call, root] = [0, 1].map(|index| &export.scope_spans[index].spans[0]);
    assert_eq!(export.resource, Some(tracer.resource()));
    assert_eq!(call.parent_span_id, root.span_id);
    assert_eq!(call.status.as_ref().expect("a status").message, "broken");
    assert_eq!(hex::encode(&root.parent_span_id), "0123456789abcdef");
}

#[tokio::test]
async fn full_queue_drops_spans_and_is_reported() {
    let (tracer, collector) = tracer(&[]);
    for _ in 0..2000 {
        Span::start(&tracer, None, SpanKind::Server, &"x".repeat(1000));
    }
    tracer.flush().await;

    assert!(collector.requests.lock()[0].body().len() < 1_100_000);
    assert_eq!(collector.problems.lock().len(), 1);
}

fn response(status: u16, name: &str, value: &str) -> io::Result<Response<Bytes>> {
    Response::builder().status(status).header(name, value).body(Bytes::new()).map_err(io::Error::other)
}

#[tokio::test(start_paused = true)]
async fn export_is_retried_after_the_requested_delay() {
    let (tracer, collector) = tracer(&[]);
    collector.responses.lock().push_back(response(503, "retry-after", "20"));
    Span::start(&tracer, None, SpanKind::Server, "root");
    let start = tokio::time::Instant::now();
    tracer.flush().await;

    assert_eq!(start.elapsed().as_secs(), 20);
    let requests = collector.requests.lock();
    assert_eq!(requests.len(), 2);
    assert_eq!(requests[0].body(), requests[1].body());
}

#[tokio::test(start_paused = true)]
async fn only_transient_failures_are_retried_and_at_most_five_times() {
    for (status, name, value, attempts) in [
        (429, "retry-after", "0", 6),
        (200, "grpc-status", "14", 6),
        (503, "retry-after", "3600", 1),
        (400, "retry-after", "1", 1),
        (200, "grpc-status", "3", 1),
    ] {
        let (tracer, collector) = tracer(&[]);
        collector.responses.lock().extend((0..10).map(|_| response(status, name, value)));
        Span::start(&tracer, None, SpanKind::Server, "root");
        tracer.flush().await;

        assert_eq!(collector.requests.lock().len(), attempts, "{status} {name}: {value}");
        assert_eq!(collector.problems.lock().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn connection_failure_is_retried_except_at_exit() {
    for (is_exiting, attempts) in [(false, 2), (true, 1)] {
        let (tracer, collector) = tracer(&[]);
        collector.responses.lock().push_back(Err(io::ErrorKind::ConnectionRefused.into()));
        Span::start(&tracer, None, SpanKind::Server, "root");
        if is_exiting {
            tracer.flush().await;
        }
        tokio::time::sleep(Duration::from_secs(60)).await;

        assert_eq!(collector.requests.lock().len(), attempts);
    }
}

#[tokio::test(start_paused = true)]
async fn flush_ends_the_retries_of_a_background_export() {
    let (tracer, collector) = tracer(&[]);
    collector.responses.lock().extend((0..10).map(|_| response(503, "retry-after", "60")));
    Span::start(&tracer, None, SpanKind::Server, "root");
    tokio::time::sleep(Duration::from_secs(30)).await;

    tokio::time::timeout(Duration::from_secs(1), tracer.flush()).await.expect("no delay");
    assert_eq!(collector.requests.lock().len(), 2);
}

#[tokio::test]
async fn parent_based_sampler_follows_the_parent() {
    for (sampler, expected) in
        [("parentbased_always_off", [true, false]), ("always_off", [false; 2]), ("always_on", [true; 2])]
    {
        let (tracer, _) = tracer(&[("TRACES_SAMPLER", sampler)]);
        let is_sampled = |parent| Span::start(&tracer, parent, SpanKind::Server, "").context().is_sampled;

        assert_eq!([SpanContext::parse(PARENT), None].map(is_sampled), expected, "{sampler}");
    }
}

#[test]
fn invalid_variable_is_named() {
    for (name, value) in
        [("EXPORTER_OTLP_PROTOCOL", "http/json"), ("EXPORTER_OTLP_ENDPOINT", "a:1"), ("TRACES_SAMPLER_ARG", "2")]
    {
        let error = config(&[(name, value)]).err().expect("invalid").to_string();
        assert!(error.starts_with(&format!("OTEL_{name} must be")), "{error}");
    }
}

mod fuzz {
    use super::*;

    #[test]
    fn traceparent() {
        fuzzer::Fuzzer::new("traceparent", vec![PARENT.as_bytes().to_vec()]).run(|input| {
            let context = SpanContext::parse(&String::from_utf8_lossy(input)).ok_or("invalid".to_owned())?;
            assert_eq!(SpanContext::parse(&context.to_string()), Some(context));
            Ok(())
        });
    }
}
