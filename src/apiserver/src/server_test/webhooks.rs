//! Admission webhooks, tested against local HTTPS servers.

use std::{convert::Infallible, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Response;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

/// Starts a webhook server that handles reviews with `respond`. Returns its URL and `caBundle`.
pub async fn serve(dir: &Path, respond: impl Fn(Value) -> Value + Clone + Send + 'static) -> (String, String) {
    let ca = auth::ClusterCa::open_or_create(dir, &SystemClock).unwrap();
    let serving = ca.server("webhook", &["127.0.0.1".to_owned()], SystemClock.now()).unwrap();
    let tls = crate::serve::server_config(&serving.certificate, &serving.key, ca.certificate_pem()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/review", listener.local_addr().unwrap());
    let acceptor = TlsAcceptor::from(tls);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let respond = respond.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let respond = respond.clone();
                async move {
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    let reply = respond(serde_json::from_slice(&body).unwrap());
                    Ok::<_, Infallible>(Response::new(Body::from(reply.to_string())))
                }
            });
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });

    (url, STANDARD.encode(ca.certificate_pem()))
}

/// Denies objects named `bad` and labels all others.
pub fn admit(review: Value) -> Value {
    let request = &review["request"];
    let patch = json!([{"op": "add", "path": "/metadata/labels/seen", "value": request["operation"]}]).to_string();
    let mut response =
        json!({"uid": request["uid"], "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)});
    if request["name"] == "bad" {
        response = json!({"uid": request["uid"], "allowed": false, "status": {"code": 403, "message": "not this one"}});
    }
    json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response})
}

const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";

/// Builds a configuration that sends ConfigMap creates to the webhook at `url`.
fn configuration(url: &str, bundle: &str, policy: &str) -> Value {
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration", "metadata": {"name": "w"},
        "webhooks": [{"name": "w.example.test", "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": policy,
            "clientConfig": {"url": url, "caBundle": bundle},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}]}]})
}

#[tokio::test(flavor = "multi_thread")]
async fn create_fails_if_namespace_is_deleted_during_webhook_call() {
    let cluster = Cluster::start().await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "brief"}});
    cluster.call("POST", "/api/v1/namespaces", Some(namespace)).await;
    let api = cluster.server.client_for(admin());
    let deleting = move |review| {
        let delete = api.clone().oneshot(Request::delete("/api/v1/namespaces/brief").body(Body::empty()).unwrap());
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(delete)).unwrap();
        admit(review)
    };

    let dir = tempfile::tempdir().unwrap();
    let (url, bundle) = serve(dir.path(), deleting).await;
    cluster.call("POST", CONFIGURATIONS, Some(configuration(&url, &bundle, "Fail"))).await;
    let (status, denial) = cluster.call("POST", "/api/v1/namespaces/brief/configmaps", Some(config_map("a"))).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{denial}");
    assert_eq!(denial["details"]["causes"][0]["reason"], "NamespaceTerminating");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_mutates_denies_and_honours_failure_policy() {
    let cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let (url, bundle) = serve(dir.path(), admit).await;
    let (status, created) = cluster.call("POST", CONFIGURATIONS, Some(configuration(&url, &bundle, "Fail"))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let (status, labelled) = cluster.call("POST", CONFIG_MAPS, Some(config_map("good"))).await;
    assert_eq!(
        (status, labelled["metadata"]["labels"]["seen"].as_str()),
        (StatusCode::CREATED, Some("CREATE")),
        "{labelled}"
    );

    let (status, denial) = cluster.call("POST", CONFIG_MAPS, Some(config_map("bad"))).await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert_eq!(denial["message"], "admission webhook \"w.example.test\" denied the request: not this one");

    // Nothing listens on port 1.
    for (policy, want) in [("Fail", StatusCode::INTERNAL_SERVER_ERROR), ("Ignore", StatusCode::CREATED)] {
        cluster.call("DELETE", &format!("{CONFIGURATIONS}/w"), None).await;
        cluster.call("POST", CONFIGURATIONS, Some(configuration("https://127.0.0.1:1/", &bundle, policy))).await;
        let (status, reply) = cluster.call("POST", CONFIG_MAPS, Some(config_map(&policy.to_lowercase()))).await;
        assert_eq!(status, want, "{reply}");
    }
    cluster.stop().await;
}
