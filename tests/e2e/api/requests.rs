//! Pagination, field validation and tables.

use std::process::Command;

use super::client::Client;
use crate::{cluster::Cluster, ports::free_port};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[test]
fn continue_token_of_unchanged_resource_expires_at_compaction() {
    let etcd = format!("127.0.0.1:{}", free_port());
    let cluster = Cluster::up_with(&["--etcd-listen", &etcd]);
    let client = Client::new(&cluster);
    for name in ["a", "b"] {
        cluster.kubectl(&["create", "secret", "generic", name]);
    }
    let page = |token: &str| client.get(&format!("/api/v1/namespaces/default/secrets?limit=1&continue={token}")).json();
    let token = |page: &serde_json::Value| page["metadata"]["continue"].as_str().expect("a token").to_owned();
    let first = token(&page(""));
    assert_eq!(page(&first)["items"][0]["metadata"]["name"], "b");

    let revision = cluster.kubectl(&["create", "configmap", "later", "-o", "jsonpath={.metadata.resourceVersion}"]);
    let mut etcdctl = Command::new(test_support::tool("etcdctl"));
    for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
        etcdctl.arg(flag).arg(cluster.data().join("etcd").join(file));
    }
    etcdctl.args(["--endpoints", &format!("https://{etcd}"), "--dial-timeout=60s", "--command-timeout=60s"]);
    let output = etcdctl.args(["compact", &revision]).output().expect("run etcdctl");
    assert!(output.status.success(), "{output:?}");

    let expired = page(&first);
    assert_eq!((expired["code"].as_u64(), expired["reason"].as_str()), (Some(410), Some("Expired")), "{expired}");
    assert_eq!(page(&token(&expired))["items"][0]["metadata"]["name"], "b");
}

#[test]
fn duplicate_yaml_keys_follow_field_validation() {
    let cluster = Cluster::server();
    let client = Client::new(&cluster);
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: c\ndata:\n  a: x\n  a: z\n";
    let duplicate = "yaml: unmarshal errors:\n  line 7: key \"a\" already set in map";

    for (method, path, media_type, context) in [
        ("PATCH", "/c", "apply-patch+yaml", "error strict decoding YAML: error converting YAML to JSON"),
        ("POST", "", "yaml", "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error"),
    ] {
        let send = |validation: &str| {
            let path = format!("{CONFIG_MAPS}{path}?dryRun=All&fieldManager=m&fieldValidation={validation}");
            client.send(method, &path, &[&format!("Content-Type: application/{media_type}")], yaml)
        };

        let strict = send("Strict");
        assert_eq!((strict.code(), strict.json()["message"].take()), (400, format!("{context}: {duplicate}").into()));
        for (validation, warnings) in
            [("Warn", &[r#"299 - "line 7: key \"a\" already set in map""#][..]), ("Ignore", &[])]
        {
            let response = send(validation);
            assert_eq!((response.code(), response.json()["data"]["a"].take()), (201, "z".into()));
            assert_eq!(response.headers("warning"), warnings);
        }
    }
}

#[test]
fn reviews_and_actions_have_no_table() {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    let client = Client::new(&cluster);
    let table = "Accept: application/json;as=Table;v=v1;g=meta.k8s.io";
    let review = r#"{"spec":{"nonResourceAttributes":{"path":"/","verb":"get"}}}"#;

    for (path, body, kind) in [
        ("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review, "SelfSubjectAccessReview"),
        ("/apis/authentication.k8s.io/v1/selfsubjectreviews", "{}", "SelfSubjectReview"),
        ("/api/v1/namespaces/default/serviceaccounts/default/token", "{}", "TokenRequest"),
    ] {
        let send = |accept: &str| client.send("POST", path, &[accept, "Content-Type: application/json"], body);
        assert_eq!(send(table).code(), 406, "{kind}");
        assert_eq!(send(&format!("{table},application/json")).json()["kind"], kind);
    }
}
