//! `registries.yaml`, pull secrets and credential providers.

use std::{collections::HashMap, fs, os::unix::fs::PermissionsExt};

use serde_json::json;
use test_support::FakeRegistry;

use super::{Image, MANIFEST, assert_ran, create_pod};
use crate::{
    auth::https::{HttpsServer, Response},
    cluster::{Cluster, coracle},
    registry::digest,
};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// The header for `user:right`.
const BASIC: &str = "Basic dXNlcjpyaWdodA==";

/// Returns the content of `REPOSITORY:v1` by URL path.
fn content(repository: &str, image: &Image) -> HashMap<String, Vec<u8>> {
    let blobs = image.blobs.iter().map(|blob| (format!("/v2/{repository}/blobs/{}", digest(blob)), blob.clone()));
    blobs.chain([(format!("/v2/{repository}/manifests/v1"), image.manifest.clone())]).collect()
}

/// Serves `image` as `REPOSITORY:v1`.
pub(super) fn publish(registry: &FakeRegistry, repository: &str, image: &Image) {
    content(repository, image).into_iter().for_each(|(path, content)| registry.put(path, MANIFEST, content));
}

/// Serves an index with an [`Image`] for each architecture as `REPOSITORY:v1`, and returns the digests of those.
pub fn publish_index(registry: &FakeRegistry, repository: &str, architectures: &[&str]) -> Vec<String> {
    let images: Vec<_> = architectures.iter().map(|architecture| Image::new(architecture)).collect();
    let mut entries = Vec::new();
    for (image, architecture) in images.iter().zip(architectures) {
        publish(registry, repository, image);
        registry.put(format!("/v2/{repository}/manifests/{}", image.id()), MANIFEST, image.manifest.clone());
        let mut entry = super::descriptor(MANIFEST, &image.manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entries.push(entry);
    }

    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
    registry.put(format!("/v2/{repository}/manifests/v1"), INDEX, index.to_string().into_bytes());
    images.iter().map(Image::id).collect()
}

#[test]
fn node_pulls_with_mirrors_pull_secrets_and_credential_providers() {
    let dir = tempfile::tempdir().expect("create directory");
    let registry = FakeRegistry::start();
    registry.require_authorization(BASIC);
    let path = |name: &str| dir.path().join(name).to_str().expect("valid string").to_owned();
    let write = |name: &str, text: &str| fs::write(path(name), text).expect("write file");

    let response = json!({
        "apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse",
        "cacheKeyType": "Registry", "auth": {registry.host(): {"username": "user", "password": "right"}},
    });
    let providers =
        [("working", "provided", format!("cat >>\"$1\"; echo '{response}'")), ("broken", "p", "exit 3".into())];
    let providers = providers.map(|(name, prefix, script)| {
        write(name, &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(path(name), fs::Permissions::from_mode(0o755)).expect("set mode");
        json!({
            "name": name, "apiVersion": response["apiVersion"], "args": [path("requests")],
            "matchImages": [format!("{}/{prefix}", registry.host())], "defaultCacheDuration": "1h",
        })
    });
    let config =
        json!({"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig", "providers": providers});
    write("providers.json", &config.to_string());
    write("registries.yaml", "");

    let cluster = Cluster::up_with(&[
        &format!("--private-registry={}", path("registries.yaml")),
        "--disable-default-registry-endpoint",
        &format!("--image-credential-provider-config={}", path("providers.json")),
        &format!("--image-credential-provider-bin-dir={}", path("")),
    ]);

    check_pull_secrets(&cluster, &registry);
    check_provider(&cluster, &registry);
    assert_eq!(fs::read_to_string(path("requests")).expect("read log").lines().count(), 1, "the response is cached");
    check_mirror(&cluster, &registry, &write);
}

fn check_pull_secrets(cluster: &Cluster, registry: &FakeRegistry) {
    let image = Image::new("secret");
    let key = registry.host().replace("127.", "https://1*.") + "/v2/team";
    publish(registry, "team/app", &image);
    let config = json!({"auths": {key: {"Username": "user", "Password": "right", "auth": null}}});
    let data = format!("--from-literal=.dockerconfigjson={config}");
    cluster.kubectl(&["create", "secret", "generic", "pull", "--type=kubernetes.io/dockerconfigjson", &data]);

    let name = format!("{}/team/app:v1", registry.host());
    assert_ran(cluster, &create_pod(cluster, "secret", &name, "Always", &["missing", "pull"]), &image);
    cluster.wait_for_events(&[
        "secret FailedToRetrieveImagePullSecret: Unable to retrieve some image pull secrets (missing)",
    ]);
}

fn check_provider(cluster: &Cluster, registry: &FakeRegistry) {
    for name in ["provided-a", "provided-b"] {
        let image = Image::new(name);
        let reference = format!("{}/{name}:v1", registry.host());
        publish(registry, name, &image);
        assert_ran(cluster, &create_pod(cluster, name, &reference, "Always", &[]), &image);
        // The node's credentials do not restrict an image.
        assert_ran(cluster, &create_pod(cluster, &format!("{name}-cached"), &reference, "Never", &[]), &image);
    }
    cluster
        .wait_for_events(&["provided-a CredentialProviderFailed: Credential provider broken failed: exit status: 3"]);
}

/// Configures a mirror with mutual TLS and a password while the node is running.
fn check_mirror(cluster: &Cluster, registry: &FakeRegistry, write: &dyn Fn(&str, &str)) {
    let client = rcgen::generate_simple_self_signed(["node".to_owned()]).expect("generate certificate");
    let image = Image::new("mirrored");
    let expected = client.cert.der().to_vec();
    let content = content("mirror/app", &image);
    let mirror = HttpsServer::start(move |request| {
        if request.client_certificate.as_ref() != Some(&expected) {
            return Response::error(403);
        }
        if request.headers.get("authorization").is_none_or(|value| value != BASIC) {
            return Response { headers: "www-authenticate: Basic realm=\"m\"\r\n".to_owned(), ..Response::error(401) };
        }
        let path = request.path.split('?').next().unwrap_or_default();
        content.get(path).cloned().map_or(Response::error(404), Response::ok)
    });
    write("ca.pem", &mirror.certificate);
    write("client.pem", &client.cert.pem());
    write("client.key", &client.signing_key.serialize_pem());

    registry.take_requests();
    let name = format!("{}/upstream/app:v1", registry.host());
    for (pod, trust) in [("verified", "ca_file: ca.pem"), ("unverified", "insecure_skip_verify: true")] {
        let text = format!(
            "\u{feff}mirrors:\n  {}:\n    endpoint: [{}]\n    rewrite: {{'^upstream/': mirror/}}\n\
             configs:\n  {}:\n    auth: {{username: user, password: right}}\n    \
             tls: {{{trust}, cert_file: client.pem, key_file: client.key}}\n",
            registry.host(),
            json!(mirror.url()),
            mirror.address,
        );
        write("registries.yaml", &text.replace('\n', "\r\n"));
        assert_ran(cluster, &create_pod(cluster, pod, &name, "Always", &[]), &image);
    }

    create_pod(cluster, "absent", &format!("{}/absent:v1", registry.host()), "Always", &[]);
    cluster.wait_for_events(&["absent:v1: not found"]);
    assert_eq!(registry.take_requests(), [""; 0], "the default endpoint is disabled");
}

#[test]
fn invalid_registry_configuration_prevents_the_start() {
    let dir = tempfile::tempdir().expect("create directory");
    fs::write(dir.path().join("typo.yaml"), "mirrors: {a.test: {endpoint: b.test}}").expect("write file");

    for (argument, expected) in [
        ("--private-registry=typo.yaml", "typo.yaml: mirrors.a.test.endpoint: expected a sequence"),
        ("--private-registry=missing.yaml", "--private-registry missing.yaml: No such file"),
        ("--image-credential-provider-config=typo.yaml", "must be set together"),
    ] {
        let output = coracle().current_dir(&dir).args(["agent", argument]).output().expect("run command");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
    }
}
