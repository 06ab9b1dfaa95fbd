//! The HorizontalPodAutoscaler (HPA) controller. Scales a workload to match its metrics.
//!
//! ```text
//!   target's scale ── within bounds? ──► metrics APIs ──► plan::propose (per metric) ──► plan::combine ──► scale, status
//!                           │ no: clamp to the bound                                           ▲
//!                           └──────────────────────────────────────────  past recommendations and scale events
//! ```
//!
//! An HPA is reconciled when its spec changes and every 15 seconds, because metrics cannot be watched. With `minReplicas: 0`,
//! [`drain`] guards the removal of the last replica, and [`activator`] restores it as soon as a client is waiting.

mod activator;
mod behavior;
mod client_errors;
mod drain;
mod measure;
mod metrics;
mod plan;
mod replicas;
mod target;
mod zero;

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    sync::Arc,
    time::Duration,
};

use apimachinery::selectors::LabelSelector;
use component_base::SharedClock;
use k8s_openapi::api::{
    autoscaling::v2::HorizontalPodAutoscaler,
    core::v1::{Pod, Service},
    discovery::v1::EndpointSlice,
};
use kube::{Client, Resource, api::PostParams, core::Request};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

use self::{
    activator::Activator,
    behavior::{History, ReplicaRange},
    metrics::MetricsClient,
    plan::{BoundsCheck, Recommendation, StatusBuilder},
    target::Target,
};
use crate::{
    endpoints::selection,
    endpointslice,
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_not_found, spawn_workers,
    },
    inventory::Inventory,
};

const NAME: &str = "horizontal-pod-autoscaler";
/// Number of HPAs reconciled concurrently.
const WORKERS: usize = 5;
/// The default `--horizontal-pod-autoscaler-sync-period` of kube-controller-manager.
const SYNC_PERIOD: Duration = Duration::from_secs(15);

struct Controller {
    client: Client,
    autoscalers: Informer<HorizontalPodAutoscaler>,
    queue: Queue<Key>,
    pods: Informer<Pod>,
    services: CachedApi<Service>,
    slices: Informer<EndpointSlice>,
    slice_changed: Arc<Notify>,
    activator: Activator,
    inventory: Inventory,
    metrics: MetricsClient,
    recorder: Recorder,
    clock: SharedClock,
    /// Past recommendations and scale events, by HPA.
    histories: Mutex<HashMap<Key, History>>,
    /// The Pod selector of each HPA reconciled so far, for detecting overlaps.
    selectors: Mutex<BTreeMap<Key, LabelSelector>>,
}

/// Starts the HPA controller.
pub fn start(context: &Context, inventory: &Inventory) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let slices = context.informers.of::<EndpointSlice>();
    endpointslice::index_by_service(&slices);
    let slice_changed = Arc::new(Notify::new());
    let notify = slice_changed.clone();
    slices.on_change(move |_| notify.notify_waiters());

    let controller = Arc::new(Controller {
        metrics: MetricsClient::new(client.clone(), inventory.clone()),
        services: CachedApi::new(client.clone(), context.informers.of(), context.clock.clone()),
        client,
        autoscalers: context.informers.of(),
        queue: Queue::new(context.clock.clone()),
        pods: context.informers.of(),
        slices,
        slice_changed,
        activator: Activator::new(context),
        inventory: inventory.clone(),
        recorder,
        clock: context.clock.clone(),
        histories: Mutex::default(),
        selectors: Mutex::default(),
    });
    selection::add_indexes(&controller.pods, controller.services.cache());
    activator::start(context, &controller);

    let handler = controller.clone();
    controller.autoscalers.on_change(move |change| {
        let Change { old, new } = change;
        if old.as_ref().map(|old| &old.spec) != new.as_ref().map(|new| &new.spec) {
            handler.spec_changed(Key::of(&**change.object()));
        }
    });

    let queue = controller.queue.clone();
    spawn_workers(context, NAME, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

impl Controller {
    /// A new spec takes effect at once, regardless of earlier demand.
    fn spec_changed(&self, key: Key) {
        if let Some(state) = self.activator.states.lock().get_mut(&key) {
            state.demanded_at = None;
        }
        self.queue.add(key);
    }

    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        // Taking the history out of the map is safe, because only one worker processes a key at a time.
        let mut history = self.histories.lock().remove(key).unwrap_or_default();
        let Some(hpa) = self.autoscalers.get(key) else {
            self.selectors.lock().remove(key);
            self.activator.states.lock().remove(key);
            return Ok(Outcome::Done);
        };

        let mut draft = StatusBuilder::of(&hpa, self.clock.now());
        if self.activator.states.lock().get_mut(key).is_some_and(|state| mem::take(&mut state.was_woken)) {
            self.recorder.normal(&*hpa, "SuccessfulRescale", "New size: 1; reason: a client is waiting");
            history.record_wake(hpa.spec.behavior.as_ref(), self.clock.now());
            draft.desired(1, true);
        }

        let result = self.scale(&hpa, key, &mut draft, &mut history).await;
        self.histories.lock().insert(key.clone(), history);
        if let Err(error) = result {
            tracing::debug!(%key, %error, "failed to scale");
        }

        self.write(&hpa, key, &draft).await?;
        Ok(Outcome::RequeueAfter(SYNC_PERIOD))
    }

    /// Scales the target if necessary and records the result in `draft`.
    async fn scale(
        &self,
        hpa: &HorizontalPodAutoscaler,
        key: &Key,
        draft: &mut StatusBuilder,
        history: &mut History,
    ) -> Result<(), String> {
        let spec = &hpa.spec;
        let found = Target::find(&self.client, &self.inventory, &key.namespace, &spec.scale_target_ref).await;
        let target = found.inspect_err(|error| {
            self.recorder.warning(hpa, "FailedGetScale", error.as_str());
            let message = format!("the HPA controller was unable to get the target's current scale: {error}");
            draft.condition("AbleToScale", false, "FailedGetScale", message);
        })?;
        let message = "the HPA controller was able to get the target's current scale";
        draft.condition("AbleToScale", true, "SucceededGetScale", message);

        let (current, now) = (target.spec_replicas(), self.clock.now());
        history.seed(current, now);
        let is_scaled_to_zero = zero::is_scaled_to_zero(hpa);
        if is_scaled_to_zero && current > 0 {
            draft.scaled_to_zero(false);
        }

        let range = ReplicaRange { current, min: spec.min_replicas.unwrap_or(1), max: spec.max_replicas };
        let (mut replicas, reason) = match plan::check_bounds(range, is_scaled_to_zero) {
            BoundsCheck::Disabled => {
                let message = "scaling is disabled since the replica count of the target is zero";
                draft.condition("ScalingActive", false, zero::SCALING_DISABLED, message);
                draft.observed(current, None);
                (current, String::new())
            }
            BoundsCheck::Clamp(replicas, reason) => {
                draft.observed(current, None);
                (replicas, reason.to_owned())
            }
            BoundsCheck::InBounds => match self.measure(hpa, key, &target, range, draft, history).await {
                Recommendation::Replicas(replicas, reason, partial_error) => {
                    if let Some(error) = partial_error {
                        tracing::debug!(%key, %error, "some metrics are unavailable; using the others");
                    }
                    (replicas, reason)
                }
                Recommendation::Unknown(error) => {
                    self.recorder.warning(hpa, "FailedComputeMetricsReplicas", error.as_str());
                    return Err(error);
                }
            },
        };

        if replicas == 0
            && current > 0
            && let Err(error) = self.begin_drain(hpa, key, &target).await
        {
            draft.condition("ScalingLimited", true, error.reason(), format!("the target keeps one replica: {error}"));
            replicas = 1;
        }

        let result = self.rescale(hpa, key, &target, replicas, &reason, draft).await;
        self.end_drain(key, replicas == 0 && result.is_ok()).await;
        if result.is_ok() && replicas != current {
            history.record_scale_event(spec.behavior.as_ref(), current, replicas, now);
        }
        result
    }

    async fn rescale(
        &self,
        hpa: &HorizontalPodAutoscaler,
        key: &Key,
        target: &Target,
        replicas: i32,
        reason: &str,
        draft: &mut StatusBuilder,
    ) -> Result<(), String> {
        if replicas == target.spec_replicas() {
            draft.desired(replicas, false);
            return Ok(());
        }

        if replicas == 0 {
            // If the leader failed between the two writes in the other order, the target would look as if its user had scaled it.
            draft.scaled_to_zero(true);
            self.write(hpa, key, draft).await.map_err(|error| error.to_string())?;
        }

        if let Err(error) = target.rescale(&self.client, &key.namespace, replicas).await {
            let event = format!("New size: {replicas}; reason: {reason}; error: {error}");
            self.recorder.warning(hpa, "FailedRescale", event);
            let message = format!("the HPA controller was unable to update the target scale: {error}");
            draft.condition("AbleToScale", false, "FailedUpdateScale", message);
            return Err(error);
        }

        if replicas > 0 && (hpa.spec.min_replicas == Some(0) || zero::is_scaled_to_zero(hpa)) {
            draft.scaled_to_zero(false);
        }
        let message = format!("the HPA controller was able to update the target scale to {replicas}");
        draft.condition("AbleToScale", true, "SucceededRescale", message);
        self.recorder.normal(hpa, "SuccessfulRescale", format!("New size: {replicas}; reason: {reason}"));
        draft.desired(replicas, true);
        Ok(())
    }

    async fn write(&self, hpa: &HorizontalPodAutoscaler, key: &Key, draft: &StatusBuilder) -> Result<(), SyncError> {
        // A reconcile may write twice, and no one else writes the status.
        let latest = self.autoscalers.get(key).filter(|latest| latest.metadata.uid == hpa.metadata.uid);
        let hpa = latest.as_deref().unwrap_or(hpa);
        if hpa.status.as_ref() == Some(&draft.status) {
            return Ok(());
        }

        let mut body = json!(HorizontalPodAutoscaler { status: Some(draft.status.clone()), ..hpa.clone() });
        // Upstream serializes an empty `currentMetrics` as null instead of omitting it.
        if body["status"]["currentMetrics"].is_null() {
            body["status"]["currentMetrics"] = Value::Null;
        }

        let body = serde_json::to_vec(&body).map_err(kube::Error::SerdeError)?;
        let request = Request::new(HorizontalPodAutoscaler::url_path(&(), Some(&key.namespace)));
        let request = request.replace_subresource("status", &key.name, &PostParams::default(), body);
        match self.client.request::<HorizontalPodAutoscaler>(request.map_err(kube::Error::BuildRequest)?).await {
            Ok(written) => self.autoscalers.observe_write(written),
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
