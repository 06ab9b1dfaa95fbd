//! The PVC and the Secrets of each PersistentVolume, for the Node authorizer.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{PersistentVolumeSpec, SecretReference};
use serde::Deserialize;

/// An index of the bound PersistentVolumes.
#[derive(Debug, Default)]
pub struct VolumeGraph(HashMap<String, BoundVolume>);

#[derive(Debug)]
struct BoundVolume {
    claim: NamespacedName,
    secrets: Vec<NamespacedName>,
}

type NamespacedName = (String, String);

#[derive(Deserialize)]
struct EncodedVolume {
    spec: PersistentVolumeSpec,
}

impl VolumeGraph {
    /// Adds or replaces a PersistentVolume, given as JSON. One that fails to decode references nothing.
    pub fn insert(&mut self, name: &str, json: &[u8]) {
        let bound = serde_json::from_slice(json).ok().and_then(|EncodedVolume { spec }| {
            let claim = spec.claim_ref.clone()?;
            let claim = (claim.namespace?, claim.name?);
            Some(BoundVolume { secrets: node_secrets(spec, &claim.0), claim })
        });
        match bound {
            Some(bound) => drop(self.0.insert(name.to_owned(), bound)),
            None => self.remove(name),
        }
    }

    /// Removes a PersistentVolume, if it is present.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Returns the namespace and name of the PVC that the volume is bound to.
    pub fn claim_of(&self, volume: &str) -> Option<NamespacedName> {
        self.0.get(volume).map(|volume| volume.claim.clone())
    }

    /// Returns the PVCs of the volumes that need this Secret on the node. It scans all volumes.
    pub fn claims_using_secret(&self, namespace: &str, name: &str) -> Vec<NamespacedName> {
        let uses = |volume: &&BoundVolume| volume.secrets.iter().any(|own| own.0 == namespace && own.1 == name);
        self.0.values().filter(uses).map(|volume| volume.claim.clone()).collect()
    }
}

/// Returns the Secrets that a kubelet needs to mount the volume. Those of a CSI controller are not among them.
fn node_secrets(spec: PersistentVolumeSpec, claim_namespace: &str) -> Vec<NamespacedName> {
    let csi = spec.csi.unwrap_or_default();
    let references = [
        csi.node_stage_secret_ref,
        csi.node_publish_secret_ref,
        csi.node_expand_secret_ref,
        spec.azure_file
            .map(|source| SecretReference { name: Some(source.secret_name), namespace: source.secret_namespace }),
        spec.cephfs.and_then(|source| source.secret_ref),
        spec.cinder.and_then(|source| source.secret_ref),
        spec.flex_volume.and_then(|source| source.secret_ref),
        spec.iscsi.and_then(|source| source.secret_ref),
        spec.rbd.and_then(|source| source.secret_ref),
        spec.scale_io.map(|source| source.secret_ref),
        spec.storageos
            .and_then(|source| source.secret_ref)
            .map(|secret| SecretReference { name: secret.name, namespace: secret.namespace }),
    ];

    let resolve = |secret: SecretReference| {
        let namespace = secret.namespace.filter(|namespace| !namespace.is_empty());
        Some((namespace.unwrap_or_else(|| claim_namespace.to_owned()), secret.name?))
    };
    references.into_iter().flatten().filter_map(resolve).collect()
}
