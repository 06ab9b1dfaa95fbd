//! The aggregation layer, tested against a mock extension API server.

use auth::ClusterCa;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::Response;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_rustls::TlsAcceptor;

use super::*;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const OPENAPI_URL: &str = "/openapi/v3/apis/a.example/v1?hash=A";

/// Serves discovery and the OpenAPI index, and echoes the path and identity headers of any other request.
async fn serve(listener: TcpListener, acceptor: TlsAcceptor) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let Ok(stream) = acceptor.accept(stream).await else { continue };

        let service = service_fn(|request: Request<Incoming>| async move {
            let path = request.uri().to_string();
            let body = if path == "/apis/a.example/v1" {
                let things = json!({"name": "things", "kind": "Thing", "namespaced": true, "verbs": ["get", "watch"]});
                json!({"kind": "APIResourceList", "groupVersion": "a.example/v1", "resources": [things]})
            } else if path == "/openapi/v3" {
                json!({"paths": {"apis/a.example/v1": {"serverRelativeURL": OPENAPI_URL}}})
            } else {
                let header =
                    |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
                json!({"path": path, "user": header("x-remote-user"), "group": header("x-remote-group")})
            };
            Ok::<_, std::convert::Infallible>(Response::new(Body::from(body.to_string())))
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// Starts an extension server for `a.example/v1`, and waits until its APIService is available.
async fn register_extension_server(cluster: &Cluster) -> JoinHandle<()> {
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::open_or_create(dir.path(), &SystemClock).unwrap();
    let serving = ca.server("s", &["s.default.svc".to_owned()], SystemClock.now()).unwrap();
    let config = crate::serve::server_config(&serving.certificate, &serving.key, ca.certificate_pem()).unwrap();
    let listener = TcpListener::bind("127.100.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = tokio::spawn(serve(listener, TlsAcceptor::from(config)));

    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"ports": [{"port": 443}]},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "s", "labels": {"kubernetes.io/service-name": "s"}},
        "endpoints": [{"addresses": ["127.100.0.1"]}], "ports": [{"name": "", "port": port}],
    });

    let api = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.a.example"},
        "spec": {
            "group": "a.example", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": {"namespace": "default", "name": "s"}, "caBundle": STANDARD.encode(ca.certificate_pem()),
        },
    });

    // The APIService is created before its Service, since the order must not matter.
    for (path, object) in [
        (API_SERVICES, api),
        ("/api/v1/namespaces/default/services", service),
        ("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice),
    ] {
        let (status, created) = cluster.call("POST", path, Some(object)).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
    }

    wait_for_availability(cluster, "True").await;
    server
}

/// Fails if the condition only changes with the next periodic check.
async fn wait_for_availability(cluster: &Cluster, status: &str) {
    let has_status = |event: &Value| {
        let service = &event["object"];
        service["metadata"]["name"] == "v1.a.example" && service["status"]["conditions"][0]["status"] == status
    };
    until(cluster, &format!("{API_SERVICES}?watch=true"), has_status).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn api_service_is_discovered_and_proxied() {
    let cluster = Cluster::start().await;
    let server = register_extension_server(&cluster).await;

    let (_, groups) = cluster.call("GET", "/apis", None).await;
    assert!(groups["groups"].as_array().unwrap().iter().any(|group| group["name"] == "a.example"), "{groups}");
    let thing = "/apis/a.example/v1/namespaces/default/things/x?y=z";
    let (_, echo) = cluster.call("GET", thing, None).await;
    assert_eq!(echo, json!({"path": thing, "user": "admin", "group": "system:masters"}));

    let (_, index) = cluster.call("GET", "/openapi/v3", None).await;
    assert_eq!(index["paths"]["apis/a.example/v1"]["serverRelativeURL"], OPENAPI_URL);
    assert_eq!(cluster.call("GET", OPENAPI_URL, None).await.1["path"], OPENAPI_URL);

    let unprivileged = UserInfo { name: "jane".into(), ..UserInfo::default() };
    let denial = cluster.call_as(&unprivileged, "GET", thing, "application/json", None).await;
    assert_eq!(denial.0, StatusCode::FORBIDDEN);
    cluster.call("DELETE", &format!("{API_SERVICES}/v1.a.example"), None).await;
    server.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unavailable_api_service_returns_503() {
    let cluster = Cluster::start().await;
    let server = register_extension_server(&cluster).await;

    cluster.call("DELETE", "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/s", None).await;
    wait_for_availability(&cluster, "False").await;

    let (status, error) = cluster.call("GET", "/apis/a.example/v1/namespaces/default/things/x", None).await;
    assert_eq!((status, &error["message"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("service unavailable")));
    server.abort();
    cluster.stop().await;
}
