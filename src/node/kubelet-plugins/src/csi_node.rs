//! Publishes the registered drivers in the node's CSINode, and their topology in its labels.
//!
//! This is separate from registration, so that a node mounts volumes while no server is reachable.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::{
    core::v1::Node,
    storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources},
};
use kube::{
    Api, Resource, ResourceExt,
    api::{ObjectMeta, Patch, PatchParams, PostParams},
};
use kubelet_base::{events::Severity, retry::OPERATION_BACKOFF};
use serde_json::json;

use super::{Driver, Plugins, Registration};

/// The Node annotation with a JSON object of node IDs by driver.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// Keeps the objects current until the task is cancelled.
pub(super) async fn publish(plugins: Arc<Plugins>) {
    let mut registrations = plugins.subscribe();
    let mut node_uid = plugins.node_uid.subscribe();
    let mut backoff = OPERATION_BACKOFF;
    loop {
        let (drivers, is_complete) = {
            let current = registrations.borrow_and_update();
            (super::drivers(&current), !current.values().any(|state| matches!(state, Registration::Pending)))
        };
        let uid = node_uid.borrow().clone();
        let result = if uid.is_some() { reconcile(&plugins, drivers, is_complete).await } else { Ok(()) };
        match &result {
            Ok(()) => backoff.reset(),
            Err(error) => warn(&plugins, format!("failed to publish the node's CSI drivers: {error}")),
        }

        tokio::select! {
            _ = registrations.changed() => {}
            // A CSINode is deleted with its Node.
            _ = node_uid.wait_for(|current| *current != uid) => {}
            () = backoff.wait(), if result.is_err() => {}
        }
    }
}

fn warn(plugins: &Plugins, message: String) {
    plugins.node.recorder.node(None, Severity::Warning, "FailedPluginRegistration", message);
}

/// Publishes `drivers`. Others are removed only if the list `is_complete`, so that they survive a restart of the agent.
async fn reconcile(plugins: &Plugins, drivers: BTreeMap<String, Arc<Driver>>, is_complete: bool) -> kube::Result<()> {
    let name = &plugins.node.info.name;
    let nodes: Api<Node> = Api::all(plugins.node.client.clone());
    let csi_nodes: Api<CSINode> = Api::all(plugins.node.client.clone());
    let current = csi_nodes.get_opt(name).await?;
    let node = nodes.get(name).await?;

    let mut entries = current.as_ref().map(|current| current.spec.drivers.clone()).unwrap_or_default();
    entries.retain(|entry| !is_complete && !drivers.contains_key(&entry.name));
    let mut labels = node.labels().clone();
    for driver in drivers.values() {
        let topology = driver.node_info.accessible_topology.clone().unwrap_or_default().segments;
        let collision = topology.iter().find(|(key, value)| labels.get(*key).is_some_and(|known| known != *value));
        if let Some((key, value)) = collision {
            let known = &labels[key];
            warn(
                plugins,
                format!(
                    "detected topology value collision: driver reported {key:?}:{value:?} but existing label is {key:?}:{known:?}"
                ),
            );
            continue;
        }

        entries.push(entry(driver, &topology));
        labels.extend(topology);
    }

    // Provisioners look up the CSINode's topology keys in the labels, so those go first.
    labels.retain(|key, _| !node.labels().contains_key(key));
    let ids: BTreeMap<_, _> = entries.iter().map(|entry| (&entry.name, &entry.node_id)).collect();
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    if !labels.is_empty() || node.annotations().get(NODE_IDS) != ids.as_ref() {
        let patch = json!({"metadata": {"labels": labels, "annotations": {NODE_IDS: ids}}});
        nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
    }
    write(&csi_nodes, &node, current, entries).await
}

fn entry(driver: &Driver, topology: &BTreeMap<String, String>) -> CSINodeDriver {
    let limit = driver.node_info.max_volumes_per_node;
    CSINodeDriver {
        name: driver.name.clone(),
        node_id: driver.node_info.node_id.clone(),
        topology_keys: (!topology.is_empty()).then(|| topology.keys().cloned().collect()),
        allocatable: (limit > 0).then(|| VolumeNodeResources { count: Some(limit.try_into().unwrap_or(i32::MAX)) }),
    }
}

async fn write(
    api: &Api<CSINode>,
    node: &Node,
    current: Option<CSINode>,
    drivers: Vec<CSINodeDriver>,
) -> kube::Result<()> {
    let name = node.name_any();
    let params = PostParams::default();
    let owner_references = Some(Vec::from_iter(node.owner_ref(&())));
    let Some(mut current) = current else {
        let metadata = ObjectMeta { name: Some(name), owner_references, ..Default::default() };
        return api.create(&params, &CSINode { metadata, spec: CSINodeSpec { drivers } }).await.map(drop);
    };

    // A driver's node ID and topology keys are immutable, so a changed entry is removed first.
    let has_changed = |old: &CSINodeDriver| {
        let new = drivers.iter().find(|new| new.name == old.name);
        new.is_some_and(|new| new.node_id != old.node_id || new.topology_keys != old.topology_keys)
    };
    if current.spec.drivers.iter().any(has_changed) {
        current.spec.drivers.retain(|old| !has_changed(old));
        current = api.replace(&name, &params, &current).await?;
    }

    if current.spec.drivers != drivers || current.metadata.owner_references != owner_references {
        current.spec.drivers = drivers;
        current.metadata.owner_references = owner_references;
        api.replace(&name, &params, &current).await?;
    }
    Ok(())
}
