//! The RBAC objects that let the Pods of a version run its images from another namespace's repository.
//!
//! A publisher is an administrator of the site, and does not always choose the repository: a copy of a public image is stored in
//! that of the channel.

use std::collections::BTreeMap;

use component_helpers::cluster_registry::NamespacedRepository;
use serde_json::{Value, json};

use crate::{Manifest, images};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Returns a ClusterRole and its binding for each such repository and each namespace that uses it. The repository's own
/// namespace need not exist at the site.
pub fn of(channel: &str, objects: &[Manifest]) -> Vec<Manifest> {
    let mut uses = BTreeMap::new();
    for manifest in objects {
        let namespace = manifest.namespace.as_deref().unwrap_or("default");
        for image in images::references(&mut manifest.object.clone()) {
            if let Some(repository) = NamespacedRepository::of(image).filter(|it| it.namespace != namespace) {
                uses.insert((namespace, repository.name.to_owned()), &manifest.file);
            }
        }
    }

    let mut grants = Vec::new();
    for ((namespace, repository), file) in uses {
        let name = format!("coracle:channel:{channel}:{namespace}:{repository}").replace('/', ":");
        let manifest = |kind: &str, mut object: Value| {
            let api_version = format!("{RBAC_GROUP}/v1");
            object["apiVersion"] = api_version.as_str().into();
            object["kind"] = kind.into();
            object["metadata"] = json!({"name": name});
            Manifest {
                file: file.clone(),
                api_version,
                kind: kind.to_owned(),
                namespace: None,
                name: name.clone(),
                object,
                fallback: None,
            }
        };

        let rule = json!({
            "apiGroups": ["registry.coracle.dev"], "resources": ["repositories"], "resourceNames": [repository], "verbs": ["get"],
        });
        let role = json!({"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": name});
        let accounts =
            json!({"apiGroup": RBAC_GROUP, "kind": "Group", "name": format!("system:serviceaccounts:{namespace}")});
        grants.push(manifest("ClusterRole", json!({"rules": [rule]})));
        grants.push(manifest("ClusterRoleBinding", json!({"roleRef": role, "subjects": [accounts]})));
    }
    grants
}
