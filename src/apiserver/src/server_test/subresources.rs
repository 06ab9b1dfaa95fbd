//! Name and UID preconditions, and server-set fields, of subresources and special objects.

use super::*;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const PODS: &str = "/api/v1/namespaces/default/pods";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const SYSTEM_CLASS: &str = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";

/// Sends a request and returns the status code and message.
async fn send(cluster: &Cluster, method: &str, path: &str, body: Value) -> (u16, String) {
    let (code, reply) = cluster.call(method, path, Some(body)).await;
    (code.as_u16(), reply["message"].as_str().unwrap_or_default().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_and_eviction_names_must_match_url() {
    let cluster = Cluster::start().await;
    cluster.call("POST", ACCOUNTS, Some(json!({"metadata": {"name": "default"}}))).await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let (code, message) = send(&cluster, "POST", PODS, pod).await;
    assert_eq!(code, 201, "{message}");

    let target = json!({"metadata": {}, "target": {"name": "n"}});
    let denial = send(&cluster, "POST", &format!("{PODS}/p/binding"), target).await;
    assert_eq!(denial, (400, "name in URL does not match name in Binding object".into()));

    let evict = |name: &str| json!({"apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": {"name": name}});
    let denial = send(&cluster, "POST", &format!("{PODS}/p/eviction"), evict("q")).await;
    assert_eq!(denial, (400, "name in URL does not match name in Eviction object".into()));
    assert_eq!(send(&cluster, "POST", &format!("{PODS}/p/eviction"), evict("p")).await.0, 201);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_request_must_match_service_account() {
    let cluster = Cluster::start().await;
    let (_, account) = cluster.call("POST", ACCOUNTS, Some(json!({"metadata": {"name": "a"}}))).await;
    let path = format!("{ACCOUNTS}/a/token");
    let (_, token) = cluster.call("POST", &path, Some(json!({"metadata": {"labels": {"l": "v"}}}))).await;
    assert_eq!(token["metadata"]["uid"], account["metadata"]["uid"]);
    assert_eq!(token["metadata"]["labels"]["l"], "v");

    let (code, message) = send(&cluster, "POST", &path, json!({"metadata": {"name": "b"}})).await;
    assert_eq!(code, 422);
    assert!(message.ends_with("must match the service account name if specified"), "{message}");
    let (code, message) = send(&cluster, "POST", &path, json!({"metadata": {"uid": "other"}})).await;
    assert_eq!(code, 409);
    assert!(message.contains("the UID in the token request (other) does not match"), "{message}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_volume_has_phase_transition_time() {
    let cluster = Cluster::start().await;
    let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/x"}});
    let (_, volume) = cluster.call("POST", VOLUMES, Some(json!({"metadata": {"name": "v"}, "spec": spec}))).await;
    assert!(volume["status"]["lastPhaseTransitionTime"].is_string(), "{volume}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_uid_update_and_system_class_delete_are_rejected() {
    let cluster = Cluster::start().await;
    let lease = json!({"metadata": {"name": "l", "uid": "old"}, "spec": {}});
    let (code, message) =
        send(&cluster, "PUT", "/apis/coordination.k8s.io/v1/namespaces/default/leases/l", lease).await;
    assert_eq!(code, 409);
    assert!(message.ends_with("Precondition failed: UID in precondition: old, UID in object meta: "), "{message}");
    let (code, message) = send(&cluster, "DELETE", SYSTEM_CLASS, json!({})).await;
    assert_eq!(code, 403);
    assert!(message.ends_with("this is a system priority class and cannot be deleted"), "{message}");
    cluster.stop().await;
}
