//! A Pod may run a cached private image only with credentials that can pull it.

use std::{fs, os::unix::fs::PermissionsExt};

use serde_json::json;
use test_support::FakeRegistry;

use crate::{
    cluster::{Cluster, guest},
    registry::digest,
};

/// The header for `user:right`.
const AUTHORIZATION: &str = "Basic dXNlcjpyaWdodA==";

/// Serves `probe.wasm` as `app:TAG`, with a manifest that is unique to the tag. Returns the manifest's digest.
fn publish(registry: &FakeRegistry, tag: &str) -> String {
    let add = |media_type: &str, content: Vec<u8>| {
        let descriptor = json!({"mediaType": media_type, "digest": digest(&content), "size": content.len()});
        registry.put(format!("/v2/app/blobs/{}", digest(&content)), media_type, content);
        descriptor
    };
    let layer = add("application/wasm", fs::read(guest("probe.wasm")).expect("read guest"));
    let config = json!({"architecture": "wasm", "os": "wasip2", "author": tag, "layerDigests": [layer["digest"]]});
    let config = add("application/vnd.wasm.config.v0+json", config.to_string().into_bytes());

    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": [layer]});
    let manifest = manifest.to_string().into_bytes();
    registry.put(format!("/v2/app/manifests/{tag}"), media_type, manifest.clone());
    digest(&manifest)
}

fn create_pod(cluster: &Cluster, name: &str, image: &str, policy: &str, secret: Option<&str>) -> String {
    let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "args": ["spin", "0"]});
    let secrets = Vec::from_iter(secret.map(|name| json!({"name": name})));
    let spec = json!({"restartPolicy": "Never", "imagePullSecrets": secrets, "containers": [container]});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    format!("pod/{name}")
}

fn assert_runs(cluster: &Cluster, name: &str, image: &str, policy: &str, secret: Option<&str>) {
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &create_pod(cluster, name, image, policy, secret));
}

fn assert_denied(cluster: &Cluster, name: &str, image: &str, policy: &str, secret: Option<&str>) {
    let pod = create_pod(cluster, name, image, policy, secret);
    let expected: &[&str] =
        if policy == "Never" { &["ErrImageNeverPull"] } else { &["ErrImagePull", "ImagePullBackOff"] };
    cluster.poll(|| {
        let reason = cluster.field(&pod, ".status.containerStatuses[0].state.waiting.reason");
        if expected.contains(&reason.as_str()) { Ok(()) } else { Err(format!("{pod} waits with {reason:?}")) }
    });
}

#[test]
fn cached_private_image_needs_credentials_that_have_pulled_it() {
    let registry = FakeRegistry::start();
    let mut cluster = Cluster::split_with(&["--insecure-registry", registry.host()]);
    let [earlier, private] = ["earlier", "private"].map(|tag| format!("{}/app:{tag}", registry.host()));
    publish(&registry, "earlier");
    let id = publish(&registry, "private");
    for (name, password) in [("owner", "right"), ("copy", "right"), ("wrong", "wrong")] {
        let server = format!("--docker-server={}", registry.host());
        let password = format!("--docker-password={password}");
        cluster.kubectl(&["create", "secret", "docker-registry", name, &server, "--docker-username=user", &password]);
    }

    // Like any image of an earlier release, this one has no record. A pull with credentials does not restrict it.
    assert_runs(&cluster, "anonymous", &earlier, "IfNotPresent", None);
    registry.require_authorization(AUTHORIZATION);
    assert_runs(&cluster, "again", &earlier, "Always", Some("owner"));
    assert_runs(&cluster, "owner", &private, "IfNotPresent", Some("owner"));

    cluster.kill_agent();
    cluster.start_agent();
    assert_runs(&cluster, "earlier", &earlier, "Never", None);
    assert_runs(&cluster, "copy", &private, "Never", Some("copy"));
    let server = format!("--docker-server={}", registry.host());
    let rotated =
        ["create", "secret", "docker-registry", "copy", &server, "--docker-username=user", "--docker-password=new"];
    let rotated = cluster.kubectl(&[&rotated[..], &["--dry-run=client", "-o=json"]].concat());
    cluster.kubectl_with(&["replace", "-f", "-"], &rotated);
    assert_runs(&cluster, "rotated", &private, "Never", Some("copy"));
    assert_denied(&cluster, "none", &private, "IfNotPresent", None);
    assert_denied(&cluster, "wrong", &private, "IfNotPresent", Some("wrong"));
    assert_denied(&cluster, "by-digest", &format!("{}/app@{id}", registry.host()), "Never", None);
    assert_denied(&cluster, "by-id", &id, "Never", None);

    // The registry accepts other credentials, and the node then does too.
    registry.require_authorization("Basic dXNlcjp3cm9uZw==");
    assert_runs(&cluster, "verified", &private, "IfNotPresent", Some("wrong"));
    assert_runs(&cluster, "recorded", &private, "Never", Some("wrong"));
}

#[test]
fn image_that_a_provider_pulled_for_a_service_account_is_restricted_to_it() {
    let registry = FakeRegistry::start();
    registry.require_authorization(AUTHORIZATION);
    publish(&registry, "private");
    let image = format!("{}/app:private", registry.host());

    let dir = tempfile::tempdir().expect("create directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let api_version = "credentialprovider.kubelet.k8s.io/v1";
    let response = json!({
        "apiVersion": api_version, "kind": "CredentialProviderResponse", "cacheKeyType": "Global",
        "auth": {registry.host(): {"username": "user", "password": "right"}},
    });
    fs::write(path("provider"), format!("#!/bin/sh\ncat >>{}\necho '{response}'\n", path("requests"))).expect("write");
    fs::set_permissions(path("provider"), fs::Permissions::from_mode(0o755)).expect("set permissions");
    let provider = json!({
        "name": "provider", "apiVersion": api_version, "matchImages": [registry.host()], "defaultCacheDuration": "1h",
        "tokenAttributes": {
            "serviceAccountTokenAudience": "registry", "cacheType": "ServiceAccount", "requireServiceAccount": true,
            "requiredServiceAccountAnnotationKeys": ["example.test/role"],
        },
    });
    let config =
        json!({"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig", "providers": [provider]});
    fs::write(path("config.json"), config.to_string()).expect("write file");
    let cluster = Cluster::split_with(&[
        &format!("--image-credential-provider-config={}", path("config.json")),
        &format!("--image-credential-provider-bin-dir={}", path("")),
    ]);

    cluster.kubectl(&["create", "serviceaccount", "puller"]);
    cluster.kubectl(&["annotate", "serviceaccount", "puller", "example.test/role=reader", "example.test/other=x"]);
    for (name, policy) in [("pulls", "Always"), ("cached", "Never")] {
        let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "args": ["spin", "0"]});
        let spec = json!({"restartPolicy": "Never", "serviceAccountName": "puller", "containers": [container]});
        cluster
            .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
    }
    assert_denied(&cluster, "other", &image, "IfNotPresent", None);

    // The file parses only if the provider ran once.
    let request: serde_json::Value = serde_json::from_slice(&fs::read(path("requests")).expect("read")).expect("JSON");
    assert_eq!(request["serviceAccountAnnotations"], json!({"example.test/role": "reader"}));
    let spec = json!({"token": request["serviceAccountToken"], "audiences": ["registry"]});
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "metadata": {}, "spec": spec})
        .to_string();
    let user = cluster.kubectl_with(&["create", "-f", "-", "-o=jsonpath={.status.user.username}"], &review);
    assert_eq!(user, "system:serviceaccount:default:puller");
}
