//! Whom a load balancer's address answers (`spec.loadBalancerSourceRanges`).

use std::net::IpAddr;

use apimachinery::cidr::{self, IpNet};
use k8s_openapi::api::core::v1::Service;

/// Where the ranges stood before there was a field for them.
const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Those who are answered: everybody, or who is in one of these ranges.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sources(Option<Vec<IpNet>>);

impl Sources {
    /// What a Service says.
    pub fn of(service: &Service) -> Self {
        let ranges = service.spec.as_ref().and_then(|spec| spec.load_balancer_source_ranges.as_deref());
        let before = || service.metadata.annotations.as_ref()?.get(ANNOTATION).filter(|text| !text.trim().is_empty());
        let texts: Vec<&str> = match ranges {
            Some(ranges) if !ranges.is_empty() => ranges.iter().map(String::as_str).collect(),
            _ => before().map(|text| text.split(',').collect()).unwrap_or_default(),
        };
        // What is no range lets nobody in.
        Self((!texts.is_empty()).then(|| texts.into_iter().filter_map(|text| cidr::parse(text.trim())).collect()))
    }

    /// Whether `client` is answered.
    pub fn admit(&self, client: IpAddr) -> bool {
        self.0.as_ref().is_none_or(|blocks| blocks.iter().any(|block| block.contains(&client)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_those_in_a_range_are_admitted() {
        let admits = |ranges: &[&str], annotation: &str, client: &str| {
            let annotations = json!({ANNOTATION: annotation});
            let service =
                json!({"metadata": {"annotations": annotations}, "spec": {"loadBalancerSourceRanges": ranges}});
            let sources = Sources::of(&from_value(service).expect("a Service"));
            sources.admit(client.parse().expect("an address"))
        };

        for (ranges, annotation, client, admitted) in [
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
            assert_eq!(admits(ranges, annotation, client), admitted, "{ranges:?} {annotation:?} {client}");
        }
    }
}
