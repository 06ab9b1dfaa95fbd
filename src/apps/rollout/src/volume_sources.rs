//! The Secrets and ConfigMaps of an app's revisions. Each content gets an object of its own, so a change starts a
//! rollout, and a rollback finds the old content. The Secret of `coracle secret` is not one of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use component_base::{Clock, Entropy, OsEntropy, SystemClock};
use jiff::SignedDuration;
use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::ReplicaSet,
        core::v1::{ConfigMap, Secret},
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    migrations,
    objects::{MANAGER, delete_object, is_managed},
    workload::APP_LABEL,
};

const SUFFIX_LENGTH: usize = 10;
/// A younger object may belong to a simultaneous deployment, which has no revision until its release command has ended.
const UNUSED_AGE_MIN: SignedDuration = SignedDuration::from_hours(1);

/// A handle on the Secrets and ConfigMaps that `coracle run` created for one app.
pub struct VolumeSources {
    secrets: Api<Secret>,
    config_maps: Api<ConfigMap>,
    replica_sets: Api<ReplicaSet>,
    app: String,
}

impl VolumeSources {
    /// Creates a handle. It sends no request.
    pub fn new(client: &Client, namespace: &str, app: &str) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), namespace),
            config_maps: Api::namespaced(client.clone(), namespace),
            replica_sets: Api::namespaced(client.clone(), namespace),
            app: app.to_owned(),
        }
    }

    /// Returns the name of the Secret that has `data`, or else a new name. That is random, because a hash would let
    /// anyone who can read the Pods test guesses of the values.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn secret_name(&self, data: &BTreeMap<String, ByteString>) -> kube::Result<String> {
        let candidates = if data.is_empty() { Vec::new() } else { self.list(&self.secrets).await? };
        let existing = candidates.iter().find(|secret| secret.data.as_ref() == Some(data));
        Ok(existing.map_or_else(|| format!("{}-{}", self.app, OsEntropy.suffix(SUFFIX_LENGTH)), Secret::name_any))
    }

    /// Applies the Secrets and ConfigMaps among `manifests`.
    pub async fn apply(&self, manifests: &[Value]) -> kube::Result<()> {
        let parameters = PatchParams::apply(MANAGER);
        for manifest in manifests {
            if manifest["kind"] == "Secret" {
                self.secrets.patch(name(manifest), &parameters, &Patch::Apply(manifest)).await?;
            } else if manifest["kind"] == "ConfigMap" {
                self.config_maps.patch(name(manifest), &parameters, &Patch::Apply(manifest)).await?;
            }
        }
        Ok(())
    }

    /// Deletes the old ones that are neither among `manifests` nor used by a revision of the app's Deployment.
    pub async fn prune(&self, manifests: &[Value]) -> kube::Result<()> {
        let (mut secrets, mut config_maps) = tokio::try_join!(self.list(&self.secrets), self.list(&self.config_maps))?;
        secrets.retain(is_old);
        config_maps.retain(is_old);
        let mut used: BTreeSet<String> = manifests.iter().map(|manifest| name(manifest).to_owned()).collect();
        let mut names = secrets.iter().map(Secret::name_any).chain(config_maps.iter().map(ConfigMap::name_any));
        if names.all(|name| used.contains(&name)) {
            return Ok(());
        }

        let replica_sets = self.replica_sets.list(&self.selector()).await?;
        used.extend(replica_sets.into_iter().flat_map(mounted_by).map(|(_, name)| name));

        secrets.retain(|secret| !used.contains(&secret.name_any()));
        config_maps.retain(|config_map| !used.contains(&config_map.name_any()));
        self.delete(&secrets, &config_maps).await
    }

    /// Returns whether there were any.
    pub async fn delete_all(&self) -> kube::Result<bool> {
        let (secrets, config_maps) = tokio::try_join!(self.list(&self.secrets), self.list(&self.config_maps))?;
        self.delete(&secrets, &config_maps).await?;
        Ok(!secrets.is_empty() || !config_maps.is_empty())
    }

    async fn delete(&self, secrets: &[Secret], config_maps: &[ConfigMap]) -> kube::Result<()> {
        for secret in secrets {
            delete_object(&self.secrets, secret).await?;
        }
        for config_map in config_maps {
            delete_object(&self.config_maps, config_map).await?;
        }
        Ok(())
    }

    async fn list<K: Resource + Clone + Debug + DeserializeOwned>(&self, api: &Api<K>) -> kube::Result<Vec<K>> {
        // Another tool may have applied the output of `--dry-run`.
        let is_own =
            |object: &K| is_managed(object) || object.name_any().starts_with(&migrations::name_prefix(&self.app));
        match api.list(&self.selector()).await {
            // Only some options need access to these kinds, and then the write reports the error.
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(Vec::new()),
            result => Ok(result?.into_iter().filter(is_own).collect()),
        }
    }

    fn selector(&self) -> ListParams {
        ListParams::default().labels(&format!("{APP_LABEL}={}", self.app))
    }
}

/// Returns the resource and the name of each Secret and ConfigMap in the volumes of a revision.
pub fn mounted_by(set: ReplicaSet) -> Vec<(&'static str, String)> {
    let mut mounted = Vec::new();
    for volume in set.spec.and_then(|spec| spec.template?.spec?.volumes).unwrap_or_default() {
        mounted.extend(volume.secret.and_then(|source| Some(("secrets", source.secret_name?))));
        mounted.extend(volume.config_map.map(|source| ("configmaps", source.name)));
        let projections = volume.projected.and_then(|source| source.sources).unwrap_or_default();
        mounted.extend(projections.into_iter().filter_map(|projection| Some(("secrets", projection.secret?.name))));
    }
    mounted
}

fn is_old(object: &impl ResourceExt) -> bool {
    object.creation_timestamp().is_some_and(|created| SystemClock.now().duration_since(created.0) > UNUSED_AGE_MIN)
}

fn name(manifest: &Value) -> &str {
    manifest["metadata"]["name"].as_str().unwrap_or_default()
}
