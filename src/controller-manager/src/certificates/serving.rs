//! Whether a kubelet's serving certificate is approved by itself: asked for by the node, for names that are the node's own.
//!
//! Kubernetes leaves these requests to a person, because it does not know which addresses a machine has. Here a node says
//! its addresses in its status, which nobody but itself may write; a name under which the API is reached is never a node's.
//! One authority signs for both, so with such a certificate a node could take the token of a server that joins.

use std::net::IpAddr;

use k8s_openapi::api::{certificates::v1::CertificateSigningRequest, core::v1::Node};

use super::plan::{self, KUBELET_SERVING, Subject};

/// Names under which clients look for the API server.
const OF_THE_API: &[&str] = &["kubernetes", "localhost"];

/// The permission that lets the request through, with what is said then; `api` are the addresses of the Service `kubernetes`.
pub fn permission(
    csr: &CertificateSigningRequest,
    subject: &Subject,
    node: Option<&Node>,
    api: &[IpAddr],
) -> Option<(&'static str, &'static str)> {
    let own = csr.spec.username.as_deref() == Some(&subject.common_name);
    let ours = csr.spec.signer_name == KUBELET_SERVING && plan::check(csr, subject).is_ok();
    let known = hosts(node?);
    let own_names = subject.hosts.iter().all(|host| known.contains(&host.as_str()) && !is_of_the_api(host, api));
    (own && ours && own_names)
        .then_some(("selfnodeserver", "Auto approving kubelet serving certificate for the node's own names."))
}

/// The names and addresses of a node.
pub fn hosts(node: &Node) -> Vec<&str> {
    let addresses = node.status.as_ref().and_then(|status| status.addresses.as_deref()).unwrap_or_default();
    let name = node.metadata.name.as_deref();
    name.into_iter().chain(addresses.iter().map(|address| address.address.as_str())).collect()
}

/// Whether a request may still be waiting for its node.
pub fn is_waiting(csr: &CertificateSigningRequest) -> bool {
    csr.spec.signer_name == KUBELET_SERVING && !plan::has(csr, "Approved") && !plan::has(csr, "Denied")
}

/// As clients compare: names in any case and by wildcards (RFC 9525, 6.3), an IPv4 address also as one of IPv6.
fn is_of_the_api(host: &str, api: &[IpAddr]) -> bool {
    let first_label = host.split('.').next().unwrap_or_default();
    host.contains('*')
        || OF_THE_API.iter().any(|name| name.eq_ignore_ascii_case(first_label))
        || host.parse().is_ok_and(|address: IpAddr| api.contains(&address.to_canonical()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_serves_under_its_own_names_and_no_others() {
        let of_the_api = ["kubernetes.default", "Kubernetes", "*.default.svc", "10.96.0.1", "::ffff:10.96.0.1"];
        let said = ["10.0.0.7", "kubernetes-1"].iter().chain(&of_the_api);
        let addresses: Vec<_> = said.map(|host| json!({"type": "Hostname", "address": host})).collect();
        let node = json!({"metadata": {"name": "n"}, "status": {"addresses": addresses}});
        let (node, api): (Node, _) = (serde_json::from_value(node).expect("a node"), [IpAddr::from([10, 96, 0, 1])]);
        let csr = |user: &str| -> CertificateSigningRequest {
            serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": {"signerName": KUBELET_SERVING,
                "usages": ["digital signature", "server auth"], "request": "", "username": user}}))
            .expect("a request")
        };
        let asks = |hosts: &[&str]| Subject {
            common_name: "system:node:n".into(),
            organizations: vec!["system:nodes".into()],
            names: [hosts.len(), 0, 0, 0],
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        };
        for (user, hosts, wanted) in [
            ("system:node:n", &["n", "10.0.0.7", "kubernetes-1"][..], true),
            ("system:node:m", &["n"], false),
            ("system:node:n", &["n", "10.0.0.8"], false),
            ("system:node:n", &[], false),
        ] {
            assert_eq!(permission(&csr(user), &asks(hosts), Some(&node), &api).is_some(), wanted, "{user} {hosts:?}");
        }
        for host in of_the_api {
            assert!(permission(&csr("system:node:n"), &asks(&["n", host]), Some(&node), &api).is_none(), "{host}");
        }
        assert!(permission(&csr("system:node:n"), &asks(&["n"]), None, &api).is_none(), "the node is not there yet");
    }
}
