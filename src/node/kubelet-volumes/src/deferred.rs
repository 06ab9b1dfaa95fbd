//! Defers writing a Pod's volumes, and requesting its tokens, until something can read them. See
//! [`runtime_ipc::deferred_files`] for the protocol.
//!
//! A deferred volume is still validated on every change, so a missing ConfigMap or Secret blocks the Pod as usual.
//!
//! All volumes of a Pod are written before a container starts if the Pod has an exec probe or hook, or if that container mounts one of them and:
//!
//! - is a Linux container;
//! - imports a file API, as JavaScript, Python and Go components always do;
//! - imports a host interface such as config, or is a Spin application, and mounts a volume other than the service account's; or
//! - mounts a volume where the runtime looks for CA certificates.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use kubelet_base::{
    events::Severity,
    objects::PodObjects,
    pod::{PodExt, pod_directory},
    retry::OPERATION_BACKOFF,
    volume_source::{VolumeSource, specified},
};
use parking_lot::Mutex;
use runtime_ipc::deferred_files::{DeferredVolumes, SERVICE_ACCOUNT_DIR};

use super::{
    PodVolumes, Scope, SetupError, VolumeError, VolumeManager,
    mounts::{container_path, has_sub_path},
    nested,
    plan::{self, Plan},
    set_up,
    uses::containers,
};

/// The deferrals of all Pods that have a deferrable volume.
#[derive(Debug, Default)]
pub struct Deferrals {
    by_uid: Mutex<HashMap<String, Arc<Deferral>>>,
}

/// The state of one Pod's deferrable volumes.
#[derive(Debug, Default)]
pub struct Deferral {
    is_written: AtomicBool,
    /// While the volumes are deferred, the last objects that they were valid for. The lock serializes writes.
    objects: tokio::sync::Mutex<Option<Arc<PodObjects>>>,
}

impl Deferral {
    /// Returns whether the volumes exist on disk.
    pub fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Acquire)
    }

    async fn write(&self, manager: &VolumeManager, pod: &Pod) -> Result<(), VolumeError> {
        let mut objects = self.objects.lock().await;
        if self.is_written() {
            return Ok(());
        }

        let no_objects = || VolumeError { volume: String::new(), source: SetupError::NotValidated };
        set_up(manager, pod, objects.as_ref().ok_or_else(no_objects)?, Scope::Deferrable).await?;
        self.is_written.store(true, Ordering::Release);
        *objects = None;
        Ok(())
    }

    /// Writes the volumes for a container that is about to start, retrying until that succeeds.
    pub async fn write_with_retries(&self, manager: &VolumeManager, pod: &Pod) {
        let report = |message| manager.node.recorder.pod(pod, Severity::Warning, "FailedMount", message);
        OPERATION_BACKOFF.retry(|| self.write(manager, pod), |error| report(error.to_string())).await;
    }

    /// Describes the volumes of `container` that do not exist yet.
    pub async fn of_container(
        &self,
        manager: &VolumeManager,
        pod: &Pod,
        container: &Container,
    ) -> Option<DeferredVolumes> {
        let socket = manager.agent_socket.as_ref()?;
        let objects = self.objects.lock().await.clone()?;
        let mut mounts = Vec::new();
        let mut cluster_ca = None;
        for mount in container.volume_mounts.iter().flatten() {
            let volume = specified(pod).iter().find(|volume| volume.name == mount.name && is_deferrable(pod, volume));
            let Some(volume) = volume else { continue };

            let path = PathBuf::from(container_path(mount));
            if path == Path::new(SERVICE_ACCOUNT_DIR)
                && let Ok(Plan::Host(setup)) =
                    plan::of(VolumeSource::of(volume), &manager.node, pod, &objects, None).await
                && let Some(files) = setup.files()
            {
                cluster_ca = files.get("ca.crt").map(|file| String::from_utf8_lossy(&file.data).into());
            }
            mounts.push(path);
        }
        (!mounts.is_empty()).then(|| DeferredVolumes::new(socket.clone(), mounts, cluster_ca))
    }
}

impl Deferrals {
    /// Drops the deferral of a Pod whose directory is about to be removed, and waits for a write in progress.
    pub async fn remove(&self, uid: &str) {
        let deferral = {
            let mut deferrals = self.by_uid.lock();
            let deferral = deferrals.remove(uid);
            if deferrals.len() * 4 < deferrals.capacity() {
                deferrals.shrink_to_fit();
            }
            deferral
        };

        if let Some(deferral) = deferral {
            *deferral.objects.lock().await = None;
        }
    }
}

/// Sets up the volumes of `pod`. Deferrable ones are only validated, unless they have been needed before.
/// `runtime_defers` is set if the runtime supports deferred files.
///
/// # Errors
/// Returns the error of the first volume that fails.
pub async fn prepare(
    manager: &VolumeManager,
    pod: &Pod,
    objects: &Arc<PodObjects>,
    runtime_defers: bool,
) -> Result<PodVolumes, VolumeError> {
    if !specified(pod).iter().any(|volume| is_deferrable(pod, volume)) {
        return set_up(manager, pod, objects, Scope::All).await;
    }

    let deferral = manager.deferrals.by_uid.lock().entry(pod.uid().to_owned()).or_default().clone();
    let mut deferred_objects = deferral.objects.lock().await;
    let is_offered = runtime_defers && manager.agent_socket.is_some();
    let mut is_deferred = is_offered && !deferral.is_written() && !has_exec_handlers(pod);

    if is_deferred {
        let mut volumes = set_up(manager, pod, objects, Scope::Immediate).await?;
        // An earlier kubelet may have written them.
        let exists = |volume: &Volume| volumes.volumes.get(&volume.name).is_some_and(|host| host.path.exists());
        is_deferred = !pod_directory(&manager.node.root_dir, pod.uid()).exists()
            || !specified(pod).iter().any(|volume| is_deferrable(pod, volume) && exists(volume));

        if is_deferred {
            *deferred_objects = Some(objects.clone());
            volumes.deferral = Some(deferral.clone());
            return Ok(volumes);
        }
    }

    let volumes = set_up(manager, pod, objects, Scope::All).await?;
    deferral.is_written.store(true, Ordering::Release);
    *deferred_objects = None;
    Ok(volumes)
}

/// A failed request of the runtime for deferred volumes.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The Pod with this UID has no worker, or no deferrable volume.
    #[error("the kubelet has no valid volumes for pod {0}")]
    UnknownPod(String),
    /// A volume could not be written.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

impl VolumeManager {
    /// Writes the deferred volumes of `pod`, unless they exist.
    pub async fn write_deferred(&self, pod: &Pod) -> Result<(), RequestError> {
        let deferral = self.deferrals.by_uid.lock().get(pod.uid()).cloned();
        let deferral = deferral.ok_or_else(|| RequestError::UnknownPod(pod.uid().to_owned()))?;
        Ok(deferral.write(self, pod).await?)
    }
}

/// Returns whether the kubelet alone provides the contents of `volume`, and no container needs it to resolve a
/// `subPath` or for a mount point.
pub(super) fn is_deferrable(pod: &Pod, volume: &Volume) -> bool {
    let mut mounts = containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    plan::is_deferrable(VolumeSource::of(volume))
        && !mounts.any(|mount| mount.name == volume.name && has_sub_path(mount))
        && nested::outer_mounts_of(pod, &volume.name).next().is_none()
}

/// Exec probes and hooks must work while the API server, which issues the tokens, is unreachable.
fn has_exec_handlers(pod: &Pod) -> bool {
    containers(pod).any(|container| {
        let probes = [&container.liveness_probe, &container.readiness_probe, &container.startup_probe];
        let hooks = container.lifecycle.iter().flat_map(|hooks| [&hooks.post_start, &hooks.pre_stop]);
        probes.into_iter().flatten().any(|probe| probe.exec.is_some())
            || hooks.flatten().any(|hook| hook.exec.is_some())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(container: Value, volume: Value) -> Pod {
        serde_json::from_value(json!({"spec": {"containers": [container], "volumes": [volume]}})).expect("a pod")
    }

    #[test]
    fn only_kubelet_owned_volumes_without_sub_paths_are_deferrable() {
        for (kind, source, sub_path, expected) in [
            ("projected", json!({}), "", true),
            ("configMap", json!({"name": "c"}), "", true),
            ("configMap", json!({"name": "c"}), "key", false),
            ("emptyDir", json!({}), "", true),
            ("emptyDir", json!({"medium": "Memory"}), "", false),
            ("hostPath", json!({"path": "/data"}), "", false),
        ] {
            let mount = json!({"name": "v", "mountPath": "/v", "subPath": sub_path});
            let pod = pod(json!({"name": "c", "volumeMounts": [mount]}), json!({"name": "v", kind: source}));
            assert_eq!(is_deferrable(&pod, &specified(&pod)[0]), expected, "{kind} {source} {sub_path:?}");
        }
    }

    #[test]
    fn exec_probes_and_hooks_are_detected() {
        for (field, value, expected) in [
            ("livenessProbe", json!({"exec": {}}), true),
            ("lifecycle", json!({"preStop": {"exec": {}}}), true),
            ("readinessProbe", json!({"httpGet": {"port": 80}}), false),
        ] {
            assert_eq!(has_exec_handlers(&pod(json!({"name": "c", field: value}), json!({"name": "v"}))), expected);
        }
    }
}
