//! IP families and cluster IPs of Services.

use cluster_network::DualStack;

use super::*;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const IP_ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";

async fn dual_stack() -> Cluster {
    let cidrs = DualStack { ipv4: "10.96.0.0/16".parse().unwrap(), ipv6: "fd00:96::/112".parse().ok() };
    Cluster::start_with(&[], cidrs).await
}

async fn create(cluster: &Cluster, name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    cluster.call("POST", SERVICES, Some(service)).await.1
}

/// The policy, families and the families of the IPs, or the error message.
fn outcome(response: &Value) -> String {
    if let Some(message) = response["message"].as_str() {
        return message.split_once("is invalid: ").map_or(message, |(_, errors)| errors).to_owned();
    }

    let spec = &response["spec"];
    let list = |name: &str| spec[name].as_array().unwrap().iter().map(|value| value.as_str().unwrap());
    let kind = |ip: &str| ["10.96.", "127.96.", "fd00:96::", "None"].into_iter().find(|it| ip.starts_with(it)).unwrap();
    assert_eq!(spec["clusterIP"], spec["clusterIPs"][0]);
    let parts = [spec["ipFamilyPolicy"].as_str().unwrap()].into_iter().chain(list("ipFamilies"));
    parts.chain(list("clusterIPs").map(kind)).collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn dual_stack_cluster_allocates_one_ip_per_family() {
    let cluster = dual_stack().await;
    let cases = [
        (json!({}), "SingleStack IPv4 10.96."),
        (json!({"ipFamilies": ["IPv6"]}), "SingleStack IPv6 fd00:96::"),
        (json!({"clusterIP": "fd00:96::7"}), "SingleStack IPv6 fd00:96::"),
        (json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack IPv4 IPv6 10.96. fd00:96::"),
        (
            json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}),
            "RequireDualStack IPv6 IPv4 fd00:96:: 10.96.",
        ),
        (
            json!({"ipFamilyPolicy": "PreferDualStack", "clusterIP": "None", "selector": {"a": "b"}}),
            "PreferDualStack IPv4 IPv6 None",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv6"]}),
            "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when \
            multiple IP families are specified",
        ),
        (
            json!({"ipFamilyPolicy": "PreferDualStack", "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd00:96::7"]}),
            "spec.clusterIPs: Invalid value: [\"10.96.0.7\",\"fd00:96::7\"]: failed to allocate IP fd00:96::7: provided IP \
            is already allocated",
        ),
    ];
    for (index, (spec, expected)) in cases.into_iter().enumerate() {
        assert_eq!(outcome(&create(&cluster, &format!("s{index}"), spec.clone()).await), expected, "{spec}");
    }

    let (_, address) = cluster.call("GET", &format!("{IP_ADDRESSES}/fd00:96::7"), None).await;
    assert_eq!(address["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], "IPv6");
    assert_eq!(cluster.call("GET", &format!("{IP_ADDRESSES}/10.96.0.7"), None).await.0, StatusCode::NOT_FOUND);
    let (_, service_cidr) = cluster.call("GET", "/apis/networking.k8s.io/v1/servicecidrs/kubernetes", None).await;
    assert_eq!(service_cidr["spec"]["cidrs"], json!(["10.96.0.0/16", "fd00:96::/112"]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_change_adds_and_releases_the_secondary_ip() {
    let cluster = dual_stack().await;
    let path = format!("{SERVICES}/web");
    let patch = async |spec: Value| cluster.call("PATCH", &path, Some(json!({"spec": spec}))).await.1;
    let primary = create(&cluster, "web", json!({})).await["spec"]["clusterIP"].clone();

    let upgraded = patch(json!({"ipFamilyPolicy": "RequireDualStack"})).await;
    assert_eq!(outcome(&upgraded), "RequireDualStack IPv4 IPv6 10.96. fd00:96::");
    let secondary = format!("{IP_ADDRESSES}/{}", upgraded["spec"]["clusterIPs"][1].as_str().unwrap());
    assert_eq!(cluster.call("GET", &secondary, None).await.0, StatusCode::OK);

    let error = outcome(&patch(json!({"clusterIPs": [primary], "ipFamilies": ["IPv4"]})).await);
    assert!(error.contains("'SingleStack'"), "{error}");
    assert_eq!(patch(json!({"clusterIPs": null})).await["spec"], upgraded["spec"]);

    let downgraded = patch(json!({"ipFamilyPolicy": "SingleStack"})).await;
    assert_eq!(
        (outcome(&downgraded).as_str(), &downgraded["spec"]["clusterIP"]),
        ("SingleStack IPv4 10.96.", &primary)
    );
    assert_eq!(cluster.call("GET", &secondary, None).await.0, StatusCode::NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_stack_cluster_rejects_ipv6() {
    let cluster = Cluster::start().await;
    let cases = [
        (json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack IPv4 127.96."),
        (json!({"clusterIP": "None"}), "RequireDualStack IPv4 IPv6 None"),
        (
            json!({"ipFamilies": ["IPv6"]}),
            "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
        ),
        (
            json!({"clusterIP": "fd00::1"}),
            "spec.clusterIPs[0]: Invalid value: [\"fd00::1\"]: IPv6 is not configured on this cluster",
        ),
        (
            json!({"ipFamilyPolicy": "RequireDualStack"}),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
        ),
    ];
    for (index, (spec, expected)) in cases.into_iter().enumerate() {
        assert_eq!(outcome(&create(&cluster, &format!("s{index}"), spec.clone()).await), expected, "{spec}");
    }
    cluster.stop().await;
}
