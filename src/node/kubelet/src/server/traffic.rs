//! `/stats/traffic`: the requests of Wasm HTTP Pods and the traffic of Services, for the custom metrics API.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{Path, Query, State},
    http::StatusCode,
};
use cri::{extensions::ONLY_HTTP_METRICS, v1};
use kubelet_base::{pod::PodExt, rpc::rpc_error};
use parking_lot::Mutex;
use serde::Deserialize;
use service_traffic::{
    Meter, ServiceName,
    stats::{Load, PodLoads, ProxyLoad},
};
use tokio::time::Instant;
use tonic::{Code, Status, metadata::MetadataValue};

use super::{Api, pod_filter::PodFilter};

const REQUESTS: &str = "container_wasm_http_requests_total";
const IN_FLIGHT: &str = "container_wasm_http_requests_in_flight";
/// A meter is dropped if it has not been queried for this long.
const METER_LIFETIME: Duration = Duration::from_secs(120);

/// The request rates of the containers that were queried recently, by container ID.
#[derive(Default)]
pub struct RequestMeters(Mutex<HashMap<String, (Meter, Instant)>>);

impl RequestMeters {
    /// Drops the meters of containers that no client queries any more.
    pub fn expire(&self) {
        let mut meters = self.0.lock();
        meters.retain(|_, (_, queried_at)| queried_at.elapsed() < METER_LIFETIME);
        meters.shrink_to_fit();
    }

    /// `None` if the container is not an HTTP component.
    fn measure(&self, container: &v1::ContainerMetrics, age: Duration) -> Option<Load> {
        let value = |name| Some(container.metrics.iter().find(|metric| metric.name == name)?.value?.value);
        let (total, in_flight) = value(REQUESTS).zip(value(IN_FLIGHT))?;

        let mut meters = self.0.lock();
        let (meter, queried_at) =
            meters.entry(container.container_id.clone()).or_insert((Meter::new(age), Instant::now()));
        *queried_at = Instant::now();
        Some(meter.measure(total, in_flight))
    }
}

pub(super) async fn pods(
    State(api): State<Arc<Api>>,
    Query(filter): Query<PodFilter>,
) -> Result<Json<PodLoads>, (StatusCode, String)> {
    let sandboxes = list_metrics(&api, &filter).await;
    let sandboxes = sandboxes.map_err(|status| (StatusCode::INTERNAL_SERVER_ERROR, rpc_error(&status)))?;
    let containers = sandboxes.iter().flat_map(|sandbox| &sandbox.container_metrics);
    let containers: HashMap<_, _> = containers.map(|container| (container.container_id.as_str(), container)).collect();

    let now = api.context.config.clock.now().as_nanosecond();
    let age = |started_at: i64| Duration::from_nanos((now - i128::from(started_at)).try_into().unwrap_or_default());
    let loads = filter.select(&api.pods).into_iter().filter_map(|snapshot| {
        let loads = snapshot.observed.containers.iter().filter_map(|container| {
            api.usage.requests.measure(containers.get(container.id.as_str())?, age(container.started_at))
        });
        Some((snapshot.pod.uid().to_owned(), loads.reduce(Load::plus)?))
    });
    Ok(Json(loads.collect()))
}

#[derive(Deserialize)]
pub(super) struct ServiceQuery {
    #[serde(default)]
    draining: bool,
}

pub(super) async fn service(
    State(api): State<Arc<Api>>,
    Path((namespace, name)): Path<(String, String)>,
    Query(query): Query<ServiceQuery>,
) -> Result<Json<ProxyLoad>, (StatusCode, String)> {
    let load = api.context.config.traffic.measure(&ServiceName { namespace, name }, query.draining).await;
    load.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

async fn list_metrics(api: &Api, filter: &PodFilter) -> Result<Vec<v1::PodSandboxMetrics>, Status> {
    let mut request = filter.metrics_request();
    request.metadata_mut().insert(ONLY_HTTP_METRICS, MetadataValue::from_static("1"));

    match api.context.cri.runtime.clone().list_pod_sandbox_metrics(request).await {
        Ok(response) => Ok(response.into_inner().pod_metrics),
        Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
        Err(status) => Err(status),
    }
}
