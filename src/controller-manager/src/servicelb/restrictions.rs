//! The annotations with which other load balancers keep a Service private. The built-in one would serve it to everyone who can
//! reach a node.

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

/// The annotation that predates `spec.loadBalancerSourceRanges`.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Endings of keys, in lower case. One often covers several providers.
const RESTRICTIONS: &[&str] = &[
    // Private addresses
    "load-balancer-internal",
    "internal-load-balancer",
    "internal-load-balancer-vpc",
    "loadbalancer-internal",
    "network-load-balancer.oraclecloud.com/internal",
    "scw-loadbalancer-private",
    "hetzner.cloud/disable-public-network",
    "qcloud-loadbalancer-internal-subnetid",
    // Firewalls
    "aws-load-balancer-security-groups",
    "aws-load-balancer-security-group-prefix-lists",
    "azure-allowed-ip-ranges",
    "azure-allowed-service-tags",
    "do-loadbalancer-allow-rules",
    "do-loadbalancer-deny-rules",
    "linode-loadbalancer-firewall-acl",
    "linode-loadbalancer-firewall-id",
    "vultr-loadbalancer-firewall-rules",
    "cloud-loadbalancer-acl-id",
];

/// Endings of keys that select a private address only with one value.
const RESTRICTING_VALUES: &[(&str, &str)] = &[
    ("aws-load-balancer-scheme", "internal"),
    ("/load-balancer-type", "internal"),
    ("do-loadbalancer-network", "internal"),
    ("cloud-loadbalancer-address-type", "intranet"),
    ("ibm-load-balancer-cloud-provider-ip-type", "private"),
];

/// Returns the key of an annotation that restricts a Service's clients, unless source ranges replace it.
pub fn unenforceable(service: &Service) -> Option<&str> {
    let ranges = service.spec.as_ref().and_then(|spec| spec.load_balancer_source_ranges.as_deref()).unwrap_or_default();
    let annotations = service.annotations();
    if !ranges.is_empty() || annotations.get(SOURCE_RANGES).is_some_and(|list| !list.trim().is_empty()) {
        return None;
    }
    annotations.iter().find(|(key, value)| is_restriction(key, value)).map(|(key, _)| key.as_str())
}

fn is_restriction(key: &str, value: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let value = value.trim().to_ascii_lowercase();
    let is_enabled = !matches!(value.as_str(), "" | "false");
    (is_enabled && RESTRICTIONS.iter().any(|ending| key.ends_with(ending)))
        || RESTRICTING_VALUES.iter().any(|(ending, restricting)| key.ends_with(ending) && value == *restricting)
}
