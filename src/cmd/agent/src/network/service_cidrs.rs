//! Watches the ServiceCIDRs that were added to the cluster's own, so that the kernel datapath can route them.

use std::collections::{BTreeMap, BTreeSet};

use api_client::Reflector;
use cluster_network::ClusterNetwork;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::{Api, Client, runtime::watcher};
use tokio::sync::watch;

/// Publishes the added CIDRs after the first list and after each change.
pub async fn watch(client: Client, network: ClusterNetwork, added: watch::Sender<Option<BTreeSet<IpNet>>>) {
    let api = Api::<ServiceCIDR>::all(client);
    let mut reflector = Reflector::new(api, watcher::Config::default(), move |object| added_cidrs(&object, &network));
    let mut objects = BTreeMap::new();

    while let Some(delta) = reflector.next().await {
        if delta.apply_to(&mut objects) {
            added.send_replace(Some(objects.values().flatten().copied().collect()));
        }
    }
}

/// Returns `None` for a ServiceCIDR that cannot work, which its controller reports. A terminating one may still have Services.
fn added_cidrs(object: &ServiceCIDR, network: &ClusterNetwork) -> Option<Vec<IpNet>> {
    let texts = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    let cidrs = texts.filter_map(|text| text.parse().ok()).map(|cidr: IpNet| cidr.trunc());

    let mut cidrs = network.usable_service_cidrs(cidrs).ok()?;
    cidrs.retain(|cidr| !network.services.iter().any(|own| own.contains(cidr)));
    Some(cidrs)
}
