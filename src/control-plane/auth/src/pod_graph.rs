//! The objects that the Pods of each node reference (upstream: the Node authorizer's graph).

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash},
    sync::Arc,
};

use apimachinery::pod_spec;
use k8s_openapi::api::core::v1::{PodExtendedResourceClaimStatus, PodResourceClaimStatus, PodSpec};
use serde::Deserialize;
use serde_json::value::RawValue;

/// An index of the references from nodes to Secrets, ConfigMaps, PVCs, ResourceClaims and ServiceAccounts. The cost of
/// an update or a lookup does not depend on the number of Pods.
#[derive(Debug, Default)]
pub struct PodGraph {
    /// Pods by `namespace/name`.
    pods: HashMap<Box<str>, IndexedPod>,
    /// The number of references with each edge. Pods share the keys.
    edges: HashMap<Arc<Edge>, usize>,
}

#[derive(Debug)]
struct IndexedPod {
    /// Keyed hash of the encoded spec and the generated claims. Most updates change neither, and are not decoded.
    spec_hash: u64,
    edges: Box<[Arc<Edge>]>,
}

/// A reference from a node to an object.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Edge {
    node: Box<str>,
    resource: Box<str>,
    namespace: Box<str>,
    name: Box<str>,
}

impl Edge {
    fn new(node: &str, resource: &str, namespace: &str, name: &str) -> Self {
        Self { node: node.into(), resource: resource.into(), namespace: namespace.into(), name: name.into() }
    }
}

#[derive(Deserialize)]
struct EncodedPod<'a> {
    #[serde(borrow)]
    spec: &'a RawValue,
    #[serde(default)]
    metadata: Metadata,
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize)]
struct Metadata {
    annotations: Option<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "kubernetes.io/config.mirror")]
    mirror: Option<String>,
}

#[derive(Default, Deserialize)]
struct Status {
    #[serde(rename = "resourceClaimStatuses")]
    claims: Option<Vec<PodResourceClaimStatus>>,
    #[serde(rename = "extendedResourceClaimStatus")]
    extended_resources: Option<PodExtendedResourceClaimStatus>,
}

impl PodGraph {
    /// Adds or replaces a Pod, given as JSON. A Pod that fails to decode references nothing. Nor does a mirror Pod,
    /// because the node itself chose its contents.
    pub fn insert(&mut self, namespace: &str, name: &str, json: &[u8]) {
        let Ok(EncodedPod { spec, metadata, status }) = serde_json::from_slice(json) else {
            return self.remove(namespace, name);
        };
        if metadata.annotations.is_some_and(|annotations| annotations.mirror.is_some()) {
            return self.remove(namespace, name);
        }

        let key = key(namespace, name);
        let from_templates = status.claims.into_iter().flatten().filter_map(|claim| claim.resource_claim_name);
        let claims: Vec<_> =
            from_templates.chain(status.extended_resources.map(|claim| claim.resource_claim_name)).collect();
        let spec_hash = self.pods.hasher().hash_one((spec.get(), &claims));
        if self.pods.get(&*key).is_some_and(|pod| pod.spec_hash == spec_hash) {
            return;
        }

        self.remove(namespace, name);
        let Ok(spec) = serde_json::from_str::<PodSpec>(spec.get()) else { return };
        let Some(node) = spec.node_name.as_deref().filter(|node| !node.is_empty()) else { return };
        let mut edges = Vec::new();
        visit_references(name, &spec, |resource, name| {
            edges.push(self.add(Edge::new(node, resource, namespace, name)))
        });
        edges.extend(claims.iter().map(|claim| self.add(Edge::new(node, "resourceclaims", namespace, claim))));
        self.pods.insert(key.into(), IndexedPod { spec_hash, edges: edges.into() });
    }

    /// Removes a Pod, if it is present.
    pub fn remove(&mut self, namespace: &str, name: &str) {
        let Some(pod) = self.pods.remove(&*key(namespace, name)) else { return };
        for edge in pod.edges {
            match self.edges.get_mut(&edge) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.edges.remove(&edge);
                }
            }
        }

        shrink(&mut self.pods);
        shrink(&mut self.edges);
    }

    /// Returns whether a Pod on `node` references the object.
    pub fn references(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool {
        self.edges.contains_key(&Edge::new(node, resource, namespace, name))
    }

    fn add(&mut self, edge: Edge) -> Arc<Edge> {
        let edge = self.edges.get_key_value(&edge).map(|(shared, _)| shared.clone()).unwrap_or_else(|| Arc::new(edge));
        *self.edges.entry(edge.clone()).or_default() += 1;
        edge
    }
}

fn key(namespace: &str, name: &str) -> String {
    [namespace, "/", name].concat()
}

/// Releases the capacity of a map that is less than a quarter full.
fn shrink<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.len() < map.capacity() / 4 {
        map.shrink_to(map.len() * 2);
    }
}

/// Calls `visit` with the resource and name of each object that the Pod references.
fn visit_references(pod_name: &str, spec: &PodSpec, mut visit: impl FnMut(&str, &str)) {
    let account = spec.service_account_name.as_deref().filter(|account| !account.is_empty());
    visit("serviceaccounts", account.unwrap_or("default"));
    pod_spec::secret_names(spec).for_each(|name| visit("secrets", name));
    pod_spec::config_map_names(spec).for_each(|name| visit("configmaps", name));

    let claims = spec.resource_claims.iter().flatten();
    claims.filter_map(|claim| claim.resource_claim_name.as_deref()).for_each(|name| visit("resourceclaims", name));

    for volume in spec.volumes.iter().flatten() {
        if let Some(source) = &volume.persistent_volume_claim {
            visit("persistentvolumeclaims", &source.claim_name);
        }
        if volume.ephemeral.is_some() {
            visit("persistentvolumeclaims", &format!("{pod_name}-{}", volume.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use component_base::{Entropy, entropy::SeededEntropy};
    use serde_json::{Value, json};

    use super::*;

    fn insert(graph: &mut PodGraph, name: &str, spec: Value) {
        graph.insert("ns", name, json!({"spec": spec}).to_string().as_bytes());
    }

    #[test]
    fn pod_references_its_secrets_config_maps_and_claims() {
        let mut graph = PodGraph::default();
        let volumes = json!([{"name": "own", "ephemeral": {}}, {"secret": {"secretName": "keys"}},
            {"projected": {"sources": [{"configMap": {"name": "settings"}}]}}]);
        let containers = json!([{"env": [{"valueFrom": {"secretKeyRef": {"name": "word", "key": "k"}}}]}]);
        let spec = json!({"nodeName": "a", "imagePullSecrets": [{"name": "pull"}], "volumes": volumes, "containers": containers});
        insert(&mut graph, "p", spec);

        for (resource, name) in [
            ("secrets", "pull"),
            ("secrets", "keys"),
            ("secrets", "word"),
            ("configmaps", "settings"),
            ("persistentvolumeclaims", "p-own"),
            ("serviceaccounts", "default"),
        ] {
            assert!(graph.references("a", resource, "ns", name), "{resource} {name}");
            assert!(!graph.references("b", resource, "ns", name) && !graph.references("a", resource, "other", name));
        }
        assert!(!graph.references("a", "secrets", "ns", "settings"));
        assert!(!graph.references("a", "configmaps", "ns", "keys"));
    }

    #[test]
    fn generated_resource_claims_count_but_mirror_pods_do_not() {
        let mut graph = PodGraph::default();
        let mut pod = json!({"spec": {"nodeName": "a"}});
        graph.insert("ns", "p", pod.to_string().as_bytes());
        pod["status"] = json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu"}]});
        graph.insert("ns", "p", pod.to_string().as_bytes());
        assert!(graph.references("a", "resourceclaims", "ns", "p-gpu"));

        pod["status"]["extendedResourceClaimStatus"] =
            json!({"resourceClaimName": "p-extended", "requestMappings": []});
        graph.insert("ns", "p", pod.to_string().as_bytes());
        assert!(graph.references("a", "resourceclaims", "ns", "p-extended"));

        pod["metadata"] = json!({"annotations": {"kubernetes.io/config.mirror": ""}});
        graph.insert("ns", "p", pod.to_string().as_bytes());
        assert!(graph.edges.is_empty());
    }

    #[test]
    fn undecodable_pod_references_nothing() {
        let mut graph = PodGraph::default();
        insert(&mut graph, "p", json!({"nodeName": "a"}));
        insert(&mut graph, "p", json!({"nodeName": "a", "containers": 1}));
        assert!(!graph.references("a", "serviceaccounts", "ns", "default"));
    }

    #[test]
    fn graph_matches_a_scan_of_the_pods_after_random_changes() {
        let entropy = SeededEntropy::new(1);
        let mut graph = PodGraph::default();
        let mut pods = BTreeMap::new();
        let nodes = ["", "a", "b"];
        let secrets = ["x", "y", "z"];
        for _ in 0..1000 {
            let mut random = [0; 4];
            entropy.fill(&mut random);
            let [action, pod, node, secret] = random.map(usize::from);
            let name = format!("p{}", pod % 6);
            let node = nodes[node % 3];
            let secret = secrets[secret % 3];
            if action % 3 == 0 {
                graph.remove("ns", &name);
                pods.remove(&name);
            } else {
                let reference = json!({"name": secret});
                insert(&mut graph, &name, json!({"nodeName": node, "imagePullSecrets": [reference, reference]}));
                pods.insert(name, (node, secret));
            }

            for (node, secret) in nodes.into_iter().flat_map(|node| secrets.map(|secret| (node, secret))) {
                let expected = !node.is_empty() && pods.values().any(|pod| *pod == (node, secret));
                assert_eq!(graph.references(node, "secrets", "ns", secret), expected, "{node} {secret}");
            }
        }

        pods.keys().for_each(|name| graph.remove("ns", name));
        assert!(graph.pods.is_empty() && graph.edges.is_empty());
    }
}
