//! Sums a Service's traffic over the nodes.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::status::Status;
use serde::Deserialize;
use service_traffic::stats::{self, Load, Metric, PodLoads, ProxyLoad, Source};

use crate::{
    cacher::{Entry, Scope},
    core::Core,
    endpoints::Failure,
    kubelet_stats::{self, ScrapeError},
};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The sum of the loads that nodes returned.
#[derive(Default)]
struct Sum {
    load: Load,
    /// A node that is missing from it.
    error: Option<ScrapeError>,
}

impl Sum {
    fn of(loads: impl IntoIterator<Item = Result<Load, ScrapeError>>) -> Self {
        loads.into_iter().fold(Self::default(), |sum, load| match load {
            Ok(load) => Self { load: sum.load.plus(load), ..sum },
            Err(error) => Self { error: Some(error), ..sum },
        })
    }

    /// An incomplete sum is still useful for scaling up, but must never make a workload look idle.
    fn checked(self, value: impl Fn(Load) -> u64) -> Result<Load, Failure> {
        match self.error {
            Some(error) if value(self.load) == 0 => Err(Status::service_unavailable(error.to_string()).into()),
            _ => Ok(self.load),
        }
    }
}

/// `None` if the metric does not apply to the Service's Pods.
pub async fn measure(core: &Core, service: &Entry, metric: Metric) -> Result<Option<Load>, Failure> {
    let sum = if metric.source == Source::WasmHttp {
        wasm_requests(core, service).await
    } else {
        let select = |load: ProxyLoad| if metric.source == Source::Tcp { load.tcp } else { load.ingress };
        Some(Sum::of(proxy_loads(core, service, false).await.into_iter().map(|load| load.map(select))))
    };
    sum.map(|sum| sum.checked(|load| metric.millis(load))).transpose()
}

/// Counts open connections and requests in flight. One client may be counted several times.
pub async fn activity(core: &Core, service: &Entry, is_draining: bool) -> Result<u64, Failure> {
    // The proxies come first: once they hold new connections, the Pods receive no further requests through them.
    let proxies = proxy_loads(core, service, is_draining).await;
    let pods = wasm_requests(core, service).await.unwrap_or_default();

    let proxies = proxies.into_iter().map(|load| load.map(|load| load.tcp.plus(load.ingress)));
    let sum = Sum::of(proxies.chain([Ok(pods.load)]).chain(pods.error.map(Err)));
    Ok(sum.checked(|load| load.active)?.active)
}

async fn proxy_loads(core: &Core, service: &Entry, is_draining: bool) -> Vec<Result<ProxyLoad, ScrapeError>> {
    let namespace = service.namespace();
    let name = service.name();
    let path = format!("{}/{namespace}/{name}?{}={is_draining}", stats::SERVICES_PATH, stats::DRAINING_PARAMETER);

    let nodes =
        core.cacher.resource("", "nodes").map(|nodes| nodes.list(&Scope::All, None, |_| true).0).unwrap_or_default();
    let ready = nodes.iter().filter(|node| is_ready(node));
    let requests = ready.map(|node| (node.name().to_owned(), path.clone())).collect();
    kubelet_stats::scrape(core, requests).await
}

/// `None` if the Service has a ready Pod, but none with an HTTP component.
async fn wasm_requests(core: &Core, service: &Entry) -> Option<Sum> {
    let mut by_node = BTreeMap::<String, BTreeSet<String>>::new();
    let mut has_ready_pod = false;
    for Endpoint { node_name, target_ref, conditions } in endpoints(core, service) {
        let Some((node, uid)) = node_name.zip(target_ref.and_then(|pod| pod.uid)) else { continue };
        has_ready_pod |= conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
        by_node.entry(node).or_default().insert(uid);
    }

    let requests =
        by_node.iter().map(|(node, uids)| (node.clone(), kubelet_stats::path_for_pods(stats::PODS_PATH, uids.iter())));
    let responses = kubelet_stats::scrape::<PodLoads>(core, requests.collect()).await;

    let mut loads = Vec::new();
    for (uids, response) in by_node.values().zip(responses) {
        match response {
            Ok(by_uid) => loads.extend(uids.iter().filter_map(|uid| by_uid.get(uid)).copied().map(Ok)),
            Err(error) => loads.push(Err(error)),
        }
    }
    (!has_ready_pod || !loads.is_empty()).then(|| Sum::of(loads))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    node_name: Option<String>,
    target_ref: Option<PodReference>,
    conditions: Option<EndpointConditions>,
}

#[derive(Deserialize)]
struct PodReference {
    uid: Option<String>,
}

#[derive(Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
}

fn endpoints(core: &Core, service: &Entry) -> Vec<Endpoint> {
    #[derive(Deserialize)]
    struct Slice {
        endpoints: Option<Vec<Endpoint>>,
    }

    let Some(cache) = core.cacher.resource("discovery.k8s.io", "endpointslices") else { return Vec::new() };
    let is_own = |slice: &Entry| slice.labels.get(SERVICE_NAME_LABEL).is_some_and(|name| name == service.name());
    let (slices, _) = cache.list(&Scope::Namespace(service.namespace().to_owned()), None, is_own);
    slices.iter().filter_map(|slice| kubelet_stats::decode::<Slice>(slice)?.endpoints).flatten().collect()
}

fn is_ready(node: &Entry) -> bool {
    #[derive(Deserialize)]
    struct Node {
        status: Status,
    }
    #[derive(Deserialize)]
    struct Status {
        conditions: Vec<Condition>,
    }
    #[derive(Deserialize)]
    struct Condition {
        r#type: String,
        status: String,
    }

    let is_ready = |condition: &Condition| condition.r#type == "Ready" && condition.status == "True";
    kubelet_stats::decode::<Node>(node).is_some_and(|node| node.status.conditions.iter().any(is_ready))
}
