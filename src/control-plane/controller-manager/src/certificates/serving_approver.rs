//! Auto-approval of kubelet serving CSRs. A node may request a certificate only for its own names and addresses.
//!
//! Kubernetes leaves these CSRs to an administrator, because it cannot verify a node's addresses. Coracle trusts the
//! addresses in the Node object, which no other node may write, but never approves a name or IP of the API server.
//! The same CA signs both kinds of certificate, so a node could otherwise impersonate the API server and steal a
//! joining server's token.

use std::net::IpAddr;

use cluster_network::node_ips;
use k8s_openapi::api::{certificates::v1::CertificateSigningRequest, core::v1::Node};

use super::plan::{self, KUBELET_SERVING, Subject};

/// First DNS labels of the names that clients use for the API server.
const API_SERVER_NAMES: &[&str] = &["kubernetes", "localhost"];

/// Returns the subresource that authorizes auto-approval and the approval message. `api` holds the cluster IPs of the
/// `kubernetes` Service.
pub fn permission(
    csr: &CertificateSigningRequest,
    subject: &Subject,
    node: Option<&Node>,
    api: &[IpAddr],
) -> Option<(&'static str, &'static str)> {
    let is_self = csr.spec.username.as_deref() == Some(&subject.common_name);
    let is_valid = csr.spec.signer_name == KUBELET_SERVING && plan::validate(csr, subject).is_ok();
    let node_hosts = hosts(node?);
    let own_names =
        subject.hosts.iter().all(|host| node_hosts.contains(&host.as_str()) && !matches_api_server(host, api));
    (is_self && is_valid && own_names)
        .then_some(("selfnodeserver", "Auto approving kubelet serving certificate for the node's own names."))
}

/// Returns the node's name and addresses.
pub fn hosts(node: &Node) -> Vec<&str> {
    let name = node.metadata.name.as_deref();
    name.into_iter().chain(node_ips::serving_hosts(node)).collect()
}

/// Returns whether this is a serving CSR that is neither approved nor denied.
pub fn is_pending(csr: &CertificateSigningRequest) -> bool {
    csr.spec.signer_name == KUBELET_SERVING
        && !plan::has_condition(csr, "Approved")
        && !plan::has_condition(csr, "Denied")
}

/// Returns whether a certificate for `host` could be valid for the API server. Like TLS clients, this ignores case and
/// accounts for wildcards (RFC 9525, section 6.3) and IPv4-mapped IPv6 addresses.
fn matches_api_server(host: &str, api: &[IpAddr]) -> bool {
    let first_label = host.split('.').next().unwrap_or_default();
    host.contains('*')
        || API_SERVER_NAMES.iter().any(|name| name.eq_ignore_ascii_case(first_label))
        || host.parse().is_ok_and(|address: IpAddr| api.contains(&address.to_canonical()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn serving_csr_is_approved_only_for_the_nodes_own_names() {
        let api_server_hosts = ["kubernetes.default", "Kubernetes", "*.default.svc", "10.96.0.1", "::ffff:10.96.0.1"];
        let reported = ["10.0.0.7", "kubernetes-1"].iter().chain(&api_server_hosts);
        let addresses: Vec<_> = reported.map(|host| json!({"type": "Hostname", "address": host})).collect();
        let node = json!({"metadata": {"name": "n"}, "status": {"addresses": addresses}});
        let node: Node = serde_json::from_value(node).expect("a node");
        let api = [IpAddr::from([10, 96, 0, 1])];
        let csr = |user: &str| -> CertificateSigningRequest {
            serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": {"signerName": KUBELET_SERVING,
                "usages": ["digital signature", "server auth"], "request": "", "username": user}}))
            .expect("a request")
        };

        let subject = |hosts: &[&str]| Subject {
            common_name: "system:node:n".into(),
            organizations: vec!["system:nodes".into()],
            san_counts: [hosts.len(), 0, 0, 0],
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        };

        for (user, hosts, expected) in [
            ("system:node:n", &["n", "10.0.0.7", "kubernetes-1"][..], true),
            ("system:node:m", &["n"], false),
            ("system:node:n", &["n", "10.0.0.8"], false),
            ("system:node:n", &[], false),
        ] {
            assert_eq!(
                permission(&csr(user), &subject(hosts), Some(&node), &api).is_some(),
                expected,
                "{user} {hosts:?}"
            );
        }

        for host in api_server_hosts {
            assert!(permission(&csr("system:node:n"), &subject(&["n", host]), Some(&node), &api).is_none(), "{host}");
        }
        assert!(
            permission(&csr("system:node:n"), &subject(&["n"]), None, &api).is_none(),
            "the Node does not exist yet"
        );
    }
}
