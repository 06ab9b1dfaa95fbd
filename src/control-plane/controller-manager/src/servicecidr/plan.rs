//! Decides whether a ServiceCIDR is usable, and whether it is still needed.

use std::{net::IpAddr, sync::Arc};

use apimachinery::cidr::{self, IpNet};
use cluster_network::{ClusterNetwork, service_cidrs::UnusableCidr};
use jiff::Timestamp;
use k8s_openapi::{
    api::networking::v1::ServiceCIDR,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};

/// The condition message while a ServiceCIDR's deletion is blocked.
pub const STILL_USED: &str =
    "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";

/// The action to take on a ServiceCIDR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// It is not being deleted.
    Keep,
    /// It is not being deleted, but cannot work in this cluster.
    Report(UnusableCidr),
    /// It is terminating, but an IPAddress still depends on it.
    Wait,
    /// It is terminating and unused, so its finalizer can be removed.
    Release,
}

/// Returns the action for a ServiceCIDR. `used` holds all allocated Service IPs.
pub fn plan<'a>(
    network: &ClusterNetwork,
    service_cidr: &ServiceCIDR,
    all: &[Arc<ServiceCIDR>],
    used: impl Iterator<Item = &'a str>,
) -> Step {
    if service_cidr.metadata.deletion_timestamp.is_none() {
        return network.usable_service_cidrs(blocks(service_cidr)).map_or_else(Step::Report, |_| Step::Keep);
    }

    let own = blocks(service_cidr);
    let others = all.iter().filter(|other| {
        other.metadata.deletion_timestamp.is_none() && other.metadata.name != service_cidr.metadata.name
    });
    let others: Vec<IpNet> =
        others.flat_map(|other| network.usable_service_cidrs(blocks(other)).unwrap_or_default()).collect();
    // An IP that another usable ServiceCIDR also covers does not depend on this one.
    let needs = |address: IpAddr| {
        own.iter().any(|block| block.contains(&address)) && !others.iter().any(|block| block.contains(&address))
    };
    if used.filter_map(|name| name.parse().ok()).any(needs) { Step::Wait } else { Step::Release }
}

/// Returns the conditions with `Ready` updated, or `None` if it is unchanged.
pub fn conditions(
    service_cidr: &ServiceCIDR,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Option<Vec<Condition>> {
    let current = service_cidr.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let mut conditions = current.clone();
    let found = conditions.iter_mut().find(|condition| condition.type_ == "Ready");
    let since = found.as_ref().filter(|found| found.status == status).map(|found| found.last_transition_time.clone());
    let ready = Condition {
        type_: "Ready".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: since.unwrap_or(Time(now)),
        observed_generation: None,
    };
    match found {
        Some(found) => *found = ready,
        None => conditions.push(ready),
    }
    (conditions != current).then_some(conditions)
}

fn blocks(service_cidr: &ServiceCIDR) -> Vec<IpNet> {
    let texts = service_cidr.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    texts.filter_map(|text| cidr::parse(text)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn network() -> ClusterNetwork {
        let cidr = |text| cidr::parse_v4(text).expect("a CIDR").into();
        ClusterNetwork {
            pods: cidr("10.32.0.0/12"),
            services: cidr("10.96.0.0/16"),
            backend: cluster_network::Backend::Auto,
        }
    }

    fn service_cidr(name: &str, cidrs: &[&str], terminating: bool) -> Arc<ServiceCIDR> {
        let mut service_cidr = json!({"metadata": {"name": name}, "spec": {"cidrs": cidrs}});
        if terminating {
            service_cidr["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        Arc::new(from_value(service_cidr).expect("a range"))
    }

    #[test]
    fn deletion_waits_for_ips_not_covered_by_another_cidr() {
        let terminating = service_cidr("a", &["10.0.0.0/24", "fd00::/112"], true);
        let step = |others: &[Arc<ServiceCIDR>], used: &[&str]| {
            let all: Vec<_> = others.iter().cloned().chain([terminating.clone()]).collect();
            plan(&network(), &terminating, &all, used.iter().copied())
        };
        assert_eq!(
            plan(&network(), &service_cidr("a", &["10.0.0.0/24"], false), &[], ["10.0.0.1"].into_iter()),
            Step::Keep
        );
        assert_eq!(step(&[], &[]), Step::Release);
        assert_eq!(step(&[], &["10.0.1.1", "fd01::1", "nonsense"]), Step::Release);
        assert_eq!(step(&[], &["10.0.0.7"]), Step::Wait);
        assert_eq!(step(&[], &["fd00::7"]), Step::Wait);
        assert_eq!(step(&[service_cidr("b", &["10.0.0.0/16"], false)], &["10.0.0.7"]), Step::Release);

        assert_eq!(
            step(&[service_cidr("b", &["10.0.0.0/16"], true)], &["10.0.0.7"]),
            Step::Wait,
            "the other CIDR is terminating too"
        );
        assert_eq!(step(&[service_cidr("b", &["10.0.0.0/29"], false)], &["10.0.0.7"]), Step::Release);
        assert_eq!(step(&[service_cidr("b", &["10.0.0.0/29"], false)], &["10.0.0.9"]), Step::Wait);
        assert_eq!(
            step(&[service_cidr("b", &["0.0.0.0/0"], false)], &["10.0.0.9"]),
            Step::Wait,
            "the other CIDR is unusable"
        );
    }

    #[test]
    fn ready_condition_is_written_once_and_keeps_transition_time() {
        let now = |second: i64| Timestamp::from_second(second).expect("a small number");
        let mut service_cidr = ServiceCIDR::clone(&service_cidr("a", &["10.0.0.0/24"], false));
        let first = conditions(&service_cidr, "True", "", "m", now(1)).expect("a new condition");
        service_cidr.status.get_or_insert_default().conditions = Some(first);
        assert_eq!(conditions(&service_cidr, "True", "", "m", now(2)), None);
        let other = conditions(&service_cidr, "True", "", "n", now(2)).expect("a changed message");
        assert_eq!(other[0].last_transition_time, Time(now(1)));
        let flipped = conditions(&service_cidr, "False", "Terminating", "n", now(2)).expect("a changed status");
        assert_eq!((flipped.len(), &flipped[0].last_transition_time), (1, &Time(now(2))));
    }

    #[test]
    fn cidr_that_overlaps_the_pod_cidr_is_reported() {
        let step = plan(&network(), &service_cidr("a", &["10.32.0.0/24"], false), &[], std::iter::empty());
        assert!(matches!(step, Step::Report(UnusableCidr::PodCidr(..))), "{step:?}");
    }
}
