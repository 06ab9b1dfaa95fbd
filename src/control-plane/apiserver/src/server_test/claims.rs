//! Authorization of ResourceClaims and ResourceSlices.

use super::*;

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
const MERGE_PATCH: &str = "application/merge-patch+json";

async fn create(cluster: &Cluster, path: &str, object: Value) -> Value {
    let (status, created) = cluster.call("POST", path, Some(object)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    created
}

async fn create_claim(cluster: &Cluster, name: &str) {
    let requests = json!([{"name": "r", "exactly": {"deviceClassName": "c"}}]);
    create(cluster, CLAIMS, json!({"metadata": {"name": name}, "spec": {"devices": {"requests": requests}}})).await;
}

/// Grants `verb` on `resource` to the ServiceAccount `default/driver`, in the whole cluster.
async fn grant(cluster: &Cluster, resource: &str, verb: &str, names: &[&str]) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule =
        json!({"apiGroups": ["resource.k8s.io"], "resources": [resource], "verbs": [verb], "resourceNames": names});
    let role = json!({"metadata": {"generateName": "r-"}, "rules": [rule]});
    let role = create(cluster, &format!("{rbac}/clusterroles"), role).await;

    let binding = json!({"metadata": {"generateName": "b-"}, "roleRef": {"kind": "ClusterRole", "name": role["metadata"]["name"]},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "driver"}]});
    create(cluster, &format!("{rbac}/clusterrolebindings"), binding).await;
}

/// Creates a Pod of the ServiceAccount `driver` on `node`, and returns a token that is bound to it.
async fn driver_token(cluster: &Cluster, node: &str) -> String {
    let spec = json!({"nodeName": node, "serviceAccountName": "driver", "containers": [{"name": "c", "image": "i"}]});
    create(cluster, "/api/v1/namespaces/default/pods", json!({"metadata": {"name": node}, "spec": spec})).await;
    let request = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": node}}});
    let response = create(cluster, "/api/v1/namespaces/default/serviceaccounts/driver/token", request).await;
    response["status"]["token"].as_str().unwrap().to_owned()
}

/// Patches the status of the claim `c`, and returns the error message, which is empty on success.
async fn patch_status(cluster: &Cluster, token: &str, status: Value) -> String {
    let request = Request::patch(format!("{CLAIMS}/c/status"))
        .header(header::AUTHORIZATION, format!("Bearer {token}"))
        .header(header::CONTENT_TYPE, MERGE_PATCH);
    let request = request.body(Body::from(json!({"status": status}).to_string())).unwrap();
    let body = cluster.server.router().oneshot(request).await.unwrap().into_body().collect().await.unwrap();
    let response: Value = serde_json::from_slice(&body.to_bytes()).unwrap();
    response["message"].as_str().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_part_of_the_status_requires_its_own_permission() {
    let cluster = Cluster::start().await;
    create(&cluster, "/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "driver"}})).await;
    let local = driver_token(&cluster, "a").await;
    let remote = driver_token(&cluster, "b").await;
    grant(&cluster, "resourceclaims/status", "patch", &[]).await;
    grant(&cluster, "resourceclaims/driver", "associated-node:patch", &["own.test"]).await;

    create_claim(&cluster, "c").await;
    let result = |driver| json!({"request": "r", "driver": driver, "pool": "p", "device": "d"});
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a"]}]});
    let allocation = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [term]},
        "devices": {"results": [result("own.test"), result("other.test")]}}});
    let error = patch_status(&cluster, &local, allocation.clone()).await;
    assert!(error.contains(r#"requires resource="resourceclaims/binding", verb="patch" permission"#), "{error}");
    grant(&cluster, "resourceclaims/binding", "patch", &[]).await;
    assert_eq!(patch_status(&cluster, &local, allocation).await, "");

    let devices = |driver| json!({"devices": [{"driver": driver, "pool": "p", "device": "d"}]});
    let error = patch_status(&cluster, &remote, devices("own.test")).await;
    assert!(error.contains(r#"resource="resourceclaims/driver", verb="[arbitrary-node:patch]""#), "{error}");
    let error = patch_status(&cluster, &local, devices("other.test")).await;
    assert!(error.contains(r#"verb="[associated-node:patch arbitrary-node:patch]""#), "{error}");
    assert_eq!(patch_status(&cluster, &local, devices("own.test")).await, "");

    grant(&cluster, "resourceclaims/driver", "arbitrary-node:patch", &["other.test"]).await;
    let error = patch_status(&cluster, &remote, devices("other.test")).await;
    assert!(error.contains(r#""own.test" is forbidden"#), "removing an entry also changes it: {error}");
    assert_eq!(patch_status(&cluster, &remote, json!({"allocation": null})).await, "");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_accesses_only_its_own_claims_and_slices() {
    let cluster = Cluster::start().await;
    let node = UserInfo { name: "system:node:a".into(), groups: vec!["system:nodes".into()], ..UserInfo::default() };
    let as_node = async |method: &str, path: &str, body: Option<Value>| {
        let media = if method == "PATCH" { MERGE_PATCH } else { "application/json" };
        cluster.call_as(&node, method, path, media, body.map(|body| body.to_string().into_bytes())).await.0
    };

    create_claim(&cluster, "own").await;
    create_claim(&cluster, "foreign").await;
    create(&cluster, "/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let claims =
        json!([{"name": "named", "resourceClaimName": "own"}, {"name": "generated", "resourceClaimTemplateName": "t"}]);
    let spec = json!({"nodeName": "a", "resourceClaims": claims, "containers": [{"name": "c", "image": "i"}]});
    create(&cluster, "/api/v1/namespaces/default/pods", json!({"metadata": {"name": "p"}, "spec": spec})).await;
    assert_eq!(as_node("GET", &format!("{CLAIMS}/own"), None).await, StatusCode::OK);
    assert_eq!(as_node("GET", &format!("{CLAIMS}/foreign"), None).await, StatusCode::FORBIDDEN);

    let status = json!({"status": {"resourceClaimStatuses": [{"name": "generated", "resourceClaimName": "foreign"}]}});
    assert_eq!(as_node("PATCH", "/api/v1/namespaces/default/pods/p/status", Some(status)).await, StatusCode::FORBIDDEN);

    let slice = |node| {
        let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 1});
        json!({"metadata": {"name": node}, "spec": {"driver": "d.test", "nodeName": node, "pool": pool}})
    };
    assert_eq!(as_node("POST", SLICES, Some(slice("a"))).await, StatusCode::CREATED);
    assert_eq!(as_node("POST", SLICES, Some(slice("b"))).await, StatusCode::FORBIDDEN);
    create(&cluster, SLICES, slice("b")).await;
    assert_eq!(as_node("DELETE", SLICES, None).await, StatusCode::FORBIDDEN);
    let own = format!("{SLICES}?fieldSelector=spec.nodeName%3Da,spec.driver%3Dd.test");
    assert_eq!(as_node("DELETE", &own, None).await, StatusCode::OK);
    assert_eq!(cluster.call("GET", &format!("{SLICES}/a"), None).await.0, StatusCode::NOT_FOUND);
    assert_eq!(cluster.call("GET", &format!("{SLICES}/b"), None).await.0, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_access_requires_namespace_label() {
    let cluster = Cluster::start().await;
    let claim = |admin: bool| {
        let request = json!({"name": "r", "exactly": {"deviceClassName": "c", "adminAccess": admin}});
        json!({
            "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"generateName": "c-"},
            "spec": {"devices": {"requests": [request]}},
        })
    };
    let (status, denial) = cluster.call("POST", CLAIMS, Some(claim(true))).await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{denial}");

    let cause = &denial["details"]["causes"][0];
    assert_eq!(cause["field"], "spec.devices.requests[0].adminAccess");
    assert_eq!(
        cause["message"],
        "Forbidden: admin access to devices requires the `resource.kubernetes.io/admin-access: true` label on the containing \
         namespace"
    );
    assert_eq!(cluster.call("POST", CLAIMS, Some(claim(false))).await.0, StatusCode::CREATED);

    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    assert_eq!(cluster.call("PATCH", "/api/v1/namespaces/default", Some(label)).await.0, StatusCode::OK);
    let (status, created) = cluster.call("POST", CLAIMS, Some(claim(true))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    cluster.stop().await;
}
