//! Deletes the ResourceSlices of a driver that is down, so that the scheduler stops allocating its devices.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::{
    Api,
    api::{DeleteParams, ListParams},
};
use kubelet_base::retry::OPERATION_BACKOFF;
use tokio::time::{Instant, sleep_until};

use crate::Plugins;

/// A driver that returns within this time keeps its slices.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Runs until the task is cancelled.
pub async fn delete_slices_of_missing_drivers(plugins: Arc<Plugins>) {
    let api: Api<ResourceSlice> = Api::all(plugins.node.client.clone());
    let on_node = format!("spec.nodeName={}", plugins.node.info.name);
    let mut changes = plugins.devices.subscribe();

    // The drivers that may have slices, each with its deadline while it is down.
    let mut drivers: BTreeMap<String, Option<Instant>> =
        list_drivers(&api, &on_node).await.map(|name| (name, None)).collect();
    loop {
        let connected: Vec<String> = {
            let state = changes.borrow_and_update();
            let connected = state.drivers.iter().filter(|instance| instance.is_connected);
            connected.map(|instance| instance.driver.name().to_owned()).collect()
        };
        for deadline in drivers.values_mut() {
            deadline.get_or_insert_with(|| Instant::now() + GRACE_PERIOD);
        }
        drivers.extend(connected.into_iter().map(|name| (name, None)));

        let next = drivers.iter().filter_map(|(name, deadline)| Some(((*deadline)?, name.clone()))).min();
        let is_due = async {
            let (deadline, name) = next?;
            sleep_until(deadline).await;
            Some(name)
        };
        let name = tokio::select! {
            biased;
            Ok(()) = changes.changed() => continue,
            Some(name) = is_due => name,
        };

        let selector = ListParams::default().fields(&format!("{on_node},spec.driver={name}"));
        match api.delete_collection(&DeleteParams::default(), &selector).await {
            Ok(_) => drivers.remove(&name),
            Err(error) => {
                tracing::warn!(%error, driver = name, "failed to delete ResourceSlices");
                drivers.insert(name, None)
            }
        };
    }
}

/// Returns the drivers that have published slices for this node, once a server is reachable.
async fn list_drivers(api: &Api<ResourceSlice>, on_node: &str) -> impl Iterator<Item = String> + use<> {
    let params = ListParams::default().fields(on_node);
    let on_error = |error| tracing::debug!(%error, "failed to list ResourceSlices");
    OPERATION_BACKOFF.retry(|| api.list(&params), on_error).await.into_iter().map(|slice| slice.spec.driver)
}
