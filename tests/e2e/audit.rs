//! Audit logging.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};

use crate::cluster::{Cluster, coracle};

const POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitManagedFields: true
rules:
  - {level: None, resources: [{group: '', resources: [configmaps], resourceNames: [ignored]}]}
  - {level: Metadata, namespaces: [kube-public], users: [kubernetes-admin], omitStages: [RequestReceived]}
  - {level: Request, verbs: [patch, delete], users: [kubernetes-admin]}
  - {level: RequestResponse, namespaces: [default], users: [kubernetes-admin, 'system:serviceaccount:default:default']}
  - {level: Metadata, nonResourceURLs: [/version*]}
";

/// Returns the events in a log file. A partly written last line is left out.
pub fn events(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).expect("read audit log");
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

/// Waits for the last event of a request that satisfies `matches`, and returns all events of that request.
fn wait_for_request(cluster: &Cluster, log: &Path, matches: impl Fn(&Value) -> bool) -> Vec<Value> {
    let is_last = |event: &Value| event["stage"] == "ResponseComplete" || event["responseStatus"]["code"] == 401;
    cluster.poll(|| {
        let events = events(log);
        let last = events.iter().find(|event| is_last(event) && matches(event));
        let id = last.ok_or_else(|| format!("no such request in {}", json!(events)))?["auditID"].clone();
        Ok(events.into_iter().filter(|event| event["auditID"] == id).collect())
    })
}

fn stages(events: &[Value]) -> Vec<&str> {
    events.iter().filter_map(|event| event["stage"].as_str()).collect()
}

/// Asserts the values at JSON pointers of the last event. `null` stands for an absent one.
fn assert_last(events: &[Value], expected: &Value) {
    let last = events.last().expect("the request has events");
    for (pointer, value) in expected.as_object().expect("an object") {
        assert_eq!(last.pointer(pointer).unwrap_or(&Value::Null), value, "{pointer} in {last}");
    }
}

/// Sends a GET with a bearer token, and returns the `Audit-Id` of the response.
fn audit_id(cluster: &Cluster, path: &str, token: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-ski", "--noproxy", "*", "-H", "X-Forwarded-For: 192.0.2.7", "--oauth2-bearer", token]);
    let output = curl.arg(cluster.url() + path).output().expect("run curl");
    let response = String::from_utf8_lossy(&output.stdout).to_lowercase();
    response.lines().find_map(|line| line.strip_prefix("audit-id: ")).expect("an Audit-Id header").to_owned()
}

#[test]
fn requests_are_logged_as_the_policy_says_to_a_rotated_file() {
    let dir = tempfile::tempdir().expect("create directory");
    let (policy, log) = (dir.path().join("policy.yaml"), dir.path().join("logs/audit.log"));
    fs::write(&policy, POLICY).expect("write policy");
    let flags = [format!("--audit-policy-file={}", policy.display()), format!("--audit-log-path={}", log.display())];
    let cluster = Cluster::up_with(&[&flags[0], &flags[1], "--audit-log-maxsize=1", "--audit-log-maxbackup=2"]);

    check_levels(&cluster, &log);
    check_identities(&cluster, &log);
    check_admission(&cluster, &log);

    // Each of these responses fills most of a file.
    let data = json!({"key": "x".repeat(700_000)});
    let large = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"}, "data": data});
    cluster.kubectl_with(&["create", "-f", "-"], &large.to_string());
    for _ in 0..3 {
        cluster.kubectl(&["get", "configmap", "large", "-o", "name"]);
    }
    let id = audit_id(&cluster, "/version", "invalid");
    cluster.poll(|| fs::read_to_string(&log).ok().filter(|text| text.contains(&id)).ok_or("no last event".to_owned()));

    let files = fs::read_dir(dir.path().join("logs")).expect("list directory");
    let sizes: Vec<_> = files.map(|file| file.and_then(|file| file.metadata()).expect("read metadata").len()).collect();
    assert!(sizes.len() == 3 && sizes.iter().all(|size| (700_000..=1 << 20).contains(size)), "{sizes:?}");
}

fn check_levels(cluster: &Cluster, log: &Path) {
    let request = |verb: &str, name: &str| {
        wait_for_request(cluster, log, |event| event["verb"] == verb && event["objectRef"]["name"] == name)
    };

    cluster.try_kubectl(&["get", "configmap", "ignored"]);
    cluster.kubectl(&["-n", "kube-public", "create", "configmap", "brief", "--from-literal=a=1"]);
    let brief = request("create", "brief");
    assert_eq!(stages(&brief), ["ResponseComplete"]);
    let reference = json!({"resource": "configmaps", "namespace": "kube-public", "name": "brief", "apiVersion": "v1"});
    let expected = json!({
        "/apiVersion": "audit.k8s.io/v1", "/kind": "Event", "/level": "Metadata", "/objectRef": reference,
        "/user/username": "kubernetes-admin", "/sourceIPs": ["127.0.0.1"], "/requestObject": null, "/responseObject": null,
        "/responseStatus": {"metadata": {}, "code": 201}, "/annotations/authorization.k8s.io~1decision": "allow",
    });
    assert_last(&brief, &expected);

    cluster.kubectl(&["create", "configmap", "full", "--from-literal=a=1"]);
    let full = request("create", "full");
    assert_eq!(stages(&full), ["RequestReceived", "ResponseComplete"]);
    let expected = json!({"/requestObject/data/a": "1", "/responseObject/data/a": "1", "/responseObject/metadata/managedFields": null});
    assert_last(&full, &expected);

    cluster.kubectl(&["patch", "configmap", "full", "-p", r#"{"data": {"a": "2"}}"#]);
    let expected = json!({"/level": "Request", "/requestObject": {"data": {"a": "2"}}, "/responseObject": null});
    assert_last(&request("patch", "full"), &expected);

    cluster.kubectl(&[
        "get",
        "--raw",
        "/api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=1&fieldSelector=metadata.name=full",
    ]);
    assert_eq!(stages(&request("watch", "full")), ["RequestReceived", "ResponseStarted", "ResponseComplete"]);

    cluster.kubectl(&["delete", "configmap", "full", "--wait=false"]);
    assert_last(&request("delete", "full"), &json!({"/requestObject/propagationPolicy": "Background"}));
    assert!(events(log).iter().all(|event| event["objectRef"]["name"] != "ignored"));
}

fn check_identities(cluster: &Cluster, log: &Path) {
    cluster.try_kubectl(&["get", "secret", "denied", "--as=ann", "--as-group=dev"]);
    let expected = json!({
        "/user/username": "kubernetes-admin", "/impersonatedUser/username": "ann", "/impersonatedUser/groups/0": "dev",
        "/annotations/authorization.k8s.io~1decision": "forbid", "/responseStatus/code": 403,
        "/responseStatus/message": r#"secrets "denied" is forbidden: User "ann" cannot get resource "secrets" in API group "" in the namespace "default""#,
    });
    assert_last(&wait_for_request(cluster, log, |event| event["objectRef"]["name"] == "denied"), &expected);

    cluster.kubectl(&["create", "rolebinding", "reader", "--clusterrole=view", "--serviceaccount=default:default"]);
    let token = cluster.kubectl(&["create", "token", "default"]);
    let id = audit_id(cluster, "/api/v1/namespaces/default/pods", token.trim());
    let reason =
        r#"RBAC: allowed by RoleBinding "reader/default" of ClusterRole "view" to ServiceAccount "default/default""#;
    let expected = json!({
        "/user/username": "system:serviceaccount:default:default", "/verb": "list", "/responseObject/kind": "PodList",
        "/sourceIPs": ["192.0.2.7", "127.0.0.1"], "/annotations/authorization.k8s.io~1reason": reason,
    });
    assert_last(&wait_for_request(cluster, log, |event| event["auditID"] == id), &expected);

    let id = audit_id(cluster, "/version", "invalid");
    let rejected = wait_for_request(cluster, log, |event| event["auditID"] == id);
    assert_eq!(stages(&rejected), ["ResponseStarted"]);
    assert_last(&rejected, &json!({"/user": {}, "/objectRef": null, "/responseStatus/reason": "Unauthorized"}));
}

const ADMISSION_POLICY: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: labels}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
  validations: [{expression: 'false', message: unlabelled}]
  auditAnnotations: [{key: pod, valueExpression: 'string(object.metadata.name)'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: all}
spec: {policyName: labels, validationActions: [Audit]}
";

fn check_admission(cluster: &Cluster, log: &Path) {
    cluster.apply(ADMISSION_POLICY);
    cluster.kubectl(&["label", "namespace", "default", "pod-security.kubernetes.io/audit=baseline"]);
    cluster.kubectl(&["run", "root", "--image=none", "--privileged", "--dry-run=server"]);

    let events = wait_for_request(cluster, log, |event| event["objectRef"]["name"] == "root");
    let violation = r#"would violate PodSecurity "baseline:latest": privileged (container "root" must not set securityContext.privileged=true)"#;
    let failure =
        json!([{"message": "unlabelled", "policy": "labels", "binding": "all", "validationActions": ["Audit"]}]);
    let expected = json!({
        "/responseStatus/code": 201, "/annotations/labels~1pod": "root",
        "/annotations/validation.policy.admission.k8s.io~1validation_failure": failure.to_string(),
        "/annotations/pod-security.kubernetes.io~1enforce-policy": "privileged:latest",
        "/annotations/pod-security.kubernetes.io~1audit-violations": violation,
    });
    assert_last(&events, &expected);
}

#[test]
fn server_with_an_invalid_audit_configuration_does_not_start() {
    let dir = tempfile::tempdir().expect("create directory");
    fs::write(dir.path().join("good"), POLICY).expect("write policy");
    fs::write(dir.path().join("bad"), POLICY.replace("verbs", "verb")).expect("write policy");

    for (flags, expected) in [
        (&["--audit-log-path=log"][..], "requires both"),
        (&["--audit-log-path=log", "--audit-policy-file=missing"], "failed to load --audit-policy-file missing"),
        (&["--audit-log-path=log", "--audit-policy-file=bad"], "rules[2]: unknown field `verb`"),
        (&["--audit-log-path=good/log", "--audit-policy-file=good"], "failed to open --audit-log-path good/log"),
    ] {
        let mut command = coracle();
        command.current_dir(dir.path()).args(["server", "--listen=127.0.0.1:0", "--data-dir=data"]).args(flags);
        let output = command.output().expect("run command");
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
    assert!(!dir.path().join("data").exists());
}
