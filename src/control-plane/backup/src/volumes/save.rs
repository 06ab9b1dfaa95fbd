//! Copies volumes from their nodes into a snapshot. A volume that cannot be copied does not fail the snapshot.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    pin::Pin,
    time::Duration,
};

use futures::{AsyncRead, AsyncReadExt, TryFutureExt};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::json;
use tokio::{runtime::Handle, time::timeout};
use tokio_util::sync::CancellationToken;
use volume_archive::{FrameReader, FrameWriter, Outcome};

use super::{Volume, WARNING_ANNOTATION, describe, list_excluded};
use crate::retention::Inventory;

/// A node sends nothing while it copies a database, or checks a volume for changes.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
const BUFFER_BYTES: usize = 256 << 10;

/// The volumes of one snapshot.
pub(crate) struct Export {
    client: Client,
    pub volumes: Vec<Volume>,
}

/// The volumes of which a snapshot has no consistent copy.
#[derive(Default)]
pub(crate) struct Problems {
    pub warnings: Vec<String>,
    pub inventory: Inventory,
}

impl Export {
    pub async fn new(client: Client) -> kube::Result<Self> {
        let excluded = list_excluded(&client).await?;
        let mut export = Self { client, volumes: Vec::new() };
        for volume in Volume::list(&export.client).await? {
            if excluded.contains(&volume.name) {
                export.set_warning(&volume, None).await?;
            } else {
                export.volumes.push(volume);
            }
        }
        Ok(export)
    }

    /// Writes one framed archive for each volume. This must run on one of tokio's blocking threads.
    pub fn write_to(&self, out: &mut dyn Write, stopping: &CancellationToken) -> io::Result<Problems> {
        let mut problems = Problems::default();
        let mut reachable = BTreeMap::new();
        for volume in &self.volumes {
            let mut frames = FrameWriter(&mut *out);
            let outcome = match wait(self.open(volume, &mut reachable), stopping) {
                Ok(body) => copy(FrameReader::new(BodyReader { body, stopping }), &mut frames)?,
                Err(error) => Outcome::Failed(error.to_string()),
            };

            let warning = match &outcome {
                Outcome::Consistent => None,
                Outcome::Changed => {
                    Some("its files changed during the backup, so the copy may be inconsistent".to_owned())
                }
                Outcome::Failed(cause) => Some(format!("failed to back it up from node {}: {cause}", volume.node)),
            };
            if let Err(error) = wait(self.set_warning(volume, warning.as_ref()).map_err(io::Error::other), stopping) {
                tracing::warn!(%error, volume = volume.name, "failed to annotate a PV");
            }

            problems.warnings.extend(warning.map(|warning| format!("volume {}: {warning}", volume.claim)));
            problems.inventory.insert(&volume.name, &outcome);
            if matches!(outcome, Outcome::Failed(_)) {
                // The node may have failed since it was checked.
                reachable.retain(|node, is_reachable| *node != volume.node || !*is_reachable);
            }
            frames.finish(outcome)?;
        }
        Ok(problems)
    }

    /// `reachable` caches the state of the Nodes by name.
    async fn open(
        &self,
        volume: &Volume,
        reachable: &mut BTreeMap<String, bool>,
    ) -> io::Result<Pin<Box<dyn AsyncRead + '_>>> {
        let failed = |error| io::Error::other(describe(&error));
        if !reachable.contains_key(&volume.node) {
            reachable.insert(volume.node.clone(), self.is_reachable(&volume.node).await.map_err(failed)?);
        }
        // Each of its volumes would cost a timeout.
        if !reachable[&volume.node] {
            return Err(io::Error::other("the node is unreachable"));
        }

        let request = volume.request("archive", 0, Vec::new()).map_err(failed)?;
        Ok(Box::pin(self.client.request_stream(request).await.map_err(failed)?))
    }

    async fn is_reachable(&self, node: &str) -> kube::Result<bool> {
        let node = Api::<Node>::all(self.client.clone()).get(node).await?;
        let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
        Ok(!conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "Unknown"))
    }

    async fn set_warning(&self, volume: &Volume, warning: Option<&String>) -> kube::Result<()> {
        if volume.warning.as_ref() != warning {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {WARNING_ANNOTATION: warning}}}));
            Api::<PersistentVolume>::all(self.client.clone())
                .patch(&volume.name, &PatchParams::default(), &patch)
                .await?;
        }
        Ok(())
    }
}

/// Fails only if `out` does. A failed read is the archive's outcome.
fn copy(mut archive: FrameReader<impl Read>, out: &mut impl Write) -> io::Result<Outcome> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let outcome = loop {
        match archive.read(&mut buffer) {
            Ok(0) => break archive.finish(),
            Ok(count) => out.write_all(&buffer[..count])?,
            Err(error) => break Err(error),
        }
    };
    Ok(outcome.unwrap_or_else(|error| Outcome::Failed(format!("the transfer was interrupted: {error}"))))
}

struct BodyReader<'a> {
    body: Pin<Box<dyn AsyncRead + 'a>>,
    stopping: &'a CancellationToken,
}

impl Read for BodyReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait(self.body.read(buffer), self.stopping)
    }
}

fn wait<T>(operation: impl Future<Output = io::Result<T>>, stopping: &CancellationToken) -> io::Result<T> {
    let result = Handle::current().block_on(stopping.run_until_cancelled(timeout(IDLE_TIMEOUT, operation)));
    result.ok_or_else(|| io::Error::other("the snapshot was cancelled"))??
}
