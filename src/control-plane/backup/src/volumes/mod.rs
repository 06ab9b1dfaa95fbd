//! Local volumes in snapshots.
//!
//! The data travels through the API server's node proxy, so no node needs the snapshot, its key or access to S3. Volumes are
//! restored into a running cluster, which also repairs one node without a rollback of the API objects.

mod claim;
mod restore;
pub(crate) mod save;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use component_base::{Backoff, errors::error_chain};
use component_helpers::local_volumes::{NODE, PATH};
use http::Request;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{Api, Client, ResourceExt, api::ListParams};
use tokio::time::{Instant, timeout_at};

pub use self::{
    claim::{ClaimError, ClaimRestore},
    restore::{VolumeResult, restore},
};
use crate::{SnapshotError, Source};

/// A PVC annotation. With `false`, snapshots leave out its volume.
const BACKUP_ANNOTATION: &str = "coracle.dev/backup";
/// A PV annotation that says why the latest snapshot has no consistent copy of the volume.
const WARNING_ANNOTATION: &str = "coracle.dev/backup-warning";
/// The delay between attempts to reach a node that is starting.
const NODES_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// A PV of the local provisioner.
#[derive(Debug, Clone)]
pub struct Volume {
    /// The PV's name.
    pub name: String,
    /// The node that holds the data.
    pub node: String,
    /// Its PVC as `NAMESPACE/NAME`, or the PV's name if it has none.
    pub claim: String,
    /// Why the latest snapshot has no consistent copy of it.
    pub warning: Option<String>,
    /// Identifies the node's disk.
    id: String,
}

impl Volume {
    /// Lists the cluster's local volumes.
    pub async fn list(client: &Client) -> kube::Result<Vec<Self>> {
        let volumes = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
        Ok(volumes.iter().filter_map(Self::of).collect())
    }

    /// Returns whether one of the [paths on its node](paths_on_node) is its data.
    pub fn is_at(&self, path: &Path) -> bool {
        path.with_extension("").ends_with(Path::new(&self.id).join(&self.name))
    }

    fn of(pv: &PersistentVolume) -> Option<Self> {
        let spec = pv.spec.as_ref()?;
        let id = spec.local.as_ref()?.path.rsplit('/').nth(1)?;
        let node = pv.annotations().get(NODE)?;
        // Both become part of a privileged request's URL.
        if !id.chars().chain(node.chars()).all(|c| c.is_ascii_alphanumeric() || "-.".contains(c)) {
            return None;
        }

        let claim =
            spec.claim_ref.as_ref().and_then(|pvc| Some(format!("{}/{}", pvc.namespace.as_ref()?, pvc.name.as_ref()?)));
        Some(Self {
            name: pv.name_any(),
            node: node.clone(),
            claim: claim.unwrap_or_else(|| pv.name_any()),
            warning: pv.annotations().get(WARNING_ANNOTATION).cloned(),
            id: id.to_owned(),
        })
    }

    fn request(&self, action: &str, offset: u64, body: Vec<u8>) -> kube::Result<Request<Vec<u8>>> {
        let Self { name, node, id, .. } = self;
        let uri = format!("/api/v1/nodes/{node}/proxy{PATH}/{name}/{action}?id={id}&offset={offset}");
        Request::post(uri).body(body).map_err(kube::Error::HttpError)
    }
}

/// Returns the paths of the volumes that have data on `node`.
pub async fn paths_on_node(client: &Client, node: &str) -> kube::Result<Vec<PathBuf>> {
    let request = Request::get(format!("/api/v1/nodes/{node}/proxy{PATH}")).body(Vec::new());
    client.request(request.map_err(kube::Error::HttpError)?).await
}

/// Returns the names of the PVs that snapshots leave out.
async fn list_excluded(client: &Client) -> kube::Result<BTreeSet<String>> {
    let claims = Api::<PersistentVolumeClaim>::all(client.clone()).list(&ListParams::default()).await?;
    let excluded =
        claims.into_iter().filter(|pvc| pvc.annotations().get(BACKUP_ANNOTATION).is_some_and(|is| is == "false"));
    Ok(excluded.filter_map(|pvc| pvc.spec?.volume_name).collect())
}

/// Waits until every volume that is not excluded has data on a reachable node, or until `deadline`.
pub(crate) async fn wait_for_data(source: &Source, deadline: Instant) {
    let mut backoff = NODES_BACKOFF;
    let waiting = async {
        while Instant::now() < deadline && !all_have_data(source).await.unwrap_or(false) {
            backoff.wait().await;
        }
    };
    // The snapshot reports the volumes that it lacks.
    let _ = timeout_at(deadline, waiting).await;
}

async fn all_have_data(source: &Source) -> Result<bool, SnapshotError> {
    let client = source.client()?;
    let mut volumes = Volume::list(&client).await?;
    let excluded = list_excluded(&client).await?;
    volumes.retain(|volume| !excluded.contains(&volume.name));
    volumes.sort_by(|a, b| a.node.cmp(&b.node));
    while let Some(node) = volumes.last().map(|volume| volume.node.clone()) {
        let paths = paths_on_node(&client, &node).await?;
        while let Some(volume) = volumes.pop_if(|volume| volume.node == node) {
            if !paths.iter().any(|path| volume.is_at(path)) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if status.code == 404 && status.message.is_empty() => {
            "the node's version cannot copy volumes; upgrade it".to_owned()
        }
        kube::Error::Api(status) => status.message.clone(),
        error => error_chain(error),
    }
}
