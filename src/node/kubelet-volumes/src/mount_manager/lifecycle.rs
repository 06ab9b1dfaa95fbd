//! The task of one mount: it sets the volume up, maintains it until the Pod releases it, and tears it down.

use std::{sync::Arc, time::Duration};

use kubelet_base::{events::Severity, pod::pod_directory, retry::OPERATION_BACKOFF};
use plugin_api::csi::Capability;
use tokio::time::Instant;

use super::{
    Error, Mount, Phase, Source, VolumeSpec, VolumeState, csi_requests,
    csi_volume::CsiVolume,
    device, expansion, host, image, nfs,
    record::{CsiSettings, Record},
    spec::VolumeId,
};
use crate::{FsGroup, VolumeManager, subpath};

/// The interval of `NodePublishVolume` calls for drivers with `requiresRepublish`.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// How long an operation runs before it is reported as slow.
const SLOW_OPERATION: Duration = Duration::from_secs(10);

struct Lifecycle {
    manager: Arc<VolumeManager>,
    mount: Arc<Mount>,
    /// Set while anything may be mounted.
    record: Option<Record>,
}

/// Runs until the volume is released and unmounted. `record` is that of the previous kubelet, if there is one.
pub(super) async fn run(manager: Arc<VolumeManager>, mount: Arc<Mount>, record: Option<Record>) {
    let mut lifecycle = Lifecycle { manager, mount, record };
    if let Some(spec) = lifecycle.set_up().await {
        let Lifecycle { manager, mount, .. } = &lifecycle;
        tokio::join!(expansion::follow(manager, mount, &spec), lifecycle.republish(&spec), mount.released.cancelled());
    }

    lifecycle.tear_down().await;
    lifecycle.manager.mounts.remove(&lifecycle.mount);
}

impl Lifecycle {
    /// Retries until the volume is ready. Returns `None` if it is released first.
    async fn set_up(&mut self) -> Option<Arc<VolumeSpec>> {
        let released = self.mount.released.clone();
        let mut specs = self.mount.spec.subscribe();
        let mut drivers = self.manager.plugins.subscribe();
        let mut node = self.manager.mounts.subscribe_node();
        let mut backoff = OPERATION_BACKOFF;

        loop {
            let spec = released.run_until_cancelled(specs.wait_for(Option::is_some)).await?.ok()?.clone()?;
            let Err(error) = self.attempt(&spec).await? else {
                self.mount.phase.send_replace(Phase::Ready);
                return Some(spec);
            };

            let operation = match (&error, spec.is_block) {
                (Error::NotAttached(_), _) => "MountVolume.WaitForAttach",
                (Error::Staging(_), false) => "MountVolume.MountDevice",
                (Error::Staging(_), true) => "MapVolume.SetUpDevice",
                (_, false) => "MountVolume.SetUp",
                (_, true) => "MapVolume.MapPodDevice",
            };
            self.report(if spec.is_block { "FailedMapVolume" } else { "FailedMount" }, operation, &error);

            tokio::select! {
                () = released.cancelled() => return None,
                () = backoff.wait() => {}
                _ = drivers.changed() => {}
                _ = node.changed() => {}
            }
        }
    }

    /// Makes one attempt. A release interrupts it only before it has changed anything.
    async fn attempt(&mut self, spec: &VolumeSpec) -> Option<Result<(), Error>> {
        // A restarted agent adopts the volumes of running Pods, even if their driver is down.
        let was_complete = self.record.as_ref().is_some_and(|record| record.is_complete);
        if was_complete && matches!(host::is_mounted(self.mount.path()).await, Ok(true)) {
            return Some(Ok(()));
        }

        let settings = match self.mount.released.run_until_cancelled(self.csi_settings(spec)).await? {
            Ok(settings) => settings,
            Err(error) => return Some(Err(error)),
        };

        let started_at = Instant::now();
        let result =
            report_if_slow(self.manager.clone(), self.mount.clone(), "mount", self.mount_volume(spec, settings)).await;
        let plugin = match spec.source {
            Source::Csi(_) => "csi",
            Source::Nfs(_) => "nfs",
            Source::Image { .. } | Source::Device { .. } => "local-volume",
        };
        self.manager.observer.volume_set_up(plugin, result.is_ok(), started_at.elapsed());
        Some(result)
    }

    async fn csi_settings(&self, spec: &VolumeSpec) -> Result<Option<CsiSettings>, Error> {
        let Source::Csi(source) = &spec.source else { return Ok(None) };
        self.manager.plugins.activate().await?;
        let csi = self.csi(&source.driver, &source.volume_handle)?;

        match &self.record {
            // The node has rebooted without a server, and repeats the mount that it had.
            Some(record) if !(self.manager.node.has_listed_pods)() => Ok(record.csi.clone()),
            _ => csi.settings(spec).await.map(Some),
        }
    }

    async fn mount_volume(&mut self, spec: &VolumeSpec, settings: Option<CsiSettings>) -> Result<(), Error> {
        let mount = self.mount.clone();
        let target = mount.path();
        let mut volume = mount.volume.lock().await;
        if spec.has_access_mode("ReadWriteOncePod") && volume.users.iter().any(|user| user != target) {
            return Err(Error::SinglePod);
        }

        let is_untouched = self.record.is_none();
        let record = Record { location: mount.location.clone(), csi: settings, is_complete: false };
        self.save(record.clone()).await?;
        volume.users.insert(target.to_owned());

        let settings = record.csi.clone().unwrap_or_default();
        if !volume.is_staged
            && let Err(error) = self.stage(spec, &settings).await
        {
            if is_untouched && error.is_final() {
                self.discard_record(&mut volume).await;
            }
            return Err(Error::Staging(Box::new(error)));
        }

        let published = self.publish(spec, &settings).await;
        // Publishing may have failed because the driver lost its staged mount. Staging is idempotent, so it is
        // repeated.
        volume.is_staged = published.is_ok();
        if is_untouched && published.as_ref().is_err_and(Error::is_final) && !self.is_staged_by_driver(spec) {
            self.discard_record(&mut volume).await;
        }
        published?;

        if let Some(group) = FsGroup::of(&spec.pod)
            && self.applies_fs_group(spec, &settings, volume.users.len() == 1)?
        {
            host::blocking("apply fsGroup to", target, move |target| group.apply(target)).await?;
        }
        self.save(Record { is_complete: true, ..record }).await
    }

    fn is_staged_by_driver(&self, spec: &VolumeSpec) -> bool {
        let Source::Csi(source) = &spec.source else { return false };
        self.csi(&source.driver, &source.volume_handle).map_or(true, |csi| csi.staging().is_some())
    }

    /// Undoes an attempt whose first call the driver rejected. The driver would reject the teardown too, and the Pod
    /// could never be deleted.
    async fn discard_record(&mut self, volume: &mut VolumeState) {
        let Some(record) = &self.record else { return };
        let location = &record.location;
        let discard = async {
            host::remove_mount_point(&location.target, location.target_parents()).await?;
            if let Some(staging) = location.staging.as_ref().filter(|_| volume.users.len() == 1) {
                host::remove_mount_point(staging, location.staging_parents()).await?;
            }
            record.delete(&self.manager.node.root_dir).await
        };

        match discard.await {
            Ok(()) => {
                volume.users.remove(&location.target);
                self.record = None;
            }
            Err(error) => tracing::warn!(%error, "failed to clean up after a rejected mount"),
        }
    }

    /// Only the first write must succeed, so that a node with a full disk can repeat its mounts after a reboot.
    async fn save(&mut self, record: Record) -> Result<(), Error> {
        if self.record.as_ref() == Some(&record) {
            return Ok(());
        }

        match record.save(&self.manager.node.root_dir).await {
            Ok(()) => {}
            Err(error) if self.record.is_some() => tracing::warn!(%error, "failed to update a mount record"),
            Err(error) => return Err(error),
        }
        self.record = Some(record);
        Ok(())
    }

    async fn stage(&self, spec: &VolumeSpec, settings: &CsiSettings) -> Result<(), Error> {
        let Some(staging) = &self.mount.location.staging else { return Ok(()) };
        match &spec.source {
            Source::Csi(source) => self.csi(&source.driver, &source.volume_handle)?.stage(spec, source, settings).await,
            Source::Image { path, bytes } => image::stage(path, *bytes, staging, self.manager.disk_budget).await,
            Source::Device { path, fs_type } => device::stage(spec, path, fs_type.as_deref(), staging).await,
            Source::Nfs(_) => Ok(()),
        }
    }

    async fn publish(&self, spec: &VolumeSpec, settings: &CsiSettings) -> Result<(), Error> {
        let location = &self.mount.location;
        match &spec.source {
            Source::Csi(source) => {
                self.csi(&source.driver, &source.volume_handle)?.publish(spec, source, settings).await
            }
            Source::Image { .. } | Source::Device { .. } => {
                image::publish(&location.staging.clone().unwrap_or_default(), &location.target).await
            }
            Source::Nfs(source) => nfs::publish(spec, source, &location.target).await,
        }
    }

    fn applies_fs_group(&self, spec: &VolumeSpec, settings: &CsiSettings, is_only_user: bool) -> Result<bool, Error> {
        Ok(match &spec.source {
            _ if spec.read_only || spec.is_block => false,
            Source::Csi(source) => {
                !self.csi(&source.driver, &source.volume_handle)?.supports(Capability::VolumeMountGroup)
                    && csi_requests::allows_fs_group(spec, source, &settings.driver)
            }
            Source::Image { .. } | Source::Device { .. } => is_only_user,
            Source::Nfs(_) => false,
        })
    }

    /// Lets a driver refresh a volume's contents or tokens, until the volume is released.
    async fn republish(&self, spec: &VolumeSpec) {
        let settings = self.record.as_ref().and_then(|record| record.csi.as_ref());
        let Some(settings) = settings.filter(|settings| settings.driver.requires_republish == Some(true)) else {
            return;
        };

        while self.mount.released.run_until_cancelled(tokio::time::sleep(REPUBLISH_INTERVAL)).await.is_some() {
            let _volume = self.mount.volume.lock().await;
            if let Err(error) = self.publish(spec, settings).await {
                self.report("FailedMount", "MountVolume.SetUp", &error);
            }
        }
    }

    /// Retries until nothing is mounted.
    async fn tear_down(&self) {
        let Some(record) = &self.record else { return };
        let mut drivers = self.manager.plugins.subscribe();
        let mut backoff = OPERATION_BACKOFF;

        while let Err(error) =
            report_if_slow(self.manager.clone(), self.mount.clone(), "unmount", self.unmount_volume(record)).await
        {
            self.report("FailedUnmount", "UnmountVolume.TearDown", &error);
            tokio::select! {
                () = backoff.wait() => {}
                _ = drivers.changed() => {}
            }
        }
    }

    async fn unmount_volume(&self, record: &Record) -> Result<(), Error> {
        let location = &self.mount.location;
        let mut volume = self.mount.volume.lock().await;
        let csi = match &location.volume {
            VolumeId::Csi { driver, handle } => Some(self.csi(driver, handle)?),
            VolumeId::Nfs { .. } | VolumeId::Image { .. } => None,
        };

        // The bind mount of a subPath would keep the filesystem in use after it is detached.
        let pod_dir = pod_directory(&self.manager.node.root_dir, &location.pod_uid);
        host::blocking("unmount the subPaths in", &pod_dir, subpath::release_all).await?;

        match &csi {
            Some(csi) => csi.unpublish().await?,
            None => host::unmount(&location.target).await?,
        }
        host::remove_mount_point(&location.target, location.target_parents()).await?;

        if let Some(staging) = location.staging.as_ref().filter(|_| volume.users.len() == 1) {
            volume.is_staged = false;
            match &csi {
                Some(csi) => csi.unstage().await?,
                None => host::unmount(staging).await?,
            }
            host::remove_mount_point(staging, location.staging_parents()).await?;
        }

        record.delete(&self.manager.node.root_dir).await?;
        volume.users.remove(&location.target);
        Ok(())
    }

    fn csi<'a>(&'a self, driver: &str, handle: &'a str) -> Result<CsiVolume<'a>, Error> {
        CsiVolume::new(&self.manager, &self.mount.location, driver, handle)
    }

    fn report(&self, reason: &'static str, operation: &str, error: &Error) {
        let name = &self.mount.location.name;
        warn(&self.manager, &self.mount, reason, format!("{operation} failed for volume {name:?} : {error}"));
    }
}

/// Awaits `operation`, and records an Event long before a hung driver or server makes it time out.
async fn report_if_slow<T>(
    manager: Arc<VolumeManager>,
    mount: Arc<Mount>,
    verb: &str,
    operation: impl Future<Output = T>,
) -> T {
    let mut operation = Box::pin(operation);
    if let Ok(result) = tokio::time::timeout(SLOW_OPERATION, &mut operation).await {
        return result;
    }

    let message = format!("Still waiting to {verb} volume {:?} after {SLOW_OPERATION:?}", mount.location.name);
    warn(&manager, &mount, "SlowVolumeOperation", message);
    operation.await
}

/// Records an Event for the mount's Pod, or for the node if the Pod was deleted while the kubelet was down.
fn warn(manager: &VolumeManager, mount: &Mount, reason: &'static str, message: String) {
    // An offline node has only its log.
    tracing::warn!(pod_uid = mount.location.pod_uid, "{message}");
    match &*mount.spec.borrow() {
        Some(spec) => manager.node.recorder.pod(&spec.pod, Severity::Warning, reason, message),
        None => manager.node.recorder.node(None, Severity::Warning, reason, message),
    }
}
