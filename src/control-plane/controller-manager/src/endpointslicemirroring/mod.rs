//! The EndpointSlice mirroring controller. Mirrors user-managed Endpoints to EndpointSlices, which are what service
//! proxies read.

pub mod plan;

use std::sync::Arc;

use k8s_openapi::api::{
    core::v1::{Endpoints, Service},
    discovery::v1::EndpointSlice,
};
use kube::ResourceExt;

use crate::{
    endpointslice::{self, BY_SERVICE, plan::MANAGED_BY},
    framework::{CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, spawn_workers},
};

const NAME: &str = "endpointslicemirroring-controller";

struct Controller {
    services: Informer<Service>,
    endpoints: Informer<Endpoints>,
    slices: CachedApi<EndpointSlice>,
    recorder: Recorder,
}

/// Starts the EndpointSlice mirroring controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(NAME, "endpoint-slice-mirroring-controller");
    let services = context.informers.of::<Service>();
    let endpoints = context.informers.of::<Endpoints>();
    let slices = context.informers.of::<EndpointSlice>();
    endpointslice::index_by_service(&slices);
    let queue = Queue::new(context.clock.clone());
    services.enqueue_changes(&queue);

    endpoints.enqueue_changes(&queue);
    endpointslice::enqueue_on_slice_change(&slices, plan::CONTROLLER, &queue);
    let slices = CachedApi::new(client, slices, context.clock.clone());
    let controller = Arc::new(Controller { services, endpoints, slices, recorder });
    spawn_workers(context, NAME, 2, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let service = self.services.get(key);
        let endpoints = self.endpoints.get(key);
        let is_managed_here =
            |slice: &Arc<EndpointSlice>| slice.labels().get(MANAGED_BY).is_some_and(|by| by == plan::CONTROLLER);
        let slices: Vec<_> = self.slices.cache().by_index(BY_SERVICE, &key.to_string());
        let slices: Vec<_> = slices.into_iter().filter(is_managed_here).collect();
        let mirrored = plan::plan(service.as_deref(), endpoints.as_deref(), &slices);
        if mirrored.plan.is_empty() {
            return Ok(Outcome::Done);
        }

        if let Some(endpoints) = endpoints {
            if mirrored.invalid > 0 {
                let message =
                    format!("Skipped {} invalid IP addresses when mirroring to EndpointSlices", mirrored.invalid);
                self.recorder.warning(&*endpoints, "InvalidIPAddress", message);
            }

            if mirrored.skipped > 0 {
                let message = format!(
                    "A max of {} addresses can be mirrored to EndpointSlices per Endpoints subset. {} addresses were skipped",
                    plan::MAX_ADDRESSES,
                    mirrored.skipped
                );
                self.recorder.warning(&*endpoints, "TooManyAddressesToMirror", message);
            }
        }

        endpointslice::apply(&self.slices, &key.namespace, &mirrored.plan).await?;
        Ok(Outcome::Done)
    }
}
