//! `--site`, and kubectl through the hub.

use std::fs;

use super::{Hub, shop, text};
use crate::audit;

#[test]
fn hub_authorizes_access_and_the_site_audits_the_user() {
    let hub = Hub::start();
    let [policy, log, kubeconfig] = ["policy.yaml", "audit.log", "berlin.yaml"].map(|name| hub.file(name));
    fs::write(&policy, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, users: ['hub:ana']}]}")
        .unwrap();
    let _site =
        hub.add_site("berlin", &["--hub-access", "--audit-policy-file", text(&policy), "--audit-log-path", text(&log)]);
    hub.publish(0, &shop("1"), &[]);

    assert!(hub.coracle(0, &["status", "shop", "--site", "berlin"]).0.contains("1/1"));
    hub.coracle(0, &["logs", "shop", "--site", "berlin"]);
    assert!(hub.coracle(1, &["status", "shop", "--site", "paris"]).1.contains("site paris does not exist"));

    fs::write(&kubeconfig, hub.coracle(0, &["site", "kubeconfig", "berlin"]).0).unwrap();
    let kubectl = |arguments: &[&str]| {
        crate::process::stdout_or_stderr(
            &hub.cluster.try_kubectl(&[&["--kubeconfig", text(&kubeconfig)], arguments].concat()),
        )
    };
    assert_eq!(kubectl(&["exec", "deployment/shop", "--", "echo", "hello"]).unwrap().trim(), "hello");

    let forbidden =
        |arguments: &[&str]| assert!(kubectl(arguments).unwrap_err().contains("sites/proxy"), "{arguments:?}");
    let pod = kubectl(&["get", "pods", "-o", "name"]).unwrap();
    forbidden(&["get", "--raw", "/sites/berlin/api/v1/pods", "--as=ana"]);
    hub.cluster.apply(
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: reader}, rules: [
          {apiGroups: [fleet.coracle.dev], resources: [sites/proxy], resourceNames: [berlin], verbs: [get]}]}",
    );
    hub.cluster.kubectl(&["create", "clusterrolebinding", "ana", "--clusterrole=reader", "--user=ana"]);
    assert_eq!(kubectl(&["get", "pods", "-o", "name", "--as=ana"]).unwrap(), pod);
    forbidden(&["delete", pod.trim(), "--as=ana"]);
    forbidden(&["exec", pod.trim(), "--as=ana", "--", "true"]);

    hub.cluster.poll(|| {
        let events = audit::events(&log);
        let is_list = |event: &serde_json::Value| event["verb"] == "list" && event["objectRef"]["resource"] == "pods";
        events.iter().any(is_list).then_some(()).ok_or_else(|| format!("no list of Pods in {events:?}"))
    });
}
