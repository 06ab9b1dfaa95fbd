//! Builds the ConfigMap that holds the cluster's CA certificate.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{ConfigMap, Namespace},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::serviceaccount::plan::is_active;

/// The ConfigMap from which Pods read the CA certificate.
pub const NAME: &str = "kube-root-ca.crt";
const KEY: &str = "ca.crt";
const DESCRIPTION: (&str, &str) = (
    "kubernetes.io/description",
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the internal service \
     IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.",
);

/// Returns the ConfigMap to write, or `None` if it is up to date or the namespace is terminating.
pub fn plan(namespace: &Namespace, existing: Option<&ConfigMap>, root_ca: &str) -> Option<ConfigMap> {
    if !is_active(namespace) {
        return None;
    }

    let data = BTreeMap::from([(KEY.to_owned(), root_ca.to_owned())]);
    let has_description = |map: &ConfigMap| {
        map.metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(DESCRIPTION.0))
            .is_some_and(|text| text == DESCRIPTION.1)
    };
    if existing.is_some_and(|existing| existing.data.as_ref() == Some(&data) && has_description(existing)) {
        return None;
    }

    let mut map = existing.cloned().unwrap_or_else(|| ConfigMap {
        metadata: ObjectMeta {
            name: Some(NAME.to_owned()),
            namespace: namespace.metadata.name.clone(),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    });
    map.data = Some(data);
    map.metadata.annotations.get_or_insert_default().insert(DESCRIPTION.0.to_owned(), DESCRIPTION.1.to_owned());
    Some(map)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn modified_ca_certificate_is_restored() {
        let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": "n"}})).expect("a namespace");
        let created = plan(&namespace, None, "PEM").expect("a create");
        assert_eq!(plan(&namespace, Some(&created), "PEM"), None);
        let mut changed = created.clone();
        changed.data.as_mut().expect("data").insert("ca.crt".to_owned(), "other".to_owned());
        changed.metadata.labels = Some(BTreeMap::from([("kept".to_owned(), "1".to_owned())]));
        let restored = plan(&namespace, Some(&changed), "PEM").expect("an update");
        assert_eq!((restored.data, restored.metadata.labels), (created.data, changed.metadata.labels));
    }
}
