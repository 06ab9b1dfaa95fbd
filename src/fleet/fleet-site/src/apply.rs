//! Applies the objects of a version in the order of `coracle deploy`, and returns to the previous version if that fails.
//!
//! 1. Everything that takes nothing from the previous version: configuration, volumes and new routes.
//! 2. The release commands, and then the workloads, until they are healthy. Their Pods run the migrations.
//! 3. The changes of routes, and pruning.
//!
//! Every step can be repeated, so an apply that a power cut has interrupted simply starts again.

use std::time::Duration;

use client::UnattendedRollout;
use futures::future::{BoxFuture, try_join, try_join_all};
use k8s_openapi::api::apps::v1::Deployment;
use manifest_file::Manifest;
use manifests::Bundle;
use tower::BoxError;

use crate::{Site, replicas, workloads};

const WORKLOADS: [&str; 7] = ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job", "CronJob", "Pod"];
/// The kinds that direct traffic or scale. Changing one may break the version that serves.
const ROUTES: [&str; 6] = ["Service", "Ingress", "HTTPRoute", "GRPCRoute", "NetworkPolicy", "HorizontalPodAutoscaler"];
/// The kinds that break requests until their workloads run.
const LATE: [&str; 3] = ["APIService", "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];
/// A Pod that cannot be scheduled this soon after the leader's start is no failure, because the nodes may be booting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(120);

/// The change from one version of a channel to another.
pub struct Rollout<'a> {
    pub site: &'a Site,
    pub bundle: Bundle,
    pub objects: Vec<Manifest>,
    /// Empty for the first version, which stays if it fails, so that its Pods can be examined.
    pub previous: Vec<Manifest>,
    /// How long each workload may take.
    pub timeout: Duration,
}

impl Rollout<'_> {
    /// Once `superseded` is ready, it no longer waits for the workloads, and fails.
    pub async fn run(mut self, superseded: BoxFuture<'_, ()>) -> Result<(), BoxError> {
        let client = &self.site.client;
        // The new version may change the scale.
        self.previous = replicas::keep(client, self.previous).await?;

        let Err(error) = Box::pin(self.try_run(superseded)).await else { return Ok(()) };
        if self.previous.is_empty() {
            return Err(error);
        }

        let restore = async {
            self.replace(self.previous.clone()).await?;
            try_join_all(self.previous.iter().map(|manifest| workloads::release_stuck_pods(client, manifest))).await
        };
        match restore.await {
            Ok(_) => Err(error),
            Err(second) => Err(format!("{error}; then failed to restore the previous version: {second}").into()),
        }
    }

    async fn try_run(&self, superseded: BoxFuture<'_, ()>) -> Result<(), BoxError> {
        let Self { site, objects, previous, timeout, .. } = self;
        let is_kind = |manifest: &Manifest, kinds: &[&str]| kinds.contains(&manifest.kind.as_str());
        let is_new = |manifest: &Manifest| {
            !previous.iter().any(|old| {
                (&old.kind, &old.namespace, &old.name) == (&manifest.kind, &manifest.namespace, &manifest.name)
            })
        };
        let (workloads, mut additions): (Vec<_>, Vec<_>) =
            objects.iter().cloned().partition(|it| is_kind(it, &WORKLOADS));
        additions.retain(|it| !is_kind(it, &LATE) && (!is_kind(it, &ROUTES) || is_new(it)));
        self.apply(additions).await?;

        let mut rollouts = Vec::new();
        for manifest in workloads.iter().filter(|it| it.kind == "Deployment" && it.api_version == "apps/v1") {
            // The API server rejects an invalid one, with a better message.
            let Some(mut deployment) = parse_deployment(manifest) else { continue };
            deployment.metadata.namespace.get_or_insert_with(|| "default".to_owned());
            rollouts.push(
                UnattendedRollout::prepare(&site.client, &deployment, *timeout, site.started + NODE_START_TIMEOUT)
                    .await?,
            );
        }

        self.apply(replicas::keep_running(&site.client, workloads.clone(), objects).await?).await?;
        let deployments =
            try_join_all(rollouts.into_iter().map(|rollout| async { Ok::<_, BoxError>(rollout.wait().await?) }));
        let others = try_join_all(workloads.iter().map(|it| workloads::wait(&site.client, it, *timeout)));
        tokio::select! {
            result = try_join(deployments, others) => result?,
            () = superseded => return Err("a newer version has replaced it".into()),
        };

        self.replace(replicas::keep(&site.client, objects.clone()).await?).await
    }

    async fn apply(&self, manifests: Vec<Manifest>) -> Result<(), BoxError> {
        let _guard = self.site.bundle_lock.lock().await;
        Ok(self.bundle.apply(manifests).await?)
    }

    async fn replace(&self, manifests: Vec<Manifest>) -> Result<(), BoxError> {
        let _guard = self.site.bundle_lock.lock().await;
        Ok(self.bundle.replace(manifests).await?)
    }
}

fn parse_deployment(manifest: &Manifest) -> Option<Deployment> {
    [&manifest.object]
        .into_iter()
        .chain(&manifest.fallback)
        .find_map(|object| serde_json::from_value(object.clone()).ok())
}
