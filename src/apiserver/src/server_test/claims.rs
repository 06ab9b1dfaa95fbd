//! Admin access in ResourceClaims.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn admin_access_requires_namespace_label() {
    let cluster = Cluster::start().await;
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let claim = |admin: bool| {
        let request = json!({"name": "r", "exactly": {"deviceClassName": "c", "adminAccess": admin}});
        json!({
            "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"generateName": "c-"},
            "spec": {"devices": {"requests": [request]}},
        })
    };
    let (status, denial) = cluster.call("POST", claims, Some(claim(true))).await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{denial}");

    let cause = &denial["details"]["causes"][0];
    assert_eq!(cause["field"], "spec.devices.requests[0].adminAccess");
    assert_eq!(
        cause["message"],
        "Forbidden: admin access to devices requires the `resource.kubernetes.io/admin-access: true` label on the containing \
         namespace"
    );
    assert_eq!(cluster.call("POST", claims, Some(claim(false))).await.0, StatusCode::CREATED);

    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    assert_eq!(cluster.call("PATCH", "/api/v1/namespaces/default", Some(label)).await.0, StatusCode::OK);
    let (status, created) = cluster.call("POST", claims, Some(claim(true))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    cluster.stop().await;
}
