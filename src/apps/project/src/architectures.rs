//! Selects the architectures of a Linux image.

use std::collections::BTreeSet;

use component_helpers::wasm_only;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use rollout::linux_pod::{ARCHITECTURE_LABEL, ARCHITECTURES};

use crate::{Error, Progress, Reporter};

/// Returns the architectures to build for: `configured`, or else those of the nodes, or else that of this host.
///
/// # Errors
/// Fails if the cluster has nodes, and none can run the image.
pub async fn select(client: Option<&Client>, configured: &[String], reporter: &Reporter) -> Result<Vec<String>, Error> {
    let nodes = match client {
        Some(client) => match Api::<Node>::all(client.clone()).list_metadata(&ListParams::default()).await {
            Ok(nodes) => nodes.items,
            Err(kube::Error::Api(status)) if status.code == 403 => Vec::new(),
            Err(error) => return Err(error.into()),
        },
        None => Vec::new(),
    };

    let capable = nodes.iter().filter(|node| !node.labels().contains_key(wasm_only::LABEL));
    let mut available = BTreeSet::from_iter(capable.filter_map(|node| node.labels().get(ARCHITECTURE_LABEL)).cloned());
    available.retain(|architecture| ARCHITECTURES.contains(&architecture.as_str()));
    if !nodes.is_empty() && available.is_empty() {
        return Err(Error::NoLinuxNode);
    }
    if !nodes.is_empty() && !configured.is_empty() && !configured.iter().any(|it| available.contains(it)) {
        return Err(Error::MissingArchitectures(Vec::from_iter(available)));
    }

    if !configured.is_empty() {
        return Ok(BTreeSet::from_iter(configured).into_iter().cloned().collect());
    }
    if available.is_empty() {
        let host = apimachinery::architecture();
        reporter.report(Progress::HostArchitecture(host));
        available.insert(host.to_owned());
    }
    Ok(available.into_iter().collect())
}
