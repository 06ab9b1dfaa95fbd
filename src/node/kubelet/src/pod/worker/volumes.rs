//! Keeps a Pod's volumes, and its copies of ConfigMaps and Secrets, current.

use std::sync::Arc;

use kubelet_base::{
    events::Severity,
    object_cache::Wake,
    objects::{PodObjects, References},
    pod::PodExt,
    retry::OPERATION_BACKOFF,
};
use kubelet_volumes::{PodVolumes, VolumeError};

use super::{NextSync, Worker};
use crate::{
    backoff::Retry,
    pod::operations::{self, ObjectWatches, Operation},
};

#[derive(Default)]
pub(super) struct Volumes {
    pub watched: Arc<ObjectWatches>,
    /// The state of the watched objects at the last setup.
    pub objects: Arc<PodObjects>,
    /// Containers start only once this is set.
    pub ready: Option<Arc<PodVolumes>>,
    /// Whether an input has changed since the last setup began.
    pub stale: bool,
    pub retry: Retry,
}

impl Worker {
    pub(super) fn watch_references(&mut self) {
        let references = References::of(&self.pod);
        if self.volumes.watched.covers_exactly(&references) {
            return;
        }

        let namespace = self.pod.namespace();
        let wake = || {
            let mailbox = self.mailbox.clone();
            let wake: Wake = Arc::new(move || mailbox.objects_changed());
            wake
        };

        let maps = &self.context.config_maps;
        let secrets = &self.context.secrets;
        self.volumes.watched = Arc::new(ObjectWatches {
            config_maps: references
                .config_maps
                .iter()
                .map(|name| (name.clone(), maps.subscribe(namespace, name, wake())))
                .collect(),
            secrets: references
                .secrets
                .iter()
                .map(|name| (name.clone(), secrets.subscribe(namespace, name, wake())))
                .collect(),
        });

        // A setup that is in flight lacks the new objects.
        self.volumes.stale = self.in_flight.contains(&Operation::PrepareVolumes);

        // The next container to start may need the new objects.
        self.volumes.ready = None;
    }

    pub(super) fn prepare_volumes(&mut self, next_sync: &mut NextSync) {
        let now = self.context.config.clock.now();
        if let Some(renew_at) = self.volumes.ready.as_ref().and_then(|volumes| volumes.renew_at) {
            let remaining = renew_at.duration_since(now);
            if remaining.is_positive() { next_sync.after(remaining.unsigned_abs()) } else { self.volumes.stale = true }
        }

        // Volumes that were written on demand may be outdated, and their tokens need renewing.
        let deferral = self.volumes.ready.as_ref().and_then(|volumes| volumes.deferral.as_ref());
        let is_written = deferral.is_some_and(|deferral| deferral.is_written());
        // A new ephemeral container may use a volume that was skipped.
        let is_incomplete = self.volumes.ready.as_ref().is_some_and(|volumes| !volumes.covers_pod(&self.pod));
        let is_stale = self.volumes.stale || is_written || is_incomplete;
        let is_due = self.volumes.ready.is_none() || is_stale;
        if !is_due || self.in_flight.contains(&Operation::PrepareVolumes) || next_sync.waits_for(&self.volumes.retry) {
            return;
        }

        self.volumes.stale = false;
        let has_volumes = self.pod.pod_spec().is_some_and(|spec| spec.volumes.as_ref().is_some_and(|v| !v.is_empty()));
        if self.volumes.watched.is_empty() && !has_volumes {
            self.volumes.ready = Some(Arc::default());
            return;
        }

        let context = self.context.clone();
        let pod = self.pod.clone();
        let watched = self.volumes.watched.clone();
        let resolved = self.volumes.ready.as_ref().map(|volumes| volumes.external.clone());
        let is_running = self.observed.alive().next().is_some();
        self.spawn(Operation::PrepareVolumes, async move {
            operations::prepare_volumes(&context, &pod, &watched, resolved, is_running).await
        });
    }

    pub(super) fn on_volumes_prepared(
        &mut self,
        objects: Arc<PodObjects>,
        outcome: Result<Arc<PodVolumes>, VolumeError>,
    ) {
        self.volumes.objects = objects;
        self.containers.objects_read();

        match outcome {
            Ok(volumes) => {
                self.volumes.retry = Retry::default();
                self.volumes.ready = Some(volumes);
            }
            Err(error) => {
                self.context.recorder.pod(&self.pod, Severity::Warning, "FailedMount", error.to_string());
                self.volumes.retry.fail(&OPERATION_BACKOFF);
                // A running Pod keeps its current volumes while the refresh is retried.
                self.volumes.stale = self.volumes.ready.is_some();
            }
        }
    }
}
