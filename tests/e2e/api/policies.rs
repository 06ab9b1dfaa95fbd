//! Admission policies: `matchPolicy` and `status.typeChecking`.

use serde_json::{Value, json};

use crate::cluster::Cluster;

/// Creates or updates a `Mutating` or `Validating` policy, and binds it.
pub fn bind(cluster: &Cluster, phase: &str, name: &str, spec: Value) {
    let mut binding = json!({"policyName": name});
    if phase == "Validating" {
        binding["validationActions"] = json!(["Deny"]);
    }

    let object = |suffix: &str, spec: Value| {
        let kind = format!("{phase}AdmissionPolicy{suffix}");
        json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
    };
    cluster.apply(&format!("{}\n{}", object("", spec), object("Binding", binding)));
}

fn rules(group: &str, version: &str, resource: &str) -> Value {
    json!([{"operations": ["CREATE"], "apiGroups": [group], "apiVersions": [version], "resources": [resource]}])
}

#[test]
fn equivalent_policies_see_and_mutate_the_version_that_they_name() {
    let cluster = Cluster::server();
    let create = || {
        let autoscaler = "{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: a}, spec: \
            {maxReplicas: 2, targetCPUUtilizationPercentage: 95, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}}}";
        let arguments =
            ["create", "-f", "-", "--dry-run=server", "-o", "jsonpath={.spec.targetCPUUtilizationPercentage}"];
        let output = cluster.try_kubectl_with(&arguments, &format!("---\n{autoscaler}"));
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    let in_version = |version| rules("autoscaling", version, "horizontalpodautoscalers");
    let limit = |constraints: Value| {
        let validation = json!({
            "expression": "object.spec.metrics[0].resource.target.averageUtilization <= 90",
            "messageExpression": "request.requestKind.version + ' as ' + request.kind.version",
        });
        bind(&cluster, "Validating", "limit", json!({"matchConstraints": constraints, "validations": [validation]}));
    };

    limit(json!({"resourceRules": in_version("v2"), "matchPolicy": "Exact"}));
    assert_eq!(create(), "95");
    limit(json!({"resourceRules": in_version("*"), "excludeResourceRules": in_version("v2")}));
    assert_eq!(create(), "95");
    limit(json!({"resourceRules": in_version("v2")}));
    let denial = create();
    assert!(denial.contains("denied request: v1 as v2"), "{denial}");

    let patch = "[JSONPatch{op: 'replace', path: '/spec/metrics/0/resource/target/averageUtilization', value: 70}]";
    let spec = json!({
        "matchConstraints": {"resourceRules": in_version("v2")}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}],
    });
    bind(&cluster, "Mutating", "lower", spec);
    assert_eq!(create(), "70");
}

pub const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {plural: things, kind: Thing}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              replicas: {type: integer}
              tags: {type: object, additionalProperties: {type: string}}
";

#[test]
fn policy_status_reports_type_errors_for_each_generation() {
    let cluster = Cluster::server();
    cluster.apply(CRD);
    cluster.wait_until_established("crd/things.example.test");
    let type_checking = |generation: u32, rules: Value, validation: Value| -> Value {
        let spec = json!({"matchConstraints": {"resourceRules": rules}, "validations": [validation]});
        bind(&cluster, "Validating", "p", spec);
        let policy = "validatingadmissionpolicy/p";
        cluster.wait_for(&format!("jsonpath={{.status.observedGeneration}}={generation}"), policy);
        serde_json::from_str(&cluster.field(policy, ".status.typeChecking")).expect("valid JSON")
    };

    let deployments = rules("apps", "v1", "deployments");
    let warning = "apps/v1, Kind=Deployment: ERROR: <input>:1:7: undefined field 'replicas'\n \
                   | object.replicas > 1\n | ......^\n";
    assert_eq!(
        type_checking(1, deployments, json!({"expression": "object.replicas > 1"})),
        json!({"expressionWarnings": [{"fieldRef": "spec.validations[0].expression", "warning": warning}]})
    );

    let things = rules("example.test", "v1", "things");
    let valid = "object.spec.replicas > 1 && object.spec.tags.a == object.metadata.labels.a";
    let mistyped = json!({"expression": valid, "messageExpression": "'got ' + object.spec.replicas"});
    let warnings = type_checking(2, things.clone(), mistyped)["expressionWarnings"].take();
    assert_eq!(warnings[0]["fieldRef"], "spec.validations[0].messageExpression", "{warnings}");
    assert!(warnings[0]["warning"].to_string().contains("'_+_' applied to '(string, int)'"), "{warnings}");

    assert_eq!(type_checking(3, things, json!({"expression": valid})), json!({}));
}
