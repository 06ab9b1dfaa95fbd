//! The client filter of a load balancer, `spec.loadBalancerSourceRanges`.

use std::net::IpAddr;

use apimachinery::cidr::{self, IpNet};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

/// The annotation that predates the field.
const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The CIDRs of the allowed clients. The default allows all clients.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceRanges(Option<Vec<IpNet>>);

impl SourceRanges {
    /// An invalid CIDR allows no client.
    pub fn of(service: &Service) -> Self {
        let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_source_ranges.as_deref());
        let annotation = service.annotations().get(ANNOTATION).filter(|list| !list.trim().is_empty());
        let ranges: Vec<&str> = match (field, annotation) {
            (Some(ranges), _) if !ranges.is_empty() => ranges.iter().map(String::as_str).collect(),
            (_, Some(list)) => list.split(',').collect(),
            (_, None) => return Self(None),
        };

        Self(Some(ranges.into_iter().filter_map(|range| cidr::parse(range.trim())).collect()))
    }

    /// Also allows `client`.
    pub fn with(&self, client: IpAddr) -> Self {
        Self(self.cidrs().map(|cidrs| [cidrs, &[client.into()]].concat()))
    }

    pub fn allows(&self, client: IpAddr) -> bool {
        self.cidrs().is_none_or(|cidrs| cidrs.iter().any(|cidr| cidr.contains(&client)))
    }

    /// `None` if all clients are allowed.
    pub fn cidrs(&self) -> Option<&[IpNet]> {
        self.0.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn ranges(field: &[&str], annotation: &str) -> SourceRanges {
        let metadata = json!({"annotations": {ANNOTATION: annotation}});
        let service = json!({"metadata": metadata, "spec": {"loadBalancerSourceRanges": field}});
        SourceRanges::of(&from_value(service).expect("a Service"))
    }

    #[test]
    fn only_clients_in_a_range_are_allowed() {
        for (field, annotation, client, is_allowed) in [
            (&[][..], "", "10.1.2.3", true),
            (&["10.1.0.0/16"], "", "10.1.2.3", true),
            (&["10.1.0.0/16"], "", "10.2.2.3", false),
            (&["10.1.0.0/16", "10.2.2.3/32"], "", "10.2.2.3", true),
            (&["0.0.0.0/0"], "", "10.2.2.3", true),
            (&["fd00::/8"], "", "fd00::1", true),
            (&["fd00::/8"], "", "10.2.2.3", false),
            (&[], "10.1.0.0/16, 10.3.0.0/16", "10.3.0.1", true),
            (&[], "10.1.0.0/16, 10.3.0.0/16", "10.2.0.1", false),
            (&["10.1.0.0/16"], "10.3.0.0/16", "10.3.0.1", false),
            (&["nonsense"], "", "10.3.0.1", false),
        ] {
            let allows = ranges(field, annotation).allows(client.parse().expect("an IP"));
            assert_eq!(allows, is_allowed, "{field:?} {annotation:?} {client}");
        }
    }
}
