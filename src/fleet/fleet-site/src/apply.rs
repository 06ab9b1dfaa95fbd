//! Applies the objects of a version in the order of `coracle deploy`, or restores those of the previous version.
//!
//! 1. Everything that takes nothing from the previous version: configuration, volumes and new routes.
//! 2. The release commands, and then the workloads, until they are healthy. Their Pods run the migrations.
//! 3. The changes of routes, and pruning.
//!
//! Every step can be repeated, so an apply that a power cut has interrupted simply starts again.

use std::time::Duration;

use futures::future::{BoxFuture, try_join, try_join_all};
use manifest_file::Manifest;
use manifests::{Bundle, ObjectId};
use tower::BoxError;

use crate::{
    Site,
    deployments::{self, Deployments},
    jobs,
    records::Records,
    replicas, templates, workloads,
};

const WORKLOADS: [&str; 7] = ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job", "CronJob", "Pod"];
/// The kinds that direct traffic or scale. Changing one may break the version that serves.
const ROUTES: [&str; 6] = ["Service", "Ingress", "HTTPRoute", "GRPCRoute", "NetworkPolicy", "HorizontalPodAutoscaler"];
/// The kinds that break requests until their workloads run.
const LATE: [&str; 3] = ["APIService", "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];

/// The change from one version of a channel to another.
pub struct Rollout<'a> {
    pub site: &'a Site,
    pub records: &'a Records,
    pub bundle: Bundle,
    pub objects: Vec<Manifest>,
    /// With the scale that each workload had before the rollout. Empty for the first version.
    pub previous: Vec<Manifest>,
    /// How long each workload may take.
    pub timeout: Duration,
    /// Whether the publisher has passed `--yes`.
    pub is_confirmed: bool,
}

impl Rollout<'_> {
    /// Once `superseded` is ready, it no longer waits for the workloads, and fails.
    pub async fn run(&self, superseded: BoxFuture<'_, ()>) -> Result<(), BoxError> {
        let Self { site, records, bundle, previous, timeout, .. } = self;
        let mut objects = self.objects.clone();
        templates::add_config_hashes(&site.client, &mut objects).await?;
        jobs::record_all(records, previous).await?;
        jobs::record(&site.client, records, &objects).await?;
        let finished_jobs = jobs::skip_succeeded(records, &mut objects).await?;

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

        let mut deployments = Deployments::prepare(site, &workloads, *timeout).await?;
        templates::claim_additions(&site.client, bundle.manager(), &workloads).await?;
        self.apply(replicas::keep_running(&site.client, jobs::without_ttl(workloads), &objects).await?).await?;
        let others = try_join_all(objects.iter().map(|it| workloads::wait(site, it, *timeout)));
        let finish = async {
            let waited = tokio::select! {
                result = try_join(deployments.wait(), others) => result.map(drop),
                () = superseded => Err("a newer version has replaced it".into()),
            };
            jobs::record(&site.client, records, &objects).await?;
            waited?;
            replace(site, bundle, replicas::keep(&site.client, objects.clone()).await?, finished_jobs).await
        };

        let Err(error) = finish.await else { return Ok(()) };
        Err(deployments.explain(error).await)
    }

    async fn apply(&self, manifests: Vec<Manifest>) -> Result<(), BoxError> {
        let _guard = self.site.bundle_lock.lock().await;
        Ok(self.bundle.apply(manifests).await?)
    }
}

/// Replaces the bundle's objects with those of [`Rollout::previous`]. It does not wait for their Pods.
pub async fn restore(
    site: &Site,
    records: &Records,
    bundle: &Bundle,
    mut previous: Vec<Manifest>,
) -> Result<(), BoxError> {
    templates::add_config_hashes(&site.client, &mut previous).await?;
    let finished_jobs = jobs::skip_succeeded(records, &mut previous).await?;
    replace(site, bundle, previous.clone(), finished_jobs).await?;
    try_join_all(previous.iter().map(|manifest| workloads::release_stuck_pods(&site.client, manifest))).await?;
    Ok(())
}

async fn replace(
    site: &Site,
    bundle: &Bundle,
    manifests: Vec<Manifest>,
    mut in_use: Vec<ObjectId>,
) -> Result<(), BoxError> {
    let _guard = site.bundle_lock.lock().await;
    in_use.extend(deployments::volume_sources(site, &manifests).await?);
    Ok(bundle.replace(manifests, in_use).await?)
}
