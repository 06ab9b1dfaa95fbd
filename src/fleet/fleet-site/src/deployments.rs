//! Runs the release commands of a version's Deployments, and judges their rollouts, as `coracle deploy` does.

use std::time::Duration;

use client::UnattendedRollout;
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::Deployment;
use manifest_file::Manifest;
use tower::BoxError;

use crate::Site;

/// A Pod that cannot be scheduled this soon after the leader's start is no failure, because the nodes may be booting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends the progress of rollouts to the log.
pub fn log_progress() {
    client::output::redirect_hints(|line| tracing::info!("{line}"));
}

/// The Deployments of a version, whose release commands have succeeded.
pub struct Deployments(Vec<UnattendedRollout>);

impl Deployments {
    /// Must precede the write of `workloads`. It ignores the other kinds among them.
    pub async fn prepare(site: &Site, workloads: &[Manifest], timeout: Duration) -> Result<Self, BoxError> {
        let node_ready_by = site.started + NODE_START_TIMEOUT;
        let mut rollouts = Vec::new();
        for manifest in workloads.iter().filter(|it| it.kind == "Deployment" && it.api_version == "apps/v1") {
            // The API server rejects an invalid one, with a better message.
            let Some(mut deployment) = parse(manifest) else { continue };
            deployment.metadata.namespace.get_or_insert_with(|| "default".to_owned());
            rollouts.push(UnattendedRollout::prepare(&site.client, &deployment, timeout, node_ready_by).await?);
        }
        Ok(Self(rollouts))
    }

    /// Waits until all are healthy, or one has failed.
    pub async fn wait(self) -> Result<(), BoxError> {
        try_join_all(self.0.into_iter().map(UnattendedRollout::wait)).await?;
        Ok(())
    }
}

fn parse(manifest: &Manifest) -> Option<Deployment> {
    [&manifest.object]
        .into_iter()
        .chain(&manifest.fallback)
        .find_map(|object| serde_json::from_value(object.clone()).ok())
}
