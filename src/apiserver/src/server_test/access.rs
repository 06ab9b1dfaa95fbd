//! Cached credentials and indexed authorizers follow the objects that they depend on.

use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const TOKEN: &str = "/api/v1/namespaces/default/serviceaccounts/app/token";

fn node(name: &str) -> UserInfo {
    UserInfo { name: format!("system:node:{name}"), groups: vec!["system:nodes".into()], ..UserInfo::default() }
}

fn token_request(pod: &Value) -> Value {
    let (name, uid) = (&pod["metadata"]["name"], &pod["metadata"]["uid"]);
    json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid}}})
}

impl Cluster {
    /// Writes as an administrator, and waits until the watch cache has the write.
    async fn write_and_sync(&self, method: &str, path: &str, body: Option<Value>) -> Value {
        let (status, response) = self.call(method, path, body).await;
        assert!(status.is_success(), "{method} {path}: {response}");
        self.server.cacher().sync().await.unwrap();
        response
    }

    async fn create_app_pod(&self, name: &str, node: &str) -> Value {
        let container = json!({"name": "c", "image": "i", "envFrom": [{"secretRef": {"name": name}}]});
        let spec = json!({"nodeName": node, "serviceAccountName": "app", "containers": [container]});
        self.write_and_sync("POST", PODS, Some(json!({"metadata": {"name": name}, "spec": spec}))).await
    }

    async fn get_with_token(&self, token: &str, path: &str) -> StatusCode {
        let request = Request::get(path).header(header::AUTHORIZATION, format!("Bearer {token}"));
        self.server.router().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_in_use_loses_access_with_its_binding_pod_or_account() {
    let cluster = Cluster::start().await;
    cluster.write_and_sync("POST", ACCOUNTS, Some(json!({"metadata": {"name": "app"}}))).await;
    let pod = cluster.create_app_pod("p", "a").await;
    let bound = cluster.write_and_sync("POST", TOKEN, Some(token_request(&pod))).await;
    let unbound = cluster.write_and_sync("POST", TOKEN, Some(json!({}))).await;
    let [bound, unbound] = [&bound, &unbound].map(|response| response["status"]["token"].as_str().unwrap());
    assert_eq!(cluster.get_with_token(bound, CONFIG_MAPS).await, StatusCode::FORBIDDEN);

    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    let binding = json!({"metadata": {"name": "b"}, "subjects": [{"kind": "ServiceAccount", "name": "app"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    cluster.write_and_sync("POST", bindings, Some(binding)).await;
    assert_eq!(cluster.get_with_token(bound, CONFIG_MAPS).await, StatusCode::OK);
    cluster.write_and_sync("DELETE", &format!("{bindings}/b"), None).await;
    assert_eq!(cluster.get_with_token(bound, CONFIG_MAPS).await, StatusCode::FORBIDDEN);

    cluster.write_and_sync("DELETE", &format!("{PODS}/p?gracePeriodSeconds=0"), None).await;
    cluster.create_app_pod("p", "a").await;
    assert_eq!(cluster.get_with_token(bound, "/api").await, StatusCode::UNAUTHORIZED, "the Pod was re-created");
    assert_eq!(cluster.get_with_token(unbound, "/api").await, StatusCode::OK);
    cluster.write_and_sync("DELETE", &format!("{ACCOUNTS}/app"), None).await;
    assert_eq!(cluster.get_with_token(unbound, "/api").await, StatusCode::UNAUTHORIZED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_gets_secrets_and_tokens_only_for_its_own_pods() {
    let cluster = Cluster::start().await;
    cluster.write_and_sync("POST", ACCOUNTS, Some(json!({"metadata": {"name": "app"}}))).await;
    let (own, foreign) = (cluster.create_app_pod("own", "a").await, cluster.create_app_pod("foreign", "b").await);
    let as_node = async |method: &str, path: &str, body: Option<Value>| {
        let body = body.map(|body| body.to_string().into_bytes());
        cluster.call_as(&node("a"), method, path, "application/json", body).await.0
    };

    assert_eq!(as_node("POST", TOKEN, Some(token_request(&own))).await, StatusCode::CREATED);
    assert_eq!(as_node("POST", TOKEN, Some(token_request(&foreign))).await, StatusCode::FORBIDDEN);
    assert_eq!(as_node("POST", TOKEN, Some(json!({}))).await, StatusCode::FORBIDDEN);

    // The Secrets do not exist, so an authorized request gets 404.
    let secret = |name: &str| format!("/api/v1/namespaces/default/secrets/{name}");
    assert_eq!(as_node("GET", &secret("own"), None).await, StatusCode::NOT_FOUND);
    assert_eq!(as_node("GET", &secret("foreign"), None).await, StatusCode::FORBIDDEN);
    cluster.write_and_sync("DELETE", &format!("{PODS}/own?gracePeriodSeconds=0"), None).await;
    assert_eq!(as_node("GET", &secret("own"), None).await, StatusCode::FORBIDDEN);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_process_requests_take_no_seats() {
    let cluster = Cluster::start().await;
    let kubelet = node("a");
    // Each of these requests stays in flight, waiting for its body.
    let stalled = (0..1000).map(|_| {
        let body = Body::from_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>());
        Box::pin(cluster.send(&kubelet, Request::post("/api/v1/namespaces/default/events").body(body).unwrap()))
    });
    let mut stalled: Vec<_> = stalled.collect();
    for request in &mut stalled {
        assert!(futures::poll!(request).is_pending());
    }

    let anonymous = Request::post(CONFIG_MAPS).body(Body::empty()).unwrap();
    assert_eq!(cluster.server.router().oneshot(anonymous).await.unwrap().status(), StatusCode::FORBIDDEN);
    assert!(
        cluster.server.metrics().render().contains("apiserver_current_inflight_requests{request_kind=\"mutating\"} 0")
    );
    drop(stalled);
    cluster.stop().await;
}
