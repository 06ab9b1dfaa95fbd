//! Sandbox networks set up by CNI plugins, persisted across restarts of the runtime.
//!
//! ```text
//!   ROOT/networks/SANDBOX         a bind mount of the network namespace, which keeps it alive
//!                /SANDBOX.made    the CNI attachment and the Pod's identity, needed for DEL
//! ```

use std::{
    fs, io,
    net::IpAddr,
    ops::Range,
    path::{Path, PathBuf},
};

use cni::{
    Namespace,
    plugins::{Attachment, PluginError, Plugins, SandboxInfo},
};
use cri::v1;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The CNI-managed networks of all sandboxes.
#[derive(Debug)]
pub struct CniNetworks {
    plugins: Plugins,
    dir: PathBuf,
}

/// A failure to set up or tear down a CNI network.
#[derive(Debug, thiserror::Error)]
pub enum CniNetworkError {
    /// A plugin failed.
    #[error(transparent)]
    Plugin(#[from] PluginError),
    /// The namespace or its record cannot be stored or removed.
    #[error("failed to update the Pod's network state at {path}: {source}")]
    State {
        /// The path of the namespace mount or record.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

#[derive(Serialize, Deserialize)]
struct AttachmentRecord {
    names: [String; 3],
    attachment: Attachment,
}

impl CniNetworks {
    /// Uses the `networks` directory under the runtime's `root`.
    pub fn new(plugins: Plugins, root: &Path) -> Self {
        Self { plugins, dir: root.join("networks") }
    }

    /// Creates a sandbox's network namespace, owned by a user namespace with the range `users` if given, and runs CNI
    /// ADD. Returns at least one IP.
    ///
    /// # Errors
    /// Fails if a plugin or a syscall fails.
    pub async fn add(
        &self,
        sandbox: &str,
        config: &v1::PodSandboxConfig,
        users: Option<Range<u32>>,
        blocks: &[IpNet],
    ) -> Result<(Namespace, Vec<IpAddr>), CniNetworkError> {
        let path = self.dir.join(sandbox);
        let state_error = |source: io::Error| CniNetworkError::State { path: path.clone(), source };
        fs::create_dir_all(&self.dir).map_err(state_error)?;

        let namespace = users.as_ref().map_or_else(Namespace::new, Namespace::with_user_namespace);
        let namespace = namespace.and_then(|own| own.mount(&path).map(|()| own)).map_err(state_error)?;
        let v1::PodSandboxMetadata { name, namespace: pod_namespace, uid, .. } =
            config.metadata.clone().unwrap_or_default();
        let names = [name, pod_namespace, uid];
        let pod = SandboxInfo { id: sandbox, names: names.each_ref().map(String::as_str), namespace: &path };
        let result = match self.plugins.add(pod, blocks).await {
            Ok((attachment, ips)) => {
                let text =
                    serde_json::to_vec(&AttachmentRecord { names, attachment }).expect("serialization is infallible");
                fs::write(self.record_path(sandbox), text).map_err(state_error).map(|()| ips)
            }
            Err(error) => Err(error.into()),
        };
        if result.is_err() {
            // Report the original error, not a cleanup error.
            let _ = self.remove(sandbox).await;
        }
        Ok((namespace, result?))
    }

    /// Opens the network namespace that an earlier runtime created. Returns `None` after a reboot.
    pub fn find(&self, sandbox: &str) -> Option<Namespace> {
        Namespace::open(&self.dir.join(sandbox)).ok()
    }

    /// Lists the sandboxes that still have a network.
    pub fn sandbox_ids(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| !name.contains('.')).collect()
    }

    /// Runs CNI DEL and removes the sandbox's network namespace. Succeeds if there is none.
    ///
    /// # Errors
    /// Fails if a plugin or a syscall fails. The caller should retry.
    pub async fn remove(&self, sandbox: &str) -> Result<(), CniNetworkError> {
        let path = self.dir.join(sandbox);
        let record = fs::read(self.record_path(sandbox))
            .ok()
            .and_then(|text| serde_json::from_slice::<AttachmentRecord>(&text).ok());
        if let Some(AttachmentRecord { names, attachment }) = record {
            let pod = SandboxInfo { id: sandbox, names: names.each_ref().map(String::as_str), namespace: &path };
            self.plugins.remove(pod, &attachment).await?;
        }

        for path in [self.record_path(sandbox), path] {
            Namespace::unmount(&path).map_err(|source| CniNetworkError::State { path, source })?;
        }
        Ok(())
    }

    fn record_path(&self, sandbox: &str) -> PathBuf {
        self.dir.join(format!("{sandbox}.made"))
    }
}
