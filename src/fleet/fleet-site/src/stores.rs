//! Gives each app of a version the key-value stores that it has at this site, or else its own.

use kube::Client;
use manifest_file::Manifest;
use rollout::{AppClient, Reporter, stores};

use crate::workloads::readings;

/// Changes only the Deployments of `coracle deploy` whose options leave the stores to the site.
pub async fn select(client: &Client, manifests: &mut [Manifest]) -> kube::Result<()> {
    for manifest in manifests.iter_mut().filter(|it| it.kind == "Deployment" && it.api_version == "apps/v1") {
        let namespace = manifest.namespace.as_deref().unwrap_or("default");
        let app = AppClient::new(client.clone(), namespace, &manifest.name, Reporter::new(drop));
        for object in readings(manifest) {
            stores::select_in_manifest(&app, object).await?;
        }
    }
    Ok(())
}
