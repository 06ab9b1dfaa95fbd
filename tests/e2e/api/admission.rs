//! Admission of subresource actions, and the warnings of rejected requests.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{client::Client, mock, policies};
use crate::cluster::Cluster;

const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "Content-Type: application/json";

/// Registers a `Mutating` or `Validating` webhook for core resources.
fn register(cluster: &Cluster, phase: &str, name: &str, (operation, resources): (&str, &[&str]), client_config: Value) {
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": format!("{phase}WebhookConfiguration"),
        "metadata": {"name": name},
        "webhooks": [{
            "name": format!("{name}.example.test"), "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "timeoutSeconds": 30, "clientConfig": client_config,
            "rules": [{"operations": [operation], "apiGroups": [""], "apiVersions": ["v1"], "resources": resources}],
        }],
    });
    cluster.apply(&configuration.to_string());
}

/// Starts a webhook that denies every request, with the request as the message.
fn echoing_webhook() -> Value {
    mock::webhook(|request| json!({"allowed": false, "status": {"code": 403, "message": request.to_string()}}))
}

/// Sends a request that an [`echoing_webhook`] denies, and returns the AdmissionRequest.
fn denied_request(client: &Client, method: &str, path: &str, body: &str) -> Value {
    let status = client.send(method, path, &[JSON], body).json();
    let message = status["message"].as_str().and_then(|message| message.split_once("denied the request: "));
    serde_json::from_str(message.unwrap_or_else(|| panic!("{path}: {status}")).1).expect("valid JSON")
}

#[test]
fn connect_requests_evictions_and_token_requests_pass_through_admission() {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.kubectl(&["run", "p", "--image=coracle.local/hello-http:v1"]);
    cluster.wait_for("condition=Ready", "pod/p");
    let client = Client::new(&cluster);

    // A mutation of the options takes effect.
    let patch = json!([{"op": "replace", "path": "/command/1", "value": "mutated"}]).to_string();
    let response = json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)});
    register(&cluster, "Mutating", "mutate", ("CONNECT", &["pods/exec"]), mock::webhook(move |_| response.clone()));
    assert_eq!(cluster.kubectl(&["exec", "p", "--", "echo", "original"]), "mutated\n");

    // A policy sees the options, over both transports.
    let rule = json!({"operations": ["CONNECT"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods/exec"]});
    let validations = json!([{"expression": "object.command[0] != 'cat'", "message": "no cat"}]);
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations});
    policies::bind(&cluster, "Validating", "exec", spec);
    for websockets in ["true", "false"] {
        let mut command = cluster.kubectl_command(&["exec", "p", "--", "cat", "file"]);
        let output = command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets).output().expect("run kubectl");
        assert!(String::from_utf8_lossy(&output.stderr).contains("denied request: no cat"), "{output:?}");
    }

    register(&cluster, "Validating", "connect", ("CONNECT", &["*/*"]), echoing_webhook());
    for (path, mut options) in [
        (
            format!("{PODS}/p/exec?command=a&command=b&stdout=1&container=p"),
            json!({"kind": "PodExecOptions", "command": ["a", "mutated"], "stdout": true, "container": "p"}),
        ),
        (format!("{PODS}/p/attach?stdin=true&tty=false"), json!({"kind": "PodAttachOptions", "stdin": true})),
        (format!("{PODS}/p/portforward?ports=80,81"), json!({"kind": "PodPortForwardOptions", "ports": [80, 81]})),
        (format!("{PODS}/p/proxy/a%20b"), json!({"kind": "PodProxyOptions", "path": "/a b"})),
        ("/api/v1/namespaces/default/services/s/proxy".to_owned(), json!({"kind": "ServiceProxyOptions"})),
        ("/api/v1/nodes/node/proxy/pods".to_owned(), json!({"kind": "NodeProxyOptions", "path": "/pods"})),
    ] {
        options["apiVersion"] = "v1".into();
        let request = denied_request(&client, "GET", &path, "");
        assert_eq!((&request["operation"], &request["object"]), (&json!("CONNECT"), &options));
        assert_eq!((&request["kind"]["kind"], &request["options"]), (&options["kind"], &Value::Null));
    }

    register(
        &cluster,
        "Validating",
        "create",
        ("CREATE", &["pods/eviction", "serviceaccounts/token"]),
        echoing_webhook(),
    );
    for (path, body, group, kind) in [
        (&*format!("{PODS}/p/eviction"), r#"{"metadata":{"name":"p"}}"#, "policy", "Eviction"),
        ("/api/v1/namespaces/default/serviceaccounts/default/token", "{}", "authentication.k8s.io", "TokenRequest"),
    ] {
        let request = denied_request(&client, "POST", path, body);
        assert_eq!(request["kind"], json!({"group": group, "version": "v1", "kind": kind}));
        assert_eq!(request["object"]["kind"], kind);
    }
    assert_eq!(cluster.field("pod/p", ".metadata.deletionTimestamp"), "");
}

#[test]
fn warnings_accompany_error_responses() {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    let client = Client::new(&cluster);

    // A later webhook's warning arrives with an earlier one's denial, and with that of the decoder.
    for (name, allowed) in [("a", false), ("b", true)] {
        let webhook = mock::webhook(move |_| json!({"allowed": allowed, "warnings": [format!("from {name}")]}));
        register(&cluster, "Validating", name, ("CREATE", &["secrets"]), webhook);
    }
    let response =
        client.send("POST", "/api/v1/namespaces/default/secrets", &[JSON], r#"{"metadata":{"name":"s"},"x":1}"#);
    let mut warnings = response.headers("warning");
    warnings.sort_unstable();
    assert_eq!(response.code(), 400, "{}", response.text());
    assert_eq!(warnings, [r#"299 - "from a""#, r#"299 - "from b""#, r#"299 - "unknown field \"x\"""#]);

    // Pod Security's warning arrives with the denial of a later plugin.
    cluster.kubectl(&["label", "namespace/default", "pod-security.kubernetes.io/warn=baseline"]);
    let spec = json!({"hostPID": true, "overhead": {"cpu": "1"}, "containers": [{"name": "c", "image": "a"}]});
    let response = client.send("POST", PODS, &[JSON], &json!({"metadata": {"name": "p"}, "spec": spec}).to_string());
    assert_eq!(response.code(), 403, "{}", response.text());
    assert!(response.headers("warning").concat().contains("would violate PodSecurity"), "{:?}", response.head);

    // Without a `warn` label, workloads get warnings at the `enforce` level.
    let labels = ["pod-security.kubernetes.io/warn-", "pod-security.kubernetes.io/enforce=restricted"];
    cluster.kubectl(&["label", "namespace/default", labels[0], labels[1]]);
    let output = cluster.try_kubectl(&["create", "deployment", "d", "--image=a", "--replicas=0"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("would violate PodSecurity \"restricted"), "{output:?}");
}
