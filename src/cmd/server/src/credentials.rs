//! Pre-issued node credentials: a kubeconfig for `system:node:NAME` and the kubelet's serving certificate.

use std::path::Path;

use auth::{
    keyring::{KeyName, Keyring},
    pki,
};
use component_base::Clock;
use fs_utils::data_dir;
use jiff::Timestamp;

use crate::{ServerError, kubeconfig};

/// Everything a node needs to join without a token.
#[derive(Debug, Clone)]
pub struct NodeCredentials {
    /// The node's name.
    pub node_name: String,
    /// The node's kubeconfig, as YAML.
    pub kubeconfig: String,
    /// The kubelet's serving certificate, PEM.
    pub serving_certificate: String,
    /// The kubelet's serving key, PEM.
    pub serving_key: String,
    /// The cluster CA bundle, PEM.
    pub cluster_ca: String,
}

const FILES: [&str; 5] = ["node-name", "node.kubeconfig", "kubelet.crt", "kubelet.key", "ca.crt"];

impl NodeCredentials {
    /// Reads a directory written by [`NodeCredentials::write`].
    ///
    /// # Errors
    /// Fails if a file is missing or unreadable.
    pub fn read(dir: &Path) -> Result<Self, ServerError> {
        let read = |file: &str| {
            let path = dir.join(file);
            fs_utils::text::read(&path).map_err(|source| ServerError::File { path, source })
        };
        Ok(Self {
            node_name: read(FILES[0])?.trim().to_owned(),
            kubeconfig: read(FILES[1])?,
            serving_certificate: read(FILES[2])?,
            serving_key: read(FILES[3])?,
            cluster_ca: read(FILES[4])?,
        })
    }

    /// Writes the credentials to `dir` as owner-only files.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), ServerError> {
        pki::create_private_dir(dir)?;
        let contents =
            [&self.node_name, &self.kubeconfig, &self.serving_certificate, &self.serving_key, &self.cluster_ca];
        for (file, text) in FILES.iter().zip(contents) {
            pki::write_private(&dir.join(file), text.as_bytes())?;
        }
        Ok(())
    }
}

/// Issues credentials for the node `name`.
pub(crate) fn issue(
    keyring: &Keyring,
    servers: &[String],
    name: &str,
    now: Timestamp,
) -> Result<NodeCredentials, ServerError> {
    let user = format!("system:node:{name}");
    let client = keyring.ca(KeyName::Cluster)?.client(&user, &["system:nodes"], now)?;
    let names = [name.to_owned(), "localhost".to_owned(), "127.0.0.1".to_owned()];
    let serving = keyring.ca(KeyName::KubeletServing)?.server(&user, &names, now)?;
    let cluster_ca = keyring.bundle(KeyName::Cluster);
    Ok(NodeCredentials {
        node_name: name.to_owned(),
        kubeconfig: pki::kubeconfig(servers, &cluster_ca, &user, &client),
        serving_certificate: serving.certificate,
        serving_key: serving.key,
        cluster_ca,
    })
}

/// Issues node credentials with the CA in a server's data directory. The server may be running.
///
/// # Errors
/// Fails if the directory holds no cluster, or signing fails.
pub fn issue_node_credentials(data_dir: &Path, name: &str, clock: &dyn Clock) -> Result<NodeCredentials, ServerError> {
    let servers = kubeconfig::servers_in_file(&data_dir.join(data_dir::ADMIN_KUBECONFIG))?;
    let keyring = Keyring::open(&data_dir.join("server/pki"), clock)?;
    issue(&keyring, &servers, name, clock.now())
}
