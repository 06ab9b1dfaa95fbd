//! Finds the Pods of a Service and the Services of a Pod through indexes, in time proportional to the result.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::selectors::{LabelSelector, Operator};
use k8s_openapi::api::core::v1::{Pod, Service};

use super::plan::selects;
use crate::framework::{Informer, labels_of};

/// Index of Pods by each of their labels.
const BY_LABEL: &str = "label";
/// Index of Services by the first label of their selector.
const BY_SELECTOR: &str = "selector";

/// Adds the indexes that the other functions use.
pub fn add_indexes(pods: &Informer<Pod>, services: &Informer<Service>) {
    pods.add_index(BY_LABEL, |pod| terms(pod.metadata.namespace.as_deref(), Some(labels_of(pod))).collect());
    services.add_index(BY_SELECTOR, |service| selector_terms(service).take(1).collect());
}

/// Returns the Pods that `service` selects, sorted by name.
pub fn pods_of(service: &Service, pods: &Informer<Pod>) -> Vec<Arc<Pod>> {
    let rarest = selector_terms(service).min_by_key(|term| pods.count_by_index(BY_LABEL, term));
    let mut selected = rarest.map(|term| pods.by_index(BY_LABEL, &term)).unwrap_or_default();
    selected.retain(|pod| selects(service, pod));
    selected
}

/// Returns the Pods that match `selector`. Only a selector without an equality scans the namespace.
pub fn pods_matching(namespace: &str, selector: &LabelSelector, pods: &Informer<Pod>) -> Vec<Arc<Pod>> {
    let equalities = selector.requirements().iter().filter(|one| one.operator == Operator::Equals);
    let labels = equalities.filter_map(|one| Some((one.key.clone(), one.values.first()?.clone()))).collect();
    let rarest = terms(Some(namespace), Some(&labels)).min_by_key(|term| pods.count_by_index(BY_LABEL, term));

    let mut selected = rarest.map_or_else(|| pods.in_namespace(namespace), |term| pods.by_index(BY_LABEL, &term));
    selected.retain(|pod| selector.matches(labels_of(&**pod)));
    selected
}

/// Returns the Services that select `pod`.
pub fn services_of(pod: &Pod, services: &Informer<Service>) -> impl Iterator<Item = Arc<Service>> {
    let terms = terms(pod.metadata.namespace.as_deref(), Some(labels_of(pod)));
    terms.flat_map(|term| services.by_index(BY_SELECTOR, &term)).filter(|service| selects(service, pod))
}

fn selector_terms(service: &Service) -> impl Iterator<Item = String> {
    terms(service.metadata.namespace.as_deref(), service.spec.as_ref().and_then(|spec| spec.selector.as_ref()))
}

fn terms(namespace: Option<&str>, labels: Option<&BTreeMap<String, String>>) -> impl Iterator<Item = String> {
    labels.into_iter().flatten().map(move |(key, value)| [namespace.unwrap_or_default(), "/", key, "=", value].concat())
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::{btree_map, vec},
        prelude::*,
    };
    use serde_json::{from_value, json};

    use super::*;

    fn objects() -> impl Strategy<Value = Vec<(u8, u8, BTreeMap<String, String>)>> {
        let labels =
            btree_map((0..3).prop_map(|key| format!("k{key}")), (0..2).prop_map(|value| format!("v{value}")), 0..3);
        vec((0..2_u8, 0..5_u8, labels), 0..20)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn indexes_agree_with_a_scan(pod_writes in objects(), service_writes in objects()) {
            let (pods, services) = (Informer::<Pod>::new(), Informer::<Service>::new());
            add_indexes(&pods, &services);
            for (version, (namespace, name, labels)) in (1..).zip(pod_writes) {
                let metadata = json!({"namespace": namespace.to_string(), "name": name.to_string(),
                    "resourceVersion": format!("{version}"), "labels": labels});
                pods.observe_write(from_value::<Pod>(json!({"metadata": metadata})).unwrap());
            }
            for (version, (namespace, name, labels)) in (1..).zip(service_writes) {
                let metadata = json!({"namespace": namespace.to_string(), "name": name.to_string(),
                    "resourceVersion": format!("{version}")});
                services.observe_write(from_value::<Service>(json!({"metadata": metadata, "spec": {"selector": labels}})).unwrap());
            }

            for service in services.list() {
                for pod in pods.list() {
                    let expected = service.metadata.namespace == pod.metadata.namespace && selects(&service, &pod);
                    prop_assert_eq!(pods_of(&service, &pods).contains(&pod), expected);
                    prop_assert_eq!(services_of(&pod, &services).filter(|found| *found == service).count(), usize::from(expected));
                }
            }
        }
    }
}
