//! Scales from zero on demand, and maintains the Service conditions that make nodes signal it.
//!
//! Waking has its own workers, so that it never waits for a metrics query. It makes one write, to the target's scale, and leaves the
//! HPA's status and Event to the next reconcile.

use std::{collections::HashMap, sync::Arc, time::Duration};

use api_client::{Delta, Reflector};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, Service};
use kube::{Api, runtime::watcher};
use parking_lot::Mutex;
use serde_json::json;
use service_traffic::{Activation, demand};
use tokio::sync::Notify;

use super::{Controller, NAME, WORKERS, target::Target, zero};
use crate::framework::{Context, Key, Outcome, Queue, SyncError, ignore_not_found, now, spawn_workers};

/// Index of HPAs by the `namespace/name` of their [`zero::wake_services`].
const BY_WAKE_SERVICE: &str = "wake-service";
/// A listed Event is current within this time. Older ones are repeated if clients are still waiting.
const DEMAND_LIFETIME: SignedDuration = SignedDuration::from_secs(3);
/// Keeps the reconcile after a wake-up from competing with the Pod's start.
const STATUS_DELAY: Duration = Duration::from_millis(100);

/// The state that waking and [draining](super::drain) share.
pub struct Activator {
    /// By HPA.
    pub states: Mutex<HashMap<Key, DemandState>>,
    /// HPAs with demand.
    pub wakes: Queue<Key>,
    /// Services whose condition may be outdated.
    pub services: Queue<Key>,
}

/// The recent demand for one HPA's target.
#[derive(Debug, Default)]
pub struct DemandState {
    /// The time of the last signal.
    pub demanded_at: Option<Timestamp>,
    /// Whether the target was woken since the last reconcile.
    pub was_woken: bool,
    /// The scale-down in progress.
    pub drain: Option<Drain>,
}

/// A scale-down in progress, during which waking is deferred.
#[derive(Debug)]
pub struct Drain {
    /// The Services whose new connections are held.
    pub services: Vec<Key>,
    /// Whether a node has signalled demand since it began.
    pub has_demand: bool,
}

impl Activator {
    /// Creates the queues. [`start`] adds their workers.
    pub fn new(context: &Context) -> Self {
        let queue = || Queue::new(context.clock.clone());
        Self { states: Mutex::default(), wakes: queue(), services: queue() }
    }
}

/// Starts the workers, and the watch for demand once an HPA needs it.
pub(super) fn start(context: &Context, controller: &Arc<Controller>) {
    let Activator { wakes, services, .. } = &controller.activator;
    controller
        .autoscalers
        .add_index(BY_WAKE_SERVICE, |hpa| zero::wake_services(hpa).iter().map(Key::to_string).collect());

    let is_needed = Arc::new(Notify::new());
    let queue = services.clone();
    let needs_watch = is_needed.clone();
    controller.autoscalers.on_change(move |change| {
        let [old, new] =
            [&change.old, &change.new].map(|hpa| hpa.as_deref().map(zero::wake_services).unwrap_or_default());
        if old != new {
            old.into_iter().chain(new).for_each(|service| queue.add(service));
            needs_watch.notify_one();
        }
    });
    controller.services.cache().enqueue_changes(services);

    let watching = controller.clone();
    context.tasks.spawn(NAME, async move {
        is_needed.notified().await;
        watching.watch_demand().await;
    });

    let waking = controller.clone();
    spawn_workers(context, NAME, WORKERS, wakes, move |key| {
        let controller = waking.clone();
        async move { controller.wake(&key).await.map(|()| Outcome::Done) }
    });
    let publishing = controller.clone();
    spawn_workers(context, NAME, 1, services, move |key| {
        let controller = publishing.clone();
        async move { controller.publish_activation(&key).await.map(|()| Outcome::Done) }
    });
}

impl Controller {
    async fn watch_demand(&self) {
        let selector = watcher::Config::default().fields(&format!("reason={}", demand::REASON));
        let mut reflector = Reflector::new(Api::<Event>::all(self.client.clone()), selector, |event| {
            let service = demand::service_of(&event)?;
            Some((service.to_string(), event.last_timestamp.as_ref().map(|time| time.0)))
        });
        let is_current = |at: Timestamp| self.clock.now().duration_since(at).abs() < DEMAND_LIFETIME;

        while let Some(delta) = reflector.next().await {
            match delta {
                // A list also returns the Events of clients that stopped waiting long ago.
                Delta::Replace(events) => {
                    for (service, _) in events.into_values().filter(|(_, at)| at.is_some_and(is_current)) {
                        self.enqueue_wakes(&service);
                    }
                }
                Delta::Apply(_, (service, _)) => self.enqueue_wakes(&service),
                Delta::Delete(..) => {}
            }
        }
    }

    /// Queues a wake for each HPA of `service`, given as `namespace/name`.
    fn enqueue_wakes(&self, service: &str) {
        for hpa in self.autoscalers.by_index(BY_WAKE_SERVICE, service) {
            self.activator.wakes.add(Key::of(&*hpa));
        }
    }

    async fn wake(&self, key: &Key) -> Result<(), SyncError> {
        {
            let mut states = self.activator.states.lock();
            if self.autoscalers.get(key).is_none() {
                return Ok(());
            }

            let state = states.entry(key.clone()).or_default();
            state.demanded_at = Some(self.clock.now());
            if let Some(drain) = &mut state.drain {
                drain.has_demand = true;
                return Ok(());
            }
        }

        let Some(hpa) = self.autoscalers.get(key) else { return Ok(()) };
        let target = Target::find(&self.client, &self.inventory, &key.namespace, &hpa.spec.scale_target_ref).await;
        let Some(target) = target.ok().filter(|target| target.spec_replicas() == 0) else {
            // The periodic reconcile reports a target that cannot be read, and the node repeats its signal.
            return Ok(());
        };
        if !zero::is_scaled_to_zero(&hpa) {
            // The user has scaled the target to zero. The reconcile releases the waiting clients.
            self.queue.add(key.clone());
            return Ok(());
        }

        target.rescale(&self.client, &key.namespace, 1).await.map_err(SyncError::controller)?;
        if let Some(state) = self.activator.states.lock().get_mut(key) {
            state.was_woken = true;
        }
        self.queue.add_after(key.clone(), STATUS_DELAY);
        Ok(())
    }

    /// Brings a Service's condition in line with the HPAs that refer to it.
    pub(super) async fn publish_activation(&self, key: &Key) -> Result<(), SyncError> {
        // The Service is read first. If the result is outdated by a concurrent call's write, the precondition fails.
        let Some(service) = self.services.cache().get(key) else { return Ok(()) };
        let activation = self.desired_activation(key, &service);
        if Activation::of(&service) == activation {
            return Ok(());
        }

        let conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let others = conditions.filter(|condition| condition.type_ != service_traffic::CONDITION).cloned();
        let conditions: Vec<_> = others.chain(activation.to_condition(now(&self.clock))).collect();
        let patch = json!({
            "metadata": {"resourceVersion": service.metadata.resource_version},
            "status": {"conditions": Some(conditions).filter(|conditions| !conditions.is_empty())},
        });

        Ok(ignore_not_found(self.services.patch_status(key, &patch).await)?)
    }

    fn desired_activation(&self, key: &Key, service: &Service) -> Activation {
        let autoscalers = self.autoscalers.by_index(BY_WAKE_SERVICE, &key.to_string());
        if autoscalers.is_empty() || !zero::can_hold(service) {
            return Activation::Disabled;
        }

        let states = self.activator.states.lock();
        let mut drains = autoscalers.iter().filter_map(|hpa| states.get(&Key::of(&**hpa))?.drain.as_ref());
        if drains.any(|drain| drain.services.contains(key)) { Activation::Draining } else { Activation::Enabled }
    }
}
