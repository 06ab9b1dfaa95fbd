//! Publishes an image that was imported on one node to the cluster registry, where all nodes find it under its name.
//!
//! This needs a user's credentials. Nodes may only pull, because a node that could push could replace any image on all
//! other nodes.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use api_client::RequestError;
use cli_base::{
    cluster::{ClusterOptions, ClusterSelector, KubeContext, LocateError, local_kubeconfig, user_kubeconfig},
    output::print_hint,
};
use fs_utils::data_dir;
use images::cluster::Location;
use kube::{
    Config,
    config::{KubeConfigOptions, Kubeconfig},
};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{failed, payload::ImageFile, push_to, registry};
use crate::ClientError;

/// How long an import on a node without a reachable server is delayed.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Publishes the images `names` of `file` to the cluster of the node that serves `cri_socket`. A failure is only a
/// warning, because the import has succeeded and the node may be offline.
pub async fn publish(file: &Path, names: &[&str], cri_socket: &Path, selector: ClusterSelector) {
    let warn = |name: &str, error: &ClientError| {
        print_hint(&format!("warning: {name} is available on this node only: {error}"));
    };
    let (client, file) =
        match connect(cri_socket, selector).await.and_then(|client| Ok((client, ImageFile::open(file)?))) {
            Ok(opened) => opened,
            Err(error) => return names.iter().for_each(|name| warn(name, &error)),
        };

    for name in names {
        match push(&client, &file, name).await {
            Ok(()) => print_hint(&format!("{name} is available on all nodes")),
            Err(error) => warn(name, &error),
        }
    }
}

async fn push(client: &kube::Client, file: &ImageFile, name: &str) -> Result<(), ClientError> {
    push_to(client, &file.payload(name)?, &Location::of(name)?).await.map(drop)
}

async fn connect(cri_socket: &Path, selector: ClusterSelector) -> Result<kube::Client, ClientError> {
    let context = if selector.names_a_context() {
        ClusterOptions::new(selector, None).select()?
    } else {
        KubeContext::current(find_kubeconfig(cri_socket).await.ok_or(LocateError::NoNodeKubeconfig)?)
    };
    let client = context.client()?;
    let registry = registry(&client);
    let ping = tokio::time::timeout(PING_TIMEOUT, registry.ping()).await;
    ping.map_err(|elapsed| RequestError::Unreachable(elapsed.into()))?
        .map_err(failed("access the cluster registry"))?;
    Ok(client)
}

/// Finds a kubeconfig that trusts the node's CA. The user's current context may well be another cluster.
async fn find_kubeconfig(cri_socket: &Path) -> Option<PathBuf> {
    let agent_dir = cri_socket.parent()?.parent()?;
    let node_ca = CertificateDer::from_pem_file(agent_dir.join(data_dir::IDENTITY).join(data_dir::CLUSTER_CA)).ok()?;

    let same_data_dir = agent_dir.parent().map(|dir| dir.join(data_dir::ADMIN_KUBECONFIG));
    for path in [same_data_dir, user_kubeconfig().ok(), local_kubeconfig().ok().flatten()].into_iter().flatten() {
        let Ok(kubeconfig) = Kubeconfig::read_from(&path) else { continue };
        let Ok(config) = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await else {
            continue;
        };
        if config.root_cert.is_some_and(|roots| roots.iter().any(|root| root == node_ca.as_ref())) {
            return Some(path);
        }
    }
    None
}
