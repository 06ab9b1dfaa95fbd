//! Sends the volumes of a snapshot to the nodes that lack their data.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    time::Duration,
};

use api_client::Reflector;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, runtime::watcher::Config};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout_at},
};
use volume_archive::{FrameReader, Outcome};

use super::{Volume, describe, paths_on_node};
use crate::{SnapshotError, SnapshotFile};

/// Below the kubelet's limit for a request body.
const UPLOAD_BYTES: u64 = 1 << 20;
/// The nodes of a cluster that was just restored have their old addresses until they register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The result for one volume.
#[derive(Debug)]
pub enum VolumeResult {
    /// The node now has the snapshot's copy.
    Restored {
        /// False if files changed while the snapshot was saved.
        is_consistent: bool,
    },
    /// The node has data of the volume, which is left as it is.
    HasData,
    /// The volume still has no data, for this reason.
    Failed(String),
}

/// The policy for a volume that already has data on its node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mode {
    /// It keeps the data, and rejects the archive.
    Create,
    /// It replaces the data atomically, unless a Pod uses it.
    Replace,
}

/// Restores the volumes in the snapshot `file`, and calls `report` with the PVC and the result of each. Returns the names of the PVs
/// that the cluster no longer has. This must run on one of tokio's blocking threads.
///
/// # Errors
/// Fails if the snapshot is unusable, or the PVs cannot be listed.
pub fn restore(
    file: &SnapshotFile,
    client: &Client,
    mut report: impl FnMut(&str, VolumeResult),
) -> Result<Vec<String>, SnapshotError> {
    let (_, metadata, mut content) = file.open()?;
    let volumes = Handle::current().block_on(Volume::list(client))?;
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    let mut awaited_nodes = BTreeSet::new();
    let mut deleted = Vec::new();

    for name in &metadata.volumes {
        let archive = FrameReader::new(&mut content);
        if let Some(volume) = volumes.iter().find(|volume| volume.name == *name) {
            if awaited_nodes.insert(&volume.node) {
                Handle::current().block_on(wait_for_node(client, &volume.node, deadline));
            }
            report(&volume.claim, send(client, volume, archive, Mode::Create)?);
        } else {
            archive.finish()?;
            deleted.push(name.clone());
        }
    }
    Ok(deleted)
}

/// Waits until the API server can reach the node's kubelet, or until `deadline`. A kubelet listens before it updates its Node, so
/// only an update is a reason to try again.
async fn wait_for_node(client: &Client, node: &str, deadline: Instant) {
    let selector = Config::default().fields(&format!("metadata.name={node}"));
    let mut updates = Reflector::objects(Api::<Node>::all(client.clone()), selector).into_stream();
    let waiting = async {
        while matches!(paths_on_node(client, node).await, Err(kube::Error::Api(status)) if status.code >= 500)
            && updates.next().await.is_some()
        {}
    };
    // The upload reports a node that is still unreachable.
    let _ = timeout_at(deadline, waiting).await;
}

/// Reads the whole archive, and fails only if that does.
pub(super) fn send(
    client: &Client,
    volume: &Volume,
    mut archive: FrameReader<impl Read>,
    mode: Mode,
) -> io::Result<VolumeResult> {
    let (upload, commit) = match mode {
        Mode::Create => ("upload", "restore"),
        Mode::Replace => ("upload-replacement", "replace"),
    };
    let post =
        |action, offset, body| Handle::current().block_on(client.request_text(volume.request(action, offset, body)?));

    let mut size = 0;
    let uploaded = loop {
        let mut bytes = Vec::new();
        let count = archive.by_ref().take(UPLOAD_BYTES).read_to_end(&mut bytes)? as u64;
        let response = post(upload, size, bytes);
        size += count;
        if response.is_err() || count < UPLOAD_BYTES {
            break response;
        }
    };

    let outcome = archive.finish()?;
    let restored = match (uploaded, &outcome) {
        (Err(kube::Error::Api(status)), _) if status.code == 409 => return Ok(VolumeResult::HasData),
        (_, Outcome::Failed(cause)) => {
            // This frees the space of the partial archive. If it fails, the next attempt does that.
            let _ = post(upload, 0, Vec::new());
            return Ok(VolumeResult::Failed(format!("this snapshot has no copy of it ({cause}); try an older one")));
        }
        (uploaded, _) => uploaded.and_then(|_| post(commit, size, Vec::new())),
    };
    Ok(match restored {
        Ok(_) => VolumeResult::Restored { is_consistent: outcome == Outcome::Consistent },
        Err(error) => VolumeResult::Failed(format!("node {}: {}", volume.node, describe(&error))),
    })
}
