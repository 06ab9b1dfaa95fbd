//! Self-signed servers, and the certificates and tokens that the cluster issues.

use std::{collections::HashMap, fs};

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};

use super::{
    https::{HttpsServer, Response, SERVICE},
    jwt_part,
};
use crate::{
    cluster::{Cluster, guest},
    registry::digest,
};

#[test]
fn self_signed_servers_are_trusted_and_issued_credentials_match_kubernetes() {
    let (registry, dir) = (start_registry(), tempfile::tempdir().expect("create directory"));
    let ca_file = dir.path().join("registry.crt");
    fs::write(&ca_file, &registry.certificate).expect("write certificate");
    let cluster = Cluster::up_with(&["--registry-ca", ca_file.to_str().expect("valid string")]);

    check_registries(&cluster, &registry);
    check_pod_token_expiry(&cluster);
    check_webhook(&cluster);
    check_subject(&cluster);
    check_aggregated_api(&cluster);
}

/// Returns the manifest and the blobs of the Wasm image `app:v1`, by path.
pub fn image_content() -> HashMap<String, Vec<u8>> {
    let (layer, config) = (fs::read(guest("hello-http.wasm")).expect("read guest"), br#"{"os":"wasip2"}"#.to_vec());
    let descriptor = |kind: &str, blob: &[u8]| json!({"mediaType": kind, "digest": digest(blob), "size": blob.len()});
    let manifest = json!({
        "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("application/vnd.wasm.config.v0+json", &config),
        "layers": [descriptor("application/wasm", &layer)],
    });
    let mut content = HashMap::from([layer, config].map(|blob| (format!("/v2/app/blobs/{}", digest(&blob)), blob)));
    content.insert("/v2/app/manifests/v1".to_owned(), manifest.to_string().into_bytes());
    content
}

/// Serves the image to clients that have obtained a bearer token.
fn start_registry() -> HttpsServer {
    let content = image_content();
    HttpsServer::start(move |request| {
        if request.path == "/token?scope=repository%3Aapp%3Apull&service=test" {
            return Response::json(&json!({"token": "pull"}));
        }
        if request.headers.get("authorization").is_none_or(|value| value != "Bearer pull") {
            let realm = format!("https://{}/token", request.headers["host"]);
            let headers = format!("www-authenticate: Bearer realm=\"{realm}\",service=\"test\"\r\n");
            return Response { headers, ..Response::error(401) };
        }
        content.get(&request.path).cloned().map_or(Response::error(404), Response::ok)
    })
}

fn check_registries(cluster: &Cluster, trusted: &HttpsServer) {
    let untrusted = HttpsServer::start(|_| Response::error(404));
    for (name, registry) in [("trusted", trusted), ("untrusted", &untrusted)] {
        cluster.kubectl(&["run", name, "--image", &format!("{}/app:v1", registry.address)]);
    }

    cluster.wait_for("condition=Ready", "pod/trusted");
    cluster.wait_for_events(&["UnknownIssuer"]);
}

fn check_pod_token_expiry(cluster: &Cluster) {
    let seconds = |claims: &Value, pointer| Some(claims.pointer(pointer)?.as_i64()? - claims["iat"].as_i64()?);
    let token =
        cluster.kubectl(&["exec", "trusted", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token"]);
    let claims = jwt_part(&token, 1);
    assert_eq!(seconds(&claims, "/exp"), Some(365 * 24 * 3600), "{claims}");
    assert_eq!(seconds(&claims, "/kubernetes.io/warnafter"), Some(3607), "{claims}");

    let bound = "--bound-object-kind=Pod --bound-object-name=trusted";
    for (flags, expected) in [
        ("--duration=3607s".to_owned(), 3607),
        (format!("--duration=3607s {bound} --audience=vault"), 3607),
        (format!("--duration=1h {bound}"), 3600),
    ] {
        let arguments: Vec<_> = ["create", "token", "default"].into_iter().chain(flags.split(' ')).collect();
        assert_eq!(seconds(&jwt_part(&cluster.kubectl(&arguments), 1), "/exp"), Some(expected), "{flags}");
    }
}

fn check_webhook(cluster: &Cluster) {
    let webhook = HttpsServer::start(|request| {
        let response =
            json!({"uid": request.body["request"]["uid"], "allowed": false, "status": {"message": "reached"}});
        Response::json(&json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}))
    });
    let other = HttpsServer::start(|_| Response::error(404));

    for (trusted, expected) in [(&other, "certificate signed by unknown authority"), (&webhook, "reached")] {
        let configuration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "self-signed"},
            "webhooks": [{
                "name": "self-signed.example.test", "sideEffects": "None", "admissionReviewVersions": ["v1"],
                "clientConfig": {"url": webhook.url(), "caBundle": trusted.ca_bundle()},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["CREATE"]}],
            }],
        });
        cluster.apply(&configuration.to_string());
        cluster.poll(|| {
            let output = cluster.try_kubectl(&["create", "secret", "generic", "s", "--dry-run=server"]);
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            if stderr.contains(expected) { Ok(()) } else { Err(stderr) }
        });
    }
}

/// Returns a List that registers `server` as the aggregated API `example.test/v1`.
pub fn aggregated_api(server: &HttpsServer) -> String {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": SERVICE}, "spec": {"ports": [{"port": 443}]}});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": SERVICE, "labels": {"kubernetes.io/service-name": SERVICE}},
        "endpoints": [{"addresses": [server.address.ip()]}], "ports": [{"name": "", "port": server.address.port()}],
    });
    let api = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.example.test"},
        "spec": {
            "group": "example.test", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": {"namespace": "default", "name": SERVICE}, "caBundle": server.ca_bundle(),
        },
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [service, slice, api]}).to_string()
}

/// Starts an aggregated API server without resources. `/apis/example.test/v1/client` returns the client certificate.
pub fn start_extension_server() -> HttpsServer {
    HttpsServer::start(|request| match request.path.split('?').next() {
        Some("/apis/example.test/v1") => Response::json(
            &json!({"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": "example.test/v1", "resources": []}),
        ),
        Some("/apis/example.test/v1/client") => {
            Response::ok(STANDARD.encode(request.client_certificate.as_deref().unwrap_or_default()))
        }
        _ => Response::error(404),
    })
}

fn check_aggregated_api(cluster: &Cluster) {
    cluster.apply(&aggregated_api(&start_extension_server()));
    cluster.wait_for("condition=Available", "apiservice/v1.example.test");
    assert_ne!(cluster.kubectl(&["get", "--raw", "/apis/example.test/v1/client"]), "");
}

fn check_subject(cluster: &Cluster) {
    // rcgen keeps one attribute per `DnType`, so the second one is given by its OID.
    let submit = |name: &str, oid: u64, value: &str| {
        let (key, mut params) = (KeyPair::generate().expect("generate key"), CertificateParams::default());
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "jane");
        params.distinguished_name.push(DnType::OrganizationName, "dev");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, oid]), value);
        let request = params.serialize_request(&key).and_then(|request| request.pem()).expect("create CSR");

        let csr = json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": name},
            "spec": {"request": STANDARD.encode(request), "signerName": "kubernetes.io/kube-apiserver-client",
                "usages": ["client auth"]},
        });
        cluster.apply(&csr.to_string());
        cluster.kubectl(&["certificate", "approve", name]);
        key.serialize_pem()
    };

    submit("two-names", 3, "john");
    cluster.wait_for("condition=Failed", "csr/two-names");

    let key = submit("two-groups", 10, "ops");
    cluster.wait_for("jsonpath={.status.certificate}", "csr/two-groups");
    let certificate = STANDARD.decode(cluster.field("csr/two-groups", ".status.certificate")).expect("valid base64");
    let file = cluster.data().join("jane.pem");
    fs::write(&file, [certificate, key.into_bytes()].concat()).expect("write credentials");

    let file = file.display();
    let user = [format!("--client-certificate={file}"), format!("--client-key={file}")];
    cluster.kubectl(&["config", "set-credentials", "jane", &user[0], &user[1]]);
    let groups = cluster.kubectl(&["--user=jane", "auth", "whoami", "-o=jsonpath={.status.userInfo.groups}"]);
    assert_eq!(groups, r#"["dev","ops","system:authenticated"]"#);
}
