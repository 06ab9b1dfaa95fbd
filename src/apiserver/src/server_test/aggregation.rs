//! The aggregation layer, tested against a mock extension API server.

use auth::ClusterCa;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::Response;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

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

#[tokio::test(flavor = "multi_thread")]
async fn api_service_is_discovered_and_proxied() {
    let cluster = Cluster::start().await;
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
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";

    // The APIService is created before its Service, since the order must not matter.
    for (path, object) in [
        (services, api),
        ("/api/v1/namespaces/default/services", service),
        ("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice),
    ] {
        let (status, created) = cluster.call("POST", path, Some(object)).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
    }

    let available = async {
        loop {
            let (_, service) = cluster.call("GET", &format!("{services}/v1.a.example"), None).await;
            if service["status"]["conditions"][0]["status"] == "True" {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), available)
        .await
        .expect("the APIService becomes available before the next periodic check");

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
    cluster.call("DELETE", &format!("{services}/v1.a.example"), None).await;
    server.abort();
    cluster.stop().await;
}
