//! The Secrets of an app. Each content gets a Secret of its own, so a change starts a rollout, and a rollback finds the
//! old values.

use std::collections::{BTreeMap, BTreeSet};

use component_base::{Entropy, OsEntropy};
use k8s_openapi::{
    ByteString,
    api::{apps::v1::ReplicaSet, core::v1::Secret},
};
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::{
    manifests::APP_LABEL,
    objects::{delete_object, is_managed},
};

const SUFFIX_LENGTH: usize = 10;

/// A handle on the Secrets that `coracle run` created for one app.
pub struct Secrets {
    api: Api<Secret>,
    replica_sets: Api<ReplicaSet>,
    app: String,
}

impl Secrets {
    /// Creates a handle. It sends no request.
    pub fn new(client: &Client, namespace: &str, app: &str) -> Self {
        Self {
            api: Api::namespaced(client.clone(), namespace),
            replica_sets: Api::namespaced(client.clone(), namespace),
            app: app.to_owned(),
        }
    }

    /// Returns the name of the Secret that has `data`, or else a new name. That is random, because a hash would let
    /// anyone who can read the Pods test guesses of the values.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn name_for(&self, data: &BTreeMap<String, ByteString>) -> kube::Result<String> {
        let candidates = if data.is_empty() { Vec::new() } else { self.list().await? };
        let existing = candidates.iter().find(|secret| secret.data.as_ref() == Some(data));
        Ok(existing.map_or_else(|| format!("{}-{}", self.app, OsEntropy.suffix(SUFFIX_LENGTH)), Secret::name_any))
    }

    /// Deletes the Secrets that are neither `current` nor used by a revision of the app's Deployment.
    pub(super) async fn prune(&self, current: Option<&str>) -> kube::Result<()> {
        let mut others = self.list().await?;
        others.retain(|secret| secret.metadata.name.as_deref() != current);
        if others.is_empty() {
            return Ok(());
        }

        let replica_sets = self.replica_sets.list(&self.selector()).await?;
        let volumes = replica_sets.into_iter().filter_map(|set| set.spec?.template?.spec?.volumes).flatten();
        let used: BTreeSet<String> = volumes.filter_map(|volume| volume.secret?.secret_name).collect();
        for secret in others.iter().filter(|secret| !used.contains(&secret.name_any())) {
            delete_object(&self.api, secret).await?;
        }
        Ok(())
    }

    /// Returns whether there were any.
    pub(super) async fn delete_all(&self) -> kube::Result<bool> {
        let secrets = self.list().await?;
        for secret in &secrets {
            delete_object(&self.api, secret).await?;
        }
        Ok(!secrets.is_empty())
    }

    async fn list(&self) -> kube::Result<Vec<Secret>> {
        match self.api.list(&self.selector()).await {
            // Only some options need access to Secrets, and then the write reports the error.
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(Vec::new()),
            result => Ok(result?.into_iter().filter(is_managed).collect()),
        }
    }

    fn selector(&self) -> ListParams {
        ListParams::default().labels(&format!("{APP_LABEL}={}", self.app))
    }
}
