//! Applies manifests that are in memory, by the same rules as those of the directory.

use kube::{
    Api, Client,
    api::{DynamicObject, PatchParams},
};
use manifest_file::Manifest;
use sha2::{Digest, Sha256};

use crate::{
    directory::Scan,
    inventory::{Inventories, ObjectId},
    ownership::Owner,
    sync,
};

/// A named set of objects in the cluster, with its own inventory. Pruning keeps the objects that hold data.
pub struct Bundle {
    client: Client,
    inventories: Inventories,
    owner: Owner,
}

/// The objects that were not applied or pruned, with the reasons.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct BundleError(Vec<String>);

impl Bundle {
    /// Creates a handle. It neither changes a field that another of the bundles `peers` sets, nor prunes an object of one.
    pub fn new(client: Client, name: &str, peers: Vec<String>) -> Self {
        let inventories = Inventories::new(client.clone(), "channel", id(name));
        Self { client, inventories, owner: Owner::channel(name, peers) }
    }

    /// Lets the bundle change a peer's field if that peer's latest version has the same value. Each object has the name of its peer.
    pub fn set_peer_targets(&mut self, objects: Vec<(String, Manifest)>) {
        self.owner.peer_targets = objects;
    }

    /// Returns the name of its field manager.
    pub fn manager(&self) -> &str {
        &self.owner.manager
    }

    /// Adds or updates objects, in dependency order.
    ///
    /// # Errors
    /// Fails if an object is rejected. The others are applied nevertheless.
    pub async fn apply(&self, manifests: Vec<Manifest>) -> Result<(), BundleError> {
        self.sync(Scan { manifests, ..Scan::default() }, false).await
    }

    /// Like [`Self::apply`], and then prunes the bundle's other objects. Those `in_use` stay until a later call.
    ///
    /// # Errors
    /// Fails if an object is rejected or cannot be deleted.
    pub async fn replace(&self, manifests: Vec<Manifest>, in_use: Vec<ObjectId>) -> Result<(), BundleError> {
        self.sync(Scan { manifests, in_use, ..Scan::default() }, true).await
    }

    /// Returns the object that applying `manifest` would leave, which keeps the fields of other managers.
    ///
    /// # Errors
    /// Fails if the API server would reject it.
    pub async fn preview(&self, api: &Api<DynamicObject>, manifest: &Manifest) -> kube::Result<DynamicObject> {
        sync::patch(api, &PatchParams::apply(&self.owner.manager).force().dry_run(), manifest).await
    }

    /// Whether [`Self::replace`] would delete `object` if the manifests lacked it, and its kind held no data.
    pub fn would_prune(&self, object: &DynamicObject) -> bool {
        self.owner.manages(object) && !self.owner.shares(object) && !sync::opts_out(object)
    }

    async fn sync(&self, scan: Scan, may_prune: bool) -> Result<(), BundleError> {
        let report = sync::run(&self.client, &self.inventories, &self.owner, &[], scan, may_prune).await;
        for object in report.pruned {
            tracing::info!(object, "pruned an object");
        }

        let problems: Vec<_> = report.problems.into_iter().map(|problem| problem.message).collect();
        if problems.is_empty() { Ok(()) } else { Err(BundleError(problems)) }
    }
}

fn id(name: &str) -> u64 {
    let digest = Sha256::digest(name);
    u64::from_be_bytes(std::array::from_fn(|index| digest[index]))
}
