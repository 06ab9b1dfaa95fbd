//! The files that the kubelet adds to every container: its log, its termination log and `/etc/hosts`.
//!
//! They are left to a runtime that creates them on first use. See [`runtime_ipc::deferred_files`].

use std::{
    io,
    path::{Path, PathBuf},
};

use cri::v1;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::pod::{PodExt, pod_directory};
use kubelet_volumes::PodVolumes;
use runtime_ipc::deferred_files::{DeferredFiles, LOG_LINK_DIR, MANAGED_LOG, create_file};

use super::{
    config::TERMINATION_MESSAGE_PATH,
    hosts::{self, HOSTS_PATH},
};
use crate::{context::Context, eviction::Limits};

/// A larger file, such as the hosts file of a node with a block list, is written instead of being held in the runtime's
/// memory.
const DEFERRED_BYTES_MAX: usize = 4096;

/// An error providing a container's files.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilesError {
    #[error("failed to read the node's hosts file: {0}")]
    ReadHosts(#[source] io::Error),
    #[error("failed to create {}: {source}", path.display())]
    Create { path: PathBuf, source: io::Error },
}

/// Adds the termination log and the hosts file to `config`, and creates whatever the runtime does not.
pub(super) async fn add(
    context: &Context,
    pod: &Pod,
    container: &Container,
    volumes: &PodVolumes,
    ips: &[String],
    config: &mut v1::ContainerConfig,
) -> Result<(), FilesError> {
    let root = &context.config.root_dir;
    let dir = pod_directory(root, pod.uid());
    let mut files: Vec<(&str, PathBuf, String)> = Vec::new();

    let message_path = container.termination_message_path.as_deref().unwrap_or(TERMINATION_MESSAGE_PATH);
    if !message_path.is_empty() {
        let mut random = [0; 4];
        context.config.entropy.fill(&mut random);
        files.push((message_path, dir.join("containers").join(&container.name).join(hex::encode(random)), "".into()));
    }

    if needs_hosts_file(&config.mounts, message_path) {
        let content = hosts::content(pod, ips, &context.config.cluster_domain).map_err(FilesError::ReadHosts)?;
        files.push((HOSTS_PATH, dir.join("etc-hosts"), content));
    }

    let is_offered = context.extensions.lock().deferred_files;
    let mut deferred = DeferredFiles::default();
    for (container_path, host_path, content) in files {
        let is_in_volume =
            config.mounts.iter().any(|mount| Path::new(container_path).starts_with(&mount.container_path));
        if is_offered && !is_in_volume && content.len() <= DEFERRED_BYTES_MAX {
            deferred.files.push((container_path.into(), content));
        } else {
            create_file(&host_path, &content).map_err(failed(&host_path))?;
        }

        let container_path = container_path.to_owned();
        let host_path = host_path.to_string_lossy().into_owned();
        config.mounts.push(v1::Mount { container_path, host_path, ..Default::default() });
    }

    if !is_offered {
        let logs = context.pod_logs.claim(pod).join(&container.name);
        return std::fs::create_dir_all(&logs).map_err(failed(&logs));
    }

    if let Some(deferral) = &volumes.deferral {
        deferred.volumes = deferral.of_container(&context.volumes, pod, container).await;
    }
    deferred.annotate(&mut config.annotations);
    if let Some(limits) = Limits::of(pod, volumes) {
        limits.of_container(&container.name, dir.join("volumes")).annotate(&mut config.annotations);
    }
    let limits = format!("{},{}", context.config.log_bytes_max, context.config.log_files_max);
    config.annotations.insert(MANAGED_LOG.to_owned(), limits);
    if let Some(dir) = context.pod_logs.link_dir() {
        config.annotations.insert(LOG_LINK_DIR.to_owned(), dir.to_string_lossy().into_owned());
    }
    Ok(())
}

fn needs_hosts_file(mounts: &[v1::Mount], message_path: &str) -> bool {
    let mut mount_points = mounts.iter().map(|mount| mount.container_path.as_str()).chain([message_path]);
    !mount_points.any(|path| Path::new(path) == Path::new(HOSTS_PATH))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> FilesError {
    move |source| FilesError::Create { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_mount_at_etc_hosts_is_kept() {
        let mount = |path: &str| [v1::Mount { container_path: path.to_owned(), ..Default::default() }];
        assert!(needs_hosts_file(&mount("/etc"), TERMINATION_MESSAGE_PATH));
        assert!(!needs_hosts_file(&mount("/etc/hosts"), TERMINATION_MESSAGE_PATH));
    }
}
