//! The node IP of `coracle up`, and the API server and kubelet on it.

use std::{fs, process::Command};

use super::lab::{Kind, Lab, Pod, PodSpec};

const METRICS_READER: &str = r#"
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: metrics}
rules:
- {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
- {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: metrics}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: metrics}
subjects: [{kind: ServiceAccount, namespace: default, name: default}]
"#;

/// Scrapes `address` from the calling thread's namespace, verifying the certificate. Returns the status code.
fn scrape(lab: &Lab, address: &str, token: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--max-time", "5", "-o", "/dev/null", "-w", "%{http_code}", "--cacert"]);
    let ca = if address.ends_with(":10250") { "agent/identity/kubelet-ca.crt" } else { "server/pki/ca.crt" };
    curl.arg(lab.data(0).join(ca)).args(["--oauth2-bearer", token]);
    let output = curl.arg(format!("https://{address}/metrics")).output().expect("run curl");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Waits until the objects name `node_ip`, and a Pod can scrape the API server and the kubelet there.
fn assert_node_ip(lab: &Lab, node_ip: &str) -> Pod {
    for (object, path) in [
        ("node/n1", ".status.addresses[?(@.type==\"InternalIP\")].address"),
        ("endpointslice/kubernetes", ".endpoints[*].addresses[*]"),
        ("pod/scraper", ".status.hostIPs[*].ip"),
    ] {
        lab.poll(|| {
            Some(lab.field(object, path)).filter(|ip| ip != node_ip).map_or(Ok(()), |ip| Err(format!("{object}: {ip}")))
        });
    }

    let pod = lab.attach_pods(&[PodSpec::new("scraper", Kind::Linux, 0)]).remove(0);
    let token = lab.kubectl(&["create", "token", "default"]);
    for address in [&format!("{node_ip}:6443"), &format!("{node_ip}:10250"), "10.96.0.1"] {
        lab.poll(|| match pod.enter(|| scrape(lab, address, token.trim())) {
            status if status == "200" => Ok(()),
            status => Err(format!("{address}: {status}")),
        });
    }
    pod
}

#[test]
fn pods_scrape_the_api_server_and_kubelet_as_the_hosts_address_changes() {
    let Some(mut lab) = Lab::new(1) else { return };
    lab.sets_listen_address = false;
    lab.start(&[]);
    lab.apply(METRICS_READER);
    lab.start_pods(&[PodSpec::new("scraper", Kind::Linux, 0)]);

    let pod = assert_node_ip(&lab, "192.168.10.1");
    assert_eq!(pod.enter(|| scrape(&lab, "192.168.10.1:10250", "invalid")), "401");
    let kubeconfig = fs::read_to_string(lab.data(0).join("admin.kubeconfig")).expect("read kubeconfig");
    assert!(kubeconfig.contains("server: https://127.0.0.1:6443") && !kubeconfig.contains("192.168."), "{kubeconfig}");
    lab.node(0).enter(|| std::net::TcpStream::connect("127.0.0.1:10250")).expect("the kubelet listens on localhost");
    drop(pod);

    for (change, node_ip) in [
        ("ip -4 address flush dev eth0; ip address add 192.168.30.7/24 dev eth0", "192.168.30.7"),
        ("ip link delete eth0", "192.168.255.254"),
    ] {
        lab.stop_node(0);
        lab.node(0).sh(change);
        lab.start_node(0);
        assert_node_ip(&lab, node_ip);
    }
}

#[test]
fn explicit_loopback_addresses_are_respected() {
    let Some(mut lab) = Lab::new(1) else { return };
    lab.sets_listen_address = false;
    lab.start(&["--listen", "127.0.0.1:6443", "--kubelet-listen", "127.0.0.1:10250"]);
    lab.apply(METRICS_READER);
    let pod = lab.start_pods(&[PodSpec::new("scraper", Kind::Linux, 0)]).remove(0);

    assert_eq!(lab.field("pod/scraper", ".status.hostIP"), "192.168.10.1");
    for port in [6443, 10250] {
        assert!(lab.node(0).enter(|| std::net::TcpStream::connect(("192.168.10.1", port))).is_err(), "{port}");
    }

    let token = lab.kubectl(&["create", "token", "default"]);
    lab.poll(|| {
        Some(pod.enter(|| scrape(&lab, "10.96.0.1", token.trim()))).filter(|it| it != "200").map_or(Ok(()), Err)
    });
    lab.poll(|| {
        let output = lab.try_kubectl_with(&["exec", "scraper", "--", "true"], "");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}
