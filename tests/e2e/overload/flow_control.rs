//! API Priority and Fairness.

use std::net::{TcpListener, TcpStream};

use serde_json::json;

use super::{https::Connection, sample, server_metrics, token};
use crate::cluster::Cluster;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// An admission webhook that accepts connections and never responds. Closing a connection lets its request succeed.
struct HangingWebhook<'a> {
    cluster: &'a Cluster,
    listener: TcpListener,
}

impl<'a> HangingWebhook<'a> {
    /// Registers the webhook for the creation and deletion of ConfigMaps with the label `hang`.
    fn start(cluster: &'a Cluster) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind loopback");
        listener.set_nonblocking(true).expect("set socket option");
        let webhook = json!({
            "name": "hang.example.test", "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore",
            "timeoutSeconds": 30, "clientConfig": {"url": format!("https://{}/", listener.local_addr().expect("local address"))},
            "objectSelector": {"matchLabels": {"hang": "true"}},
            "rules": [{"operations": ["CREATE", "DELETE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        });
        let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "hang"}, "webhooks": [webhook]});
        cluster.apply(&configuration.to_string());
        Self { cluster, listener }
    }

    /// Waits until a request has reached the webhook.
    fn next_call(&self) -> TcpStream {
        self.cluster.poll(|| self.listener.accept().map_err(|error| format!("no call of the webhook: {error}"))).0
    }
}

/// Sends a create that calls the webhook.
fn start_create(cluster: &Cluster, token: &str, name: &str) -> Connection {
    let mut connection = Connection::open(&cluster.url());
    let object = json!({"metadata": {"name": name, "labels": {"hang": "true"}}});
    connection.send(&format!("POST {CONFIG_MAPS}"), token, Some(&object));
    connection
}

fn wait_for_sample(cluster: &Cluster, name: &str, labels: &[&str], expected: f64) {
    cluster.poll(|| match sample(&server_metrics(cluster), &format!("apiserver_flowcontrol_{name}"), labels) {
        actual if actual == expected => Ok(()),
        actual => Err(format!("{name} is {actual}, not {expected}")),
    });
}

/// Creates and updates a Lease as a node.
fn renew_lease(cluster: &Cluster) {
    for (verb, holder) in [("create", "first"), ("replace", "second")] {
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": "n", "namespace": "kube-node-lease"}, "spec": {"holderIdentity": holder}});
        let as_node = [verb, "--validate=false", "-f", "-", "--as=system:node:n", "--as-group=system:nodes"];
        cluster.kubectl_with(&as_node, &lease.to_string());
    }
}

#[test]
fn full_server_still_renews_node_leases_and_schedules_pods() {
    let cluster = Cluster::up_with(&["--max-requests-inflight=10", "--max-mutating-requests-inflight=10"]);
    let (token, _webhook) = (token(&cluster, "writer"), HangingWebhook::start(&cluster));
    let _writes: Vec<_> = (0..100).map(|number| start_create(&cluster, &token, &format!("object-{number}"))).collect();
    let metric = |name: &str, label: &str| sample(&server_metrics(&cluster), name, &[label]);
    let queued = || metric("apiserver_flowcontrol_current_inqueue_requests", r#"priority_level="workload-low""#);
    let rejected_writes =
        || metric("apiserver_flowcontrol_rejected_requests_total", r#"priority_level="workload-low""#);
    cluster.poll(|| if queued() + rejected_writes() > 0.0 { Ok(()) } else { Err("no write is queued".to_owned()) });

    renew_lease(&cluster);
    cluster.kubectl(&["create", "deployment", "many", "--image=coracle.local/none:v1", "--replicas=100"]);
    cluster.poll(|| {
        let bound = cluster.kubectl(&["get", "pods", "--field-selector=spec.nodeName!=", "-o=name"]).lines().count();
        if bound == 100 { Ok(()) } else { Err(format!("{bound} Pods are bound")) }
    });

    for resource in ["leases", "pods"] {
        let labels = [r#"code="429""#, &format!(r#"resource="{resource}""#)];
        assert_eq!(sample(&server_metrics(&cluster), "apiserver_request_total", &labels), 0.0, "{resource}");
    }
}

#[test]
fn node_lease_is_renewed_while_200_writes_hang_in_a_webhook() {
    let cluster = Cluster::server();
    let (token, webhook) = (token(&cluster, "writer"), HangingWebhook::start(&cluster));
    let hang = |number| (start_create(&cluster, &token, &format!("object-{number}")), webhook.next_call());
    let (mut writes, calls): (Vec<_>, Vec<_>) = (0..200).map(hang).unzip();

    renew_lease(&cluster);
    let metrics = server_metrics(&cluster);
    assert_eq!(sample(&metrics, "apiserver_request_total", &[r#"code="429""#]), 0.0);
    assert!(
        sample(&metrics, "apiserver_flowcontrol_dispatched_requests_total", &[r#"priority_level="node-high""#]) >= 2.0
    );

    drop(calls);
    assert!(writes.iter_mut().all(|write| write.receive().code == 201));

    // With a few other ConfigMaps there are over 200, so a request for the collection occupies three seats.
    let mut delete = Connection::open(&cluster.url());
    assert_eq!(
        delete.call(&format!("POST {CONFIG_MAPS}"), &token, Some(&json!({"metadata": {"name": "other"}}))).code,
        201
    );
    delete.send(&format!("DELETE {CONFIG_MAPS}?labelSelector=hang"), &token, None);
    let _call = webhook.next_call();
    wait_for_sample(&cluster, "current_executing_seats", &[r#"flow_schema="service-accounts""#], 3.0);
}

const SMALL_LEVEL: &str = r#"
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: small}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 5
    borrowingLimitPercent: 100
    limitResponse: {type: Queue, queuing: {queues: 1024, handSize: 1, queueLengthLimit: 3}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: small}
spec:
  priorityLevelConfiguration: {name: small}
  distinguisherMethod: {type: ByUser}
  rules:
  - subjects: [{kind: ServiceAccount, serviceAccount: {namespace: default, name: "*"}}]
    resourceRules: [{verbs: [create], apiGroups: [""], resources: [configmaps], namespaces: ["*"]}]
"#;

#[test]
fn priority_level_borrows_queues_fairly_and_rejects_the_excess() {
    let cluster = Cluster::up_with(&["--max-requests-inflight=30", "--max-mutating-requests-inflight=20"]);
    let ([heavy, light], webhook) =
        (["heavy", "light"].map(|name| token(&cluster, name)), HangingWebhook::start(&cluster));
    let uid = |object: &str| cluster.field(object, ".metadata.uid");
    let level = [r#"priority_level="small""#];
    cluster.apply(SMALL_LEVEL);
    cluster.wait_for("condition=Dangling=False", "flowschema/small");
    wait_for_sample(&cluster, "nominal_limit_seats", &level, 1.0);

    // One nominal seat and one borrowed seat, then a full queue.
    let mut writes: Vec<_> =
        (0..2).map(|number| start_create(&cluster, &heavy, &format!("running-{number}"))).collect();
    let mut calls = vec![webhook.next_call(), webhook.next_call()];
    let uids = [uid("flowschema/small"), uid("prioritylevelconfiguration/small")];
    writes.extend((0..3).map(|number| start_create(&cluster, &heavy, &format!("queued-{number}"))));
    wait_for_sample(&cluster, "current_inqueue_requests", &level, 3.0);

    let rejected = start_create(&cluster, &heavy, "rejected").receive();
    assert_eq!((rejected.code, rejected.header("retry-after")), (429, Some("1")));
    let headers = ["X-Kubernetes-PF-FlowSchema-UID", "X-Kubernetes-PF-PriorityLevel-UID"];
    assert_eq!(headers.map(|name| rejected.header(name).expect("header is set")), uids);

    // Another user's request waits for only one of the three that were queued before it.
    let mut other = Connection::open(&cluster.url());
    other.send(&format!("POST {CONFIG_MAPS}"), &light, Some(&json!({"metadata": {"name": "light"}})));
    wait_for_sample(&cluster, "current_inqueue_requests", &level, 4.0);
    calls.clear();
    assert_eq!(other.receive().code, 201);

    (0..3).for_each(|_| drop(webhook.next_call()));
    assert!(writes.iter_mut().all(|write| write.receive().code == 201));
    wait_for_sample(&cluster, "rejected_requests_total", &[r#"reason="queue-full""#], 1.0);
    assert_eq!(sample(&server_metrics(&cluster), "apiserver_request_terminations_total", &[]), 1.0);

    // Without its level, the schema is dangling and the next one applies.
    cluster.kubectl(&["delete", "prioritylevelconfiguration", "small"]);
    cluster.wait_for("condition=Dangling", "flowschema/small");
    let conflict = other.call(&format!("POST {CONFIG_MAPS}"), &light, Some(&json!({"metadata": {"name": "light"}})));
    assert_eq!((conflict.code, conflict.header(headers[0])), (409, Some(&*uid("flowschema/service-accounts"))));
}

#[test]
fn default_objects_are_restored_and_mandatory_specs_are_fixed() {
    let cluster = Cluster::server();
    cluster.kubectl(&["delete", "flowschemas,prioritylevelconfigurations", "--all", "--wait=false"]);
    for object in ["flowschema/system-nodes", "flowschema/catch-all", "prioritylevelconfiguration/workload-low"] {
        cluster.wait_for("create", object);
    }

    let patch = |object, patch| cluster.try_kubectl(&["patch", object, "--type=merge", "--patch", patch]);
    let rejected = patch("flowschema/catch-all", r#"{"spec": {"matchingPrecedence": 5}}"#);
    let error = String::from_utf8_lossy(&rejected.stderr);
    assert!(error.contains("spec of 'catch-all' must equal the fixed value"), "{error}");

    cluster.wait_for("create", "prioritylevelconfiguration/exempt");
    cluster.kubectl(&["label", "flowschema/catch-all", "team=a"]);
    assert!(
        patch("prioritylevelconfiguration/exempt", r#"{"spec": {"exempt": {"lendablePercent": 50}}}"#).status.success()
    );
}

#[test]
fn key_value_requests_of_guests_do_not_use_the_seats_of_kubelets() {
    let cluster = Cluster::server();
    // The request is classified before its empty body is rejected.
    let as_node = ["--as=system:node:n", "--as-group=system:nodes"];
    cluster.try_kubectl(&[&["create", "--raw=/coracle/v1/keyvalue", "-f=/dev/null"][..], &as_node].concat());
    let labels = [r#"flow_schema="coracle-keyvalue""#, r#"priority_level="workload-low""#];
    wait_for_sample(&cluster, "dispatched_requests_total", &labels, 1.0);
}
