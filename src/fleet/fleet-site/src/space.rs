//! Frees the disk space of old versions, in the site's registry and on its nodes, when a new version needs it.
//!
//! Until then their images stay, so that `coracle rollback --site` works.

use std::{collections::BTreeSet, time::Duration};

use fleet::images::{self, Image};
use futures::future::join_all;
use http::Request;
use image_reference::Reference;
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Node, Pod},
};
use kube::{Api, ResourceExt, api::ListParams};
use manifest_file::Manifest;
use rollout::app::App;
use serde_json::json;
use tokio::time::{sleep, timeout};
use tower::BoxError;

use crate::{
    Site,
    deployments::is_revision_of,
    records::{List, Records},
};

const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The registry deletes the files of a record in the background.
const SWEEP_DELAY: Duration = Duration::from_secs(2);

/// Deletes the images that the site has downloaded, unless `versions`, a Pod or a workload uses them. `architectures` are the site's.
pub async fn free(
    site: &Site,
    records: &Records,
    versions: &[Manifest],
    architectures: &[String],
) -> Result<(), BoxError> {
    let all = ListParams::default();
    let pods = Api::<Pod>::all(site.client.clone()).list(&all).await?;
    let apps = App::list(&site.client, None).await?;
    let users = versions.iter().map(|it| it.object.clone());
    let used = names(users.chain(pods.iter().map(|it| json!(it.spec))).chain(apps.iter().map(|it| json!(it.template))));

    // The record lacks the images that an earlier release has downloaded.
    let sets = Api::<ReplicaSet>::all(site.client.clone()).list(&all).await?;
    let revisions = sets.iter().filter(|set| versions.iter().any(|manifest| is_revision_of(set, manifest)));
    let mut candidates = names(revisions.map(|set| json!(set.spec)));
    candidates.extend(records.list(List::DownloadedImages).await?);

    // A tag and a digest can name the same image.
    let registry = oci::Client::new(api_client::service(&site.client));
    let mut kept = BTreeSet::new();
    for reference in used.iter().filter_map(|name| name.parse::<Reference>().ok()) {
        match registry.repository(&reference.cluster_repository()).resolve(reference.digest_or_tag()).await {
            // It is from another registry, or has not been downloaded yet.
            Err(oci::Error::NotFound { .. }) => {}
            digest => kept.extend(digest?),
        }
    }

    let mut has_freed = false;
    for reference in candidates.difference(&used).filter_map(|name| name.parse::<Reference>().ok()) {
        let Ok(image) = Image::read(&registry, &reference, Some(architectures)).await else { continue };
        if image.manifests.iter().all(|(_, manifest)| !kept.contains(&manifest.digest)) {
            tracing::info!(image = %reference, "deleting the image of an old version, to free disk space");
            delete(&image).await;
            has_freed = true;
        }
    }

    let nodes = Api::<Node>::all(site.client.clone()).list_metadata(&all).await?;
    join_all(nodes.iter().map(|node| prune_node(site, node.name_any()))).await;
    if has_freed {
        sleep(SWEEP_DELAY).await;
    }
    Ok(())
}

fn names(objects: impl Iterator<Item = serde_json::Value>) -> BTreeSet<String> {
    objects.flat_map(|mut it| Vec::from_iter(images::references(&mut it).into_iter().map(std::mem::take))).collect()
}

/// The registry rejects the deletion of a part that another image has too, so errors are expected.
async fn delete(image: &Image) {
    for (_, manifest) in image.manifests.iter().rev() {
        let _ = image.repository.delete(&manifest.digest.to_string()).await;
    }
    for blob in image.blobs() {
        let _ = image.repository.delete_blob(blob.digest).await;
    }
}

async fn prune_node(site: &Site, node: String) {
    let prune = async {
        let request = Request::delete(format!("/api/v1/nodes/{node}/proxy/images/unused")).body(Vec::new())?;
        timeout(NODE_TIMEOUT, site.client.request_text(request)).await??;
        Ok::<_, BoxError>(())
    };
    if let Err(error) = prune.await {
        tracing::warn!(node, %error, "failed to delete the unused images of a node");
    }
}
