//! Frees the disk space of a terminated Pod. None of this waits for the API server, which may be out of space itself.

use kubelet_base::pod::{PodExt, pod_directory};

use super::Worker;
use crate::{
    logs,
    pod::operations::{self, Operation, OperationResult},
};

/// How much of a Pod's data is left on the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LocalData {
    #[default]
    Present,
    /// Its volumes are removed, or being removed. Logs and writable layers remain.
    WithoutVolumes,
    /// Its containers, sandboxes and logs are being removed too.
    Removing,
    Removed,
}

impl Worker {
    /// Removes the volumes of a stopped Pod. Everything else is removed if it was evicted, or under disk pressure.
    pub(super) fn reclaim_disk(&mut self) {
        self.context.volumes.release(self.pod.uid());

        let is_evicted = self.failure.as_ref().is_some_and(|failure| failure.is_eviction() && !failure.is_rejection);
        match self.disk.local_data {
            // The eviction was meant to free resources, so it does not wait for the Pod's deletion.
            LocalData::Present if is_evicted => self.remove_local_data(),
            LocalData::Present | LocalData::WithoutVolumes if self.disk.reclaim_requested => self.remove_local_data(),
            // Logs remain readable until the Pod is deleted.
            LocalData::Present => self.remove_volumes(),
            // The final status is generated from the removed containers until the API server has it.
            LocalData::Removed if !self.observed.is_empty() && !self.status.is_writing() && !self.has_unreported() => {
                self.observed = Default::default();
            }
            LocalData::WithoutVolumes | LocalData::Removing | LocalData::Removed => {}
        }
    }

    /// Returns whether the runtime's state no longer describes the Pod.
    pub(super) fn is_reclaimed(&self) -> bool {
        matches!(self.disk.local_data, LocalData::Removing | LocalData::Removed)
    }

    fn remove_volumes(&mut self) {
        self.disk.local_data = LocalData::WithoutVolumes;
        let dir = pod_directory(&self.context.config.root_dir, self.pod.uid());
        if dir.exists() {
            self.spawn(Operation::RemoveVolumes, async move {
                kubelet_volumes::tear_down(&dir).await;
                OperationResult::GarbageCollected
            });
        }
    }

    fn remove_local_data(&mut self) {
        self.disk.local_data = LocalData::Removing;
        self.disk.reclaim_requested = false;

        let context = self.context.clone();
        let pod = self.pod.clone();
        self.spawn(Operation::ReclaimDisk, async move {
            // The runtime may need some of this space to record the removal.
            kubelet_volumes::tear_down(&pod_directory(&context.config.root_dir, pod.uid())).await;
            let logs = logs::directory_name(&pod);
            OperationResult::DiskReclaimed(operations::remove_pod(&context, pod.uid(), Some(logs)).await)
        });
    }

    pub(super) fn on_disk_reclaimed(&mut self, outcome: Result<(), tonic::Status>) {
        self.disk.local_data = match outcome {
            Ok(()) => LocalData::Removed,
            // The eviction manager repeats its request while space is low.
            Err(status) => {
                tracing::warn!(%status, pod = self.pod.display(), "failed to clean up terminated pod");
                LocalData::WithoutVolumes
            }
        };
    }
}
