//! Webhooks of the cluster's users, which are real servers here.

use std::{convert::Infallible, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Response;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

/// Serves a webhook that answers reviews as `respond` says; its URL and its authority.
pub async fn serve(folder: &Path, respond: impl Fn(Value) -> Value + Clone + Send + 'static) -> (String, String) {
    let authority = auth::ClusterCa::open_or_create(folder, &SystemClock).unwrap();
    let served = authority.server("webhook", &["127.0.0.1".to_owned()], SystemClock.now()).unwrap();
    let tls = crate::serve::server_config(&served.certificate, &served.key, authority.certificate_pem()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/review", listener.local_addr().unwrap());
    let acceptor = TlsAcceptor::from(tls);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let respond = respond.clone();
            let answer = service_fn(move |request: Request<Incoming>| {
                let respond = respond.clone();
                async move {
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    let answer = respond(serde_json::from_slice(&body).unwrap());
                    Ok::<_, Infallible>(Response::new(Body::from(answer.to_string())))
                }
            });
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
        }
    });
    (url, STANDARD.encode(authority.certificate_pem()))
}

/// Refuses what is called `bad`, and labels the rest.
pub fn admit(review: Value) -> Value {
    let asked = &review["request"];
    let patch = json!([{"op": "add", "path": "/metadata/labels/seen", "value": asked["operation"]}]).to_string();
    let mut response =
        json!({"uid": asked["uid"], "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)});
    if asked["name"] == "bad" {
        response = json!({"uid": asked["uid"], "allowed": false, "status": {"code": 403, "message": "not this one"}});
    }
    json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response})
}

const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";

/// Has new ConfigMaps shown to the webhook at `url`.
fn configuration(url: &str, bundle: &str, policy: &str) -> Value {
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration", "metadata": {"name": "w"},
        "webhooks": [{"name": "w.example.test", "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": policy,
            "clientConfig": {"url": url, "caBundle": bundle},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}]}]})
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_webhook_holds_up_is_not_made_in_a_namespace_that_was_deleted_meanwhile() {
    let cluster = Cluster::start().await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "brief"}});
    cluster.call("POST", "/api/v1/namespaces", Some(namespace)).await;
    let api = cluster.server.client_for(admin());
    let deleting = move |review| {
        let delete = api.clone().oneshot(Request::delete("/api/v1/namespaces/brief").body(Body::empty()).unwrap());
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(delete)).unwrap();
        admit(review)
    };
    let folder = tempfile::tempdir().unwrap();
    let (url, bundle) = serve(folder.path(), deleting).await;
    cluster.call("POST", CONFIGURATIONS, Some(configuration(&url, &bundle, "Fail"))).await;
    let (status, refused) = cluster.call("POST", "/api/v1/namespaces/brief/configmaps", Some(config_map("a"))).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{refused}");
    assert_eq!(refused["details"]["causes"][0]["reason"], "NamespaceTerminating");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_changes_and_refuses_objects_and_its_failure_counts_as_its_policy_says() {
    let cluster = Cluster::start().await;
    let folder = tempfile::tempdir().unwrap();
    let (url, bundle) = serve(folder.path(), admit).await;
    let (status, made) = cluster.call("POST", CONFIGURATIONS, Some(configuration(&url, &bundle, "Fail"))).await;
    assert_eq!(status, StatusCode::CREATED, "{made}");
    let (status, labelled) = cluster.call("POST", CONFIG_MAPS, Some(config_map("good"))).await;
    assert_eq!(
        (status, labelled["metadata"]["labels"]["seen"].as_str()),
        (StatusCode::CREATED, Some("CREATE")),
        "{labelled}"
    );
    let (status, refused) = cluster.call("POST", CONFIG_MAPS, Some(config_map("bad"))).await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert_eq!(refused["message"], "admission webhook \"w.example.test\" denied the request: not this one");
    // Nobody listens at port 1.
    for (policy, want) in [("Fail", StatusCode::INTERNAL_SERVER_ERROR), ("Ignore", StatusCode::CREATED)] {
        cluster.call("DELETE", &format!("{CONFIGURATIONS}/w"), None).await;
        cluster.call("POST", CONFIGURATIONS, Some(configuration("https://127.0.0.1:1/", &bundle, policy))).await;
        let (status, answer) = cluster.call("POST", CONFIG_MAPS, Some(config_map(&policy.to_lowercase()))).await;
        assert_eq!(status, want, "{answer}");
    }
    cluster.stop().await;
}
