//! CRDs as real operators write them: their published schemas, CEL rules and memory use.

use serde_json::{Map, Value, json};

use crate::cluster::{Cluster, anonymous_memory_mib};

fn crd(kind: &str, schema: &Value) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.test")},
        "spec": {"group": "example.test", "scope": "Cluster", "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}})
}

fn install(cluster: &Cluster, crds: impl IntoIterator<Item = Value>) {
    let manifest: String = crds.into_iter().map(|crd| format!("{crd}\n")).collect();
    cluster.kubectl_with(&["create", "--validate=false", "-f", "-"], &manifest);
    cluster.poll(|| {
        let template = r#"jsonpath={.items[?(@.spec.group!="core.spinkube.dev")].status.conditions[?(@.type=="Established")].status}"#;
        let established = cluster.kubectl(&["get", "crds", "-o", template]).matches("True").count();
        (established == manifest.lines().count()).then_some(()).ok_or(format!("{established} CRDs are established"))
    });
}

/// Submits an object in a `List`, which kubectl validates against `/openapi/v2`. Returns the error, if any.
fn submit(cluster: &Cluster, kind: &str, mut object: Value) -> Result<(), String> {
    (object["apiVersion"], object["kind"]) = ("example.test/v1".into(), kind.into());
    object["metadata"] = json!({"name": "a"});
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [object]});
    let output = cluster.try_kubectl_with(&["create", "--dry-run=server", "-f", "-"], &list.to_string());
    output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn kubectl_accepts_valid_objects_against_openapi_v2() {
    let cluster = Cluster::server();
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"spec": {"type": "object"}}});
    let closed = json!({"type": "object", "required": ["maybe"], "properties": {
        "maybe": {"type": "string", "nullable": true},
        "open": open,
        "template": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "object"}}},
    }});
    install(&cluster, [crd("Open", &open), crd("Closed", &closed)]);

    submit(&cluster, "Open", json!({"other": 1})).unwrap();
    let template = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}});
    submit(&cluster, "Closed", json!({"maybe": null, "open": {"other": 1}, "template": template})).unwrap();

    let error = submit(&cluster, "Closed", json!({"maybe": "a", "other": 1})).unwrap_err();
    assert!(error.contains(r#"ValidationError(Closed): unknown field "other""#), "{error}");
}

#[test]
fn rules_and_patterns_behave_as_in_kubernetes() {
    let cluster = Cluster::server();
    let rule = |rule: &str| json!([{"rule": rule}]);
    let short = json!({"type": "string", "maxLength": 64});
    let schema = json!({"type": "object",
        "x-kubernetes-validations": rule("!(has(self.names) ? self.names : []).exists(name, name.contains('/'))"),
        "properties": {
            "names": {"type": "array", "maxItems": 8, "items": short},
            "labels": {"type": "object", "maxProperties": 64, "additionalProperties": short,
                "x-kubernetes-validations": rule("self.all(key, !key.contains('*'))")},
            "url": {"type": "string", "maxLength": 64, "x-kubernetes-validations": rule("isURL(self)")},
            "host": {"type": "string", "pattern": r"^[\w-.]{1,253}$"},
    }});
    install(&cluster, [crd("Thing", &schema)]);

    let valid = json!({"names": ["a"], "labels": {"a": "*"}, "url": "https://[::1]:80/a b", "host": "a-b.c"});
    submit(&cluster, "Thing", valid).unwrap();
    for (object, message) in [
        (json!({"names": ["a/b"]}), "failed rule"),
        (json!({"labels": {"*": "a"}}), "failed rule"),
        (json!({"url": "https://a|b/"}), "failed rule: isURL(self)"),
        (json!({"host": "é"}), "should match"),
    ] {
        let error = submit(&cluster, "Thing", object).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn unused_crds_stay_encoded() {
    /// Decoded and compiled, the schemas below take more than twice as much.
    const BUDGET_MIB: u64 = 50;

    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    let before = anonymous_memory_mib(cluster.pid());

    let properties: Map<_, _> = (0..1000).map(|number| (format!("f{number}"), json!({"type": "string"}))).collect();
    let schema = json!({"type": "object", "properties": properties});
    install(&cluster, (0..50).map(|number| crd(&format!("Thing{number}"), &schema)));
    cluster.poll(|| match anonymous_memory_mib(cluster.pid()).saturating_sub(before) {
        ..BUDGET_MIB => Ok(()),
        growth => Err(format!("the server grew by {growth} MiB")),
    });
}
