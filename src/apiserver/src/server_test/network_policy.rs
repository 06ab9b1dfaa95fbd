//! The warning about NetworkPolicies that the datapath does not enforce.

use super::*;

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

/// Whether the creation, update and deletion of a policy return the warning.
async fn warnings(service_cidr: &str) -> Vec<bool> {
    let cluster = Cluster::start_with(&[], service_cidr.parse::<ipnet::Ipv4Net>().unwrap().into()).await;
    let policy = |types: &str| {
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny"},
            "spec": {"policyTypes": [types]}})
    };

    let mut warnings = Vec::new();
    for (method, name, body) in
        [("POST", "", policy("Ingress")), ("PUT", "/deny", policy("Egress")), ("DELETE", "/deny", json!({}))]
    {
        let request = Request::builder().method(method).uri(format!("{POLICIES}{name}"));
        let request = request.header(header::CONTENT_TYPE, "application/json").body(Body::from(body.to_string()));
        let response = cluster.send(&admin(), request.unwrap()).await;

        assert!(response.status().is_success(), "{method}: {}", response.status());
        let warning = response.headers().get(header::WARNING).map(|warning| warning.to_str().unwrap());
        warnings.push(warning.is_some_and(|text| text.contains("not enforced") && text.contains("network migrate")));
    }

    cluster.stop().await;
    warnings
}

#[tokio::test(flavor = "multi_thread")]
async fn writing_a_policy_warns_only_in_the_userspace_datapath() {
    assert_eq!(warnings("127.96.0.0/16").await, [true, true, false]);
    assert_eq!(warnings("10.96.0.0/16").await, [false; 3]);
}
