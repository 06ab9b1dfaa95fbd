//! The HorizontalPodAutoscaler (HPA) controller. Scales a workload to match its metrics.
//!
//! ```text
//!   target's scale ── within bounds? ──► metrics APIs ──► plan::propose (per metric) ──► plan::combine ──► scale, status
//!                           │ no: clamp to the bound                                           ▲
//!                           └──────────────────────────────────────────  past recommendations and scale events
//! ```
//!
//! An HPA is reconciled when its spec changes and every 15 seconds, because metrics cannot be watched.

mod behavior;
mod client_errors;
mod metrics;
mod plan;
mod replicas;
mod target;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use apimachinery::selectors::LabelSelector;
use component_base::SharedClock;
use futures::future::join_all;
use k8s_openapi::api::{autoscaling::v2::HorizontalPodAutoscaler, core::v1::Pod};
use kube::{Client, Resource, api::PostParams, core::Request};
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::{
    behavior::{History, ReplicaRange},
    metrics::MetricsClient,
    plan::{BoundsCheck, Recommendation, StatusBuilder},
    replicas::TargetState,
    target::Target,
};
use crate::{
    framework::{
        Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_not_found, labels_of, spawn_workers,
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
    pods: Informer<Pod>,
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
    let autoscalers = context.informers.of::<HorizontalPodAutoscaler>();
    let queue = Queue::new(context.clock.clone());
    let hpa_queue = queue.clone();
    autoscalers.on_change(move |change| {
        let Change { old, new } = change;
        if old.as_ref().map(|old| &old.spec) != new.as_ref().map(|new| &new.spec) {
            hpa_queue.add(Key::of(&**change.object()));
        }
    });

    let controller = Arc::new(Controller {
        metrics: MetricsClient::new(client.clone(), inventory.clone()),
        client,
        autoscalers,
        pods: context.informers.of(),
        inventory: inventory.clone(),
        recorder,
        clock: context.clock.clone(),
        histories: Mutex::default(),
        selectors: Mutex::default(),
    });
    spawn_workers(context, NAME, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        // Taking the history out of the map is safe, because only one worker processes a key at a time.
        let mut history = self.histories.lock().remove(key).unwrap_or_default();
        let Some(hpa) = self.autoscalers.get(key) else {
            self.selectors.lock().remove(key);
            return Ok(Outcome::Done);
        };
        let mut draft = StatusBuilder::of(&hpa, self.clock.now());
        let result = self.scale(&hpa, key, &mut draft, &mut history).await;
        self.histories.lock().insert(key.clone(), history);
        if let Err(error) = result {
            tracing::debug!(%key, %error, "failed to scale");
        }

        self.write(&hpa, key, draft).await?;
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

        let range = ReplicaRange { current, min: spec.min_replicas.unwrap_or(1), max: spec.max_replicas };
        let (replicas, reason) = match plan::check_bounds(current, range.min, range.max) {
            BoundsCheck::Disabled => {
                let message = "scaling is disabled since the replica count of the target is zero";
                draft.condition("ScalingActive", false, "ScalingDisabled", message);
                draft.observed(current, None);
                (current, String::new())
            }
            BoundsCheck::Clamp(replicas, reason) => {
                draft.observed(current, None);
                (replicas, reason.to_owned())
            }
            BoundsCheck::InBounds => {
                let recommendation = self.measure(hpa, key, &target, range, draft, history).await;
                match recommendation {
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
                }
            }
        };
        if replicas == current {
            draft.desired(current, false);
            return Ok(());
        }

        if let Err(error) = target.rescale(&self.client, &key.namespace, replicas).await {
            self.recorder.warning(
                hpa,
                "FailedRescale",
                format!("New size: {replicas}; reason: {reason}; error: {error}"),
            );
            let message = format!("the HPA controller was unable to update the target scale: {error}");
            draft.condition("AbleToScale", false, "FailedUpdateScale", message);
            return Err(error);
        }

        let message = format!("the HPA controller was able to update the target scale to {replicas}");
        draft.condition("AbleToScale", true, "SucceededRescale", message);
        self.recorder.normal(hpa, "SuccessfulRescale", format!("New size: {replicas}; reason: {reason}"));
        history.record_scale_event(spec.behavior.as_ref(), current, replicas, now);
        draft.desired(replicas, true);
        Ok(())
    }

    /// Fetches the HPA's metrics and computes the desired replica count.
    async fn measure(
        &self,
        hpa: &HorizontalPodAutoscaler,
        key: &Key,
        target: &Target,
        range: ReplicaRange,
        draft: &mut StatusBuilder,
        history: &mut History,
    ) -> Recommendation {
        let pods = match self.pods_of(key, target.selector()) {
            Ok(pods) => pods,
            Err(SelectorError { event, reason, message, condition }) => {
                self.recorder.warning(hpa, event, message.as_str());
                draft.condition("ScalingActive", false, reason, condition);
                draft.observed(range.current, None);
                return Recommendation::Unknown(message);
            }
        };

        let specs = hpa.spec.metrics.as_deref().unwrap_or_default();
        let measured = specs.iter().map(|spec| self.metrics.measure(spec, &key.namespace, target.selector()));
        let observed = TargetState {
            spec_replicas: range.current,
            status_replicas: target.status_replicas(),
            pods: &pods,
            tolerance: plan::tolerance(hpa),
            now: self.clock.now(),
        };

        let measured = join_all(measured).await;
        let proposals: Vec<_> =
            specs.iter().zip(measured).map(|(spec, measured)| plan::propose(spec, measured, observed)).collect();
        for failure in proposals.iter().filter_map(|proposal| proposal.as_ref().err()) {
            self.recorder.warning(hpa, failure.reason, failure.message.as_str());
        }
        plan::combine(draft, hpa, proposals, range, history)
    }

    /// Returns the target's Pods. Fails if the selector is invalid or another HPA selects any of them.
    fn pods_of(&self, key: &Key, selector: &str) -> Result<Vec<Arc<Pod>>, SelectorError> {
        if selector.is_empty() {
            return Err(SelectorError {
                event: "SelectorRequired",
                reason: "InvalidSelector",
                message: "selector is required".to_owned(),
                condition: "the HPA target's scale is missing a selector".to_owned(),
            });
        }

        let parsed = LabelSelector::parse(selector).map_err(|error| {
            let message = format!("couldn't convert selector into a corresponding internal selector object: {error}");
            SelectorError { event: "InvalidSelector", reason: "InvalidSelector", condition: message.clone(), message }
        })?;

        let mut pods = self.pods.in_namespace(&key.namespace);
        pods.retain(|pod| parsed.matches(labels_of(&**pod)));
        let mut selectors = self.selectors.lock();
        selectors.insert(key.clone(), parsed);

        let selects = |selector: &LabelSelector| pods.iter().any(|pod| selector.matches(labels_of(&**pod)));
        let selecting =
            selectors.iter().filter(|(other, selector)| other.namespace == key.namespace && selects(selector));
        let selecting: Vec<_> = selecting.map(|(other, _)| other.to_string()).collect();
        if selecting.len() > 1 {
            let message =
                format!("pods by selector {selector} are controlled by multiple HPAs: [{}]", selecting.join(" "));
            return Err(SelectorError {
                event: "AmbiguousSelector",
                reason: "AmbiguousSelector",
                condition: message.clone(),
                message,
            });
        }

        Ok(pods)
    }

    async fn write(&self, hpa: &HorizontalPodAutoscaler, key: &Key, draft: StatusBuilder) -> Result<(), SyncError> {
        if hpa.status.as_ref() == Some(&draft.status) {
            return Ok(());
        }

        let mut body = json!(HorizontalPodAutoscaler { status: Some(draft.status), ..hpa.clone() });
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

/// A missing, invalid or ambiguous Pod selector, with the event and condition that report it.
struct SelectorError {
    event: &'static str,
    reason: &'static str,
    message: String,
    condition: String,
}
