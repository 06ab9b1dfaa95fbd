//! Field managers, which let channels share an object. Each sets its own fields, and none changes a field of another.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::{
    Api, ResourceExt,
    api::{DynamicObject, Patch, PatchParams},
};
use manifest_file::Manifest;
use serde_json::{Value, json};

use crate::inventory::MANAGER;

/// The start of the field manager of every channel.
pub const CHANNEL_MANAGER_PREFIX: &str = "coracle-channel-";
/// The API server's limit.
const MANAGER_CHARS_MAX: usize = 128;

/// The field manager of a set of manifests.
pub struct Owner {
    pub manager: String,
    /// The channels whose fields it must not take.
    peers: Vec<String>,
    /// The objects of the peers' latest versions, with the name of each peer.
    pub peer_targets: Vec<(String, Manifest)>,
}

impl Owner {
    pub fn directory() -> Self {
        Self { manager: MANAGER.to_owned(), peers: Vec::new(), peer_targets: Vec::new() }
    }

    /// `channels` may include `name`.
    pub fn channel(name: &str, mut channels: Vec<String>) -> Self {
        channels.retain(|channel| channel != name);
        Self { manager: channel_manager(name), peers: channels, peer_targets: Vec::new() }
    }

    pub fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    pub fn manages(&self, object: &DynamicObject) -> bool {
        has_manager(object, &self.manager)
    }

    pub fn shares(&self, object: &DynamicObject) -> bool {
        self.peers.iter().any(|peer| has_manager(object, &channel_manager(peer)))
    }

    /// Returns a peer and its field, if the apply of `manifest` has failed because of them. A peer whose latest version agrees with
    /// `manifest` does not count, or else two channels could never change a value that they share.
    pub fn conflict(&self, error: &kube::Error, manifest: &Manifest) -> Option<(String, String)> {
        let kube::Error::Api(status) = error else { return None };
        status.details.as_ref()?.causes.iter().find_map(|cause| {
            // The response names the manager only in the message.
            let peer =
                self.peers.iter().find(|peer| cause.message.contains(&format!("{:?}", channel_manager(peer))))?;
            (!self.agrees(peer, manifest)).then(|| (peer.clone(), cause.field.clone()))
        })
    }

    fn agrees(&self, peer: &str, manifest: &Manifest) -> bool {
        let namespace = |it: &Manifest| it.namespace.clone().unwrap_or_else(|| "default".to_owned());
        self.peer_targets.iter().any(|(name, target)| {
            name == peer
                && (&target.kind, &target.name, namespace(target))
                    == (&manifest.kind, &manifest.name, namespace(manifest))
                && are_compatible(&target.object, &manifest.object)
        })
    }

    /// Gives up the fields of an object, and keeps their values.
    pub async fn release(&self, api: &Api<DynamicObject>, mut object: DynamicObject) -> kube::Result<()> {
        let name = object.name_any();
        loop {
            let mut entries = object.managed_fields().to_vec();
            entries.retain(|entry| entry.manager.as_ref() != Some(&self.manager));
            // The API server ignores an empty list, and clears the field for this one.
            if entries.is_empty() {
                entries.push(ManagedFieldsEntry::default());
            }

            let patch = json!({"metadata": {"resourceVersion": object.resource_version(), "managedFields": entries}});
            match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Err(kube::Error::Api(status)) if status.code == 409 => object = api.get(&name).await?,
                result => return result.map(drop),
            }
        }
    }
}

/// Whether no field has different values in the two.
fn are_compatible(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            one.iter().all(|(key, value)| other.get(key).is_none_or(|it| are_compatible(value, it)))
        }
        _ => one == other,
    }
}

fn channel_manager(name: &str) -> String {
    let manager = format!("{CHANNEL_MANAGER_PREFIX}{name}");
    format!("{manager:.MANAGER_CHARS_MAX$}")
}

fn has_manager(object: &DynamicObject, manager: &str) -> bool {
    object.managed_fields().iter().any(|entry| entry.manager.as_deref() == Some(manager))
}
