//! Cluster IPs from added ServiceCIDRs.

use cluster_network::DualStack;

use super::*;

const SERVICE_CIDRS: &str = "/apis/networking.k8s.io/v1/servicecidrs";
const OUT_OF_RANGE: &str = "the provided network does not match the current range";

/// Starts a dual-stack server whose IPv4 range has one free IP.
async fn small_cluster() -> Cluster {
    let cidrs = DualStack { ipv4: "10.96.0.0/30".parse().unwrap(), ipv6: "fd00:96::/112".parse().ok() };
    Cluster::start_with(&[], cidrs).await
}

/// Creates a ServiceCIDR with a finalizer, and returns the response's warning.
async fn add_cidr(cluster: &Cluster, name: &str, cidrs: &[&str]) -> Option<String> {
    let object = json!({"metadata": {"name": name, "finalizers": ["example.test/hold"]}, "spec": {"cidrs": cidrs}});
    let response = cluster.send(&admin(), Request::post(SERVICE_CIDRS).body(object.to_string().into()).unwrap()).await;
    assert_eq!(response.status(), StatusCode::CREATED);
    response.headers().get(header::WARNING).map(|warning| warning.to_str().unwrap().to_owned())
}

/// Creates a Service, and returns its cluster IP or the end of the error message. An empty `ip` requests any.
async fn allocate(cluster: &Cluster, ip: &str) -> String {
    let service = json!({"metadata": {"generateName": "s-"}, "spec": {"clusterIP": ip, "ports": [{"port": 80}]}});
    let (_, response) = cluster.call("POST", "/api/v1/namespaces/default/services", Some(service)).await;
    let error = response["message"].as_str().and_then(|message| message.rsplit(": ").next());
    error.or(response["spec"]["clusterIP"].as_str()).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn added_cidr_is_allocated_from_until_it_is_deleted() {
    let cluster = small_cluster().await;
    assert_eq!(allocate(&cluster, "10.200.0.7").await, OUT_OF_RANGE);
    assert_eq!(add_cidr(&cluster, "more", &["10.200.0.0/24", "fd00:200::/64"]).await, None);

    for ip in ["10.200.0.7", "fd00:200::7"] {
        assert_eq!(allocate(&cluster, ip).await, ip);
        let address = format!("/apis/networking.k8s.io/v1/ipaddresses/{ip}");
        assert_eq!(cluster.call("GET", &address, None).await.0, StatusCode::OK);
    }
    assert_eq!(allocate(&cluster, "").await, "10.96.0.2", "the configured range comes first");
    assert!(allocate(&cluster, "").await.starts_with("10.200.0."));

    cluster.call("DELETE", &format!("{SERVICE_CIDRS}/more"), None).await;
    assert_eq!(allocate(&cluster, "10.200.0.8").await, OUT_OF_RANGE);
    assert_eq!(allocate(&cluster, "").await, "range is full");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_cidr_gets_a_warning_and_no_services() {
    let cluster = small_cluster().await;
    let warning = add_cidr(&cluster, "pods", &["10.32.0.0/24"]).await.expect("a warning");
    assert!(warning.contains("overlaps the cluster's Pod CIDR"), "{warning}");
    assert_eq!(allocate(&cluster, "10.32.0.7").await, OUT_OF_RANGE);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renumbering_keeps_ips_in_an_added_cidr() {
    let cluster = small_cluster().await;
    add_cidr(&cluster, "more", &["10.200.0.0/24"]).await;
    allocate(&cluster, "10.200.0.7").await;

    cluster.server.renumber("10.32.0.0/12".parse::<ipnet::Ipv4Net>().unwrap().into()).await.unwrap();
    let (status, _) = cluster.call("GET", "/apis/networking.k8s.io/v1/ipaddresses/10.200.0.7", None).await;
    assert_eq!(status, StatusCode::OK);
    cluster.stop().await;
}
