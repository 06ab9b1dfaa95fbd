//! The runtime's side of [`runtime_ipc::deferred_files`], as far as it is not specific to Wasm.

use std::{collections::HashMap, path::Path};

use cri::{
    log::{Link, rotation::Limits},
    reason::Reason,
    v1,
};
use runtime_ipc::deferred_files::{DeferredFiles, LOG_LINK_DIR, MANAGED_LOG, VolumesRequired, create_file};
use tonic::{Status, metadata::MetadataMap};

/// Takes the deferred files out of a new container's config. Those of a Linux container are created at once.
pub fn take(config: &mut v1::ContainerConfig, pod_uid: &str, is_linux: bool) -> Result<DeferredFiles, Status> {
    let deferred = DeferredFiles::take(&mut config.annotations, pod_uid);
    if !is_linux {
        return Ok(deferred);
    }
    if deferred.volumes.is_some() {
        return Err(Reason::VolumesRequired.attach(Status::failed_precondition(VolumesRequired.to_string())));
    }

    for mount in &config.mounts {
        if let Some(content) = deferred.file(Path::new(&mount.container_path)) {
            create_file(Path::new(&mount.host_path), content)
                .map_err(|error| Status::internal(format!("failed to create {}: {error}", mount.host_path)))?;
        }
    }
    Ok(DeferredFiles::default())
}

/// A malformed value of [`MANAGED_LOG`].
#[derive(Debug, thiserror::Error)]
#[error("invalid annotation {MANAGED_LOG}: {0:?} is not BYTES,FILES")]
pub struct InvalidLogLimits(String);

/// Returns the limits of a log that the runtime or a shim rotates.
pub fn log_limits(annotations: &HashMap<String, String>) -> Result<Option<Limits>, InvalidLogLimits> {
    let Some(value) = annotations.get(MANAGED_LOG) else { return Ok(None) };
    let limits = value
        .split_once(',')
        .and_then(|(bytes, files)| Some(Limits { bytes_max: bytes.parse().ok()?, files_max: files.parse().ok()? }));
    limits.map(Some).ok_or_else(|| InvalidLogLimits(value.clone()))
}

/// Returns the symlink for the log of a Wasm container. The kubelet creates that of a Linux container, whose log exists from the start.
pub fn log_link(annotations: &HashMap<String, String>, container_id: &str) -> Option<Link> {
    annotations.get(LOG_LINK_DIR).map(|dir| Link { dir: dir.into(), container_id: container_id.to_owned() })
}

/// Creates a managed log before its path is returned to a client such as crictl, which expects the file to exist.
pub fn create_log_for_client(request: &MetadataMap, status: &v1::ContainerStatus) {
    let user_agent = request.get("user-agent").and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !user_agent.starts_with(cri::client::USER_AGENT)
        && status.annotations.contains_key(MANAGED_LOG)
        && let Err(error) = cri::log::create(Path::new(&status.log_path))
    {
        tracing::debug!(%error, path = status.log_path, "failed to create container log");
    }
}
