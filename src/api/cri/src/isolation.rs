//! Selects the worker process that runs a sandbox's Wasm containers.
//!
//! The kubelet sets [`ANNOTATION`] in the sandbox's config, and discards a Pod's own value. The annotation names only a level. The
//! worker's identity comes from the sandbox's metadata, so no value leads into the worker of another namespace or Pod.

use std::fmt;

use crate::v1;

/// The RuntimeClass handler that gives a Pod its own worker. A runtime lists it in its status only if it also honours [`ANNOTATION`].
pub const HANDLER: &str = "wasm-isolated";
/// The sandbox annotation with the [`Isolation`]. Other kubelets and earlier releases do not set it.
pub const ANNOTATION: &str = "coracle.dev/wasm-worker";

const SHARED: &str = "shared";
const NAMESPACE: &str = "namespace";
const POD: &str = "pod";

/// The Pods with which a Pod may share a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Pods of any namespace.
    Shared,
    /// Pods of its namespace.
    Namespace,
    /// None.
    Pod,
}

impl Isolation {
    /// Sets [`ANNOTATION`].
    pub fn annotate(self, config: &mut v1::PodSandboxConfig) {
        let level = match self {
            Self::Shared => SHARED,
            Self::Namespace => NAMESPACE,
            Self::Pod => POD,
        };
        config.annotations.insert(ANNOTATION.to_owned(), level.to_owned());
    }
}

/// Identifies a worker on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WorkerKey {
    /// The worker of all Pods that request no other.
    Shared,
    /// The worker of the namespace with this name.
    Namespace(String),
    /// The worker of one Pod.
    Pod {
        /// The Pod's namespace.
        namespace: String,
        /// The Pod's UID.
        uid: String,
    },
}

impl WorkerKey {
    /// Returns the worker that a sandbox requests. The runtime may isolate the sandbox further, but never less.
    pub fn requested(config: &v1::PodSandboxConfig, runtime_handler: &str) -> Self {
        let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
        let options = security.and_then(|security| security.namespace_options.as_ref());
        let is_host_network = options.is_some_and(|options| options.network() == v1::NamespaceMode::Node);
        let may_share = !is_host_network && runtime_handler != HANDLER;

        let v1::PodSandboxMetadata { namespace, uid, .. } = config.metadata.clone().unwrap_or_default();
        match config.annotations.get(ANNOTATION).map(String::as_str) {
            None | Some(SHARED) if may_share => Self::Shared,
            Some(NAMESPACE) if may_share => Self::Namespace(namespace),
            // A level of a later release gets the strictest one.
            _ => Self::Pod { namespace, uid },
        }
    }
}

impl fmt::Display for WorkerKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shared => formatter.write_str("shared"),
            Self::Namespace(namespace) => write!(formatter, "namespace/{namespace}"),
            Self::Pod { namespace, uid } => write!(formatter, "pod/{namespace}/{uid}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(annotation: Option<&str>) -> v1::PodSandboxConfig {
        let metadata = v1::PodSandboxMetadata { namespace: "team".into(), uid: "1".into(), ..Default::default() };
        let annotations = annotation.map(|value| (ANNOTATION.to_owned(), value.to_owned())).into_iter().collect();
        v1::PodSandboxConfig { metadata: Some(metadata), annotations, ..Default::default() }
    }

    fn own_worker() -> WorkerKey {
        WorkerKey::Pod { namespace: "team".into(), uid: "1".into() }
    }

    #[test]
    fn kubelet_overrides_the_annotation_of_the_pod() {
        for (isolation, expected) in [
            (Isolation::Shared, WorkerKey::Shared),
            (Isolation::Namespace, WorkerKey::Namespace("team".into())),
            (Isolation::Pod, own_worker()),
        ] {
            let mut config = config(Some("namespace/other"));
            isolation.annotate(&mut config);
            assert_eq!(WorkerKey::requested(&config, "spin"), expected);
        }
    }

    #[test]
    fn handler_gives_a_pod_its_own_worker() {
        for annotation in [None, Some(SHARED), Some(NAMESPACE)] {
            assert_eq!(WorkerKey::requested(&config(annotation), HANDLER), own_worker());
        }
    }

    #[test]
    fn host_network_gives_a_pod_its_own_worker() {
        let options = v1::NamespaceOption { network: v1::NamespaceMode::Node as i32, ..Default::default() };
        let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
        let linux = v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() };

        let config = v1::PodSandboxConfig { linux: Some(linux), ..config(None) };

        assert_eq!(WorkerKey::requested(&config, ""), own_worker());
    }

    #[test]
    fn unknown_level_gives_a_pod_its_own_worker() {
        assert_eq!(WorkerKey::requested(&config(Some("container")), ""), own_worker());
    }
}
