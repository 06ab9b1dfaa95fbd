//! Defers writing a Pod's volumes, and requesting its tokens, until something can read them. See
//! [`runtime_ipc::deferred_files`] for the protocol.
//!
//! A deferred volume is still validated on every change, so a missing ConfigMap or Secret blocks the Pod as usual.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use component_base::Tasks;
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use parking_lot::Mutex;
use runtime_ipc::deferred_files::{DeferredVolumes, Listener, SERVICE_ACCOUNT_DIR};

use super::{PodVolumes, Scope, Setup, VolumeError, mounts::container_path, plan, set_up, specified};
use crate::{
    context::Context,
    events::Severity,
    pod::{config::pod_directory, objects::PodObjects, operations::retry_delay, traits::PodExt},
    pods::Pods,
};

/// The deferrals of all Pods that have a deferrable volume.
#[derive(Debug, Default)]
pub struct Deferrals {
    by_uid: Mutex<HashMap<String, Arc<Deferral>>>,
    /// Whether the runtime can request volumes.
    is_served: AtomicBool,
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

    async fn write(&self, context: &Context, pod: &Pod) -> Result<(), VolumeError> {
        let mut objects = self.objects.lock().await;
        if self.is_written() {
            return Ok(());
        }

        let no_objects = || VolumeError { volume: String::new(), cause: "the pod's volumes are not valid".to_owned() };
        set_up(context, pod, objects.as_ref().ok_or_else(no_objects)?, Scope::Deferrable).await?;
        self.is_written.store(true, Ordering::Release);
        *objects = None;
        Ok(())
    }

    /// Writes the volumes for a container that is about to start, retrying until that succeeds.
    pub async fn write_with_retries(&self, context: &Context, pod: &Pod) {
        let mut failures = 0;
        while let Err(error) = self.write(context, pod).await {
            context.recorder.pod(pod, Severity::Warning, "FailedMount", error.to_string());
            tokio::time::sleep(retry_delay(failures)).await;
            failures += 1;
        }
    }

    /// Describes the volumes of `container` that do not exist yet.
    pub async fn of_container(&self, context: &Context, pod: &Pod, container: &Container) -> Option<DeferredVolumes> {
        let objects = self.objects.lock().await.clone()?;
        let (mut mounts, mut cluster_ca) = (Vec::new(), None);
        for mount in container.volume_mounts.iter().flatten() {
            let volume = specified(pod).iter().find(|volume| volume.name == mount.name && is_deferrable(pod, volume));
            let (Some(volume), path) = (volume, PathBuf::from(container_path(mount))) else { continue };

            if path == Path::new(SERVICE_ACCOUNT_DIR)
                && let Ok(Setup::Files(files)) = plan(context, pod, volume, &objects, None).await
            {
                cluster_ca = files.get("ca.crt").map(|file| String::from_utf8_lossy(&file.data).into());
            }
            mounts.push(path);
        }
        (!mounts.is_empty()).then(|| DeferredVolumes::new(socket_path(&context.config.root_dir), mounts, cluster_ca))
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
///
/// # Errors
/// Returns the error of the first volume that fails.
pub async fn prepare(context: &Context, pod: &Pod, objects: &Arc<PodObjects>) -> Result<PodVolumes, VolumeError> {
    if !specified(pod).iter().any(|volume| is_deferrable(pod, volume)) {
        return set_up(context, pod, objects, Scope::All).await;
    }

    let deferral = context.deferrals.by_uid.lock().entry(pod.uid().to_owned()).or_default().clone();
    let mut deferred_objects = deferral.objects.lock().await;
    let is_offered = context.extensions.lock().deferred_files && context.deferrals.is_served.load(Ordering::Relaxed);
    let mut is_deferred = is_offered && !deferral.is_written() && !has_exec_handlers(pod);

    if is_deferred {
        let mut volumes = set_up(context, pod, objects, Scope::Immediate).await?;
        // An earlier kubelet may have written them.
        let exists = |volume: &Volume| volumes.volumes.get(&volume.name).is_some_and(|host| host.path.exists());
        is_deferred = !pod_directory(&context.config.root_dir, pod.uid()).exists()
            || !specified(pod).iter().any(|volume| is_deferrable(pod, volume) && exists(volume));

        if is_deferred {
            *deferred_objects = Some(objects.clone());
            volumes.deferral = Some(deferral.clone());
            return Ok(volumes);
        }
    }

    let volumes = set_up(context, pod, objects, Scope::All).await?;
    deferral.is_written.store(true, Ordering::Release);
    *deferred_objects = None;
    Ok(volumes)
}

fn socket_path(root: &Path) -> PathBuf {
    root.join("volumes.sock")
}

/// Serves the runtime's requests for volumes. If the socket cannot be bound, no volume is deferred.
pub fn serve_requests(context: &Arc<Context>, pods: &Pods, tasks: &Tasks) {
    let listener = match Listener::bind(&socket_path(&context.config.root_dir)) {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!(%error, "failed to serve volume requests; writing all volumes in advance"),
    };
    context.deferrals.is_served.store(true, Ordering::Relaxed);

    let (context, pods) = (context.clone(), pods.clone());
    tasks.spawn("volume-requests", async move {
        let (context, pods) = (&*context, &pods);
        listener.serve(|uid| async move { write_on_request(context, pods, &uid).await }).await;
    });
}

async fn write_on_request(context: &Context, pods: &Pods, uid: &str) -> Result<(), String> {
    let deferral = context.deferrals.by_uid.lock().get(uid).cloned();
    let (deferral, (pod, mailbox)) =
        deferral.zip(pods.by_uid(uid)).ok_or_else(|| format!("the kubelet has no valid volumes for pod {uid}"))?;

    deferral.write(context, &pod).await.map_err(|error| error.to_string())?;
    // The worker now has to renew the tokens.
    mailbox.objects_changed();
    Ok(())
}

/// Returns whether the kubelet alone provides the contents of `volume`, and no container needs it to resolve a `subPath`.
pub(super) fn is_deferrable(pod: &Pod, volume: &Volume) -> bool {
    let is_disk = volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref().is_none_or(str::is_empty));
    let is_files = volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some();

    let is_set = |path: &Option<String>| path.as_ref().is_some_and(|path| !path.is_empty());
    let mut mounts = containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    (is_disk || is_files)
        && !mounts.any(|mount| mount.name == volume.name && (is_set(&mount.sub_path) || is_set(&mount.sub_path_expr)))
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

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.init_containers().iter().chain(pod.containers())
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
