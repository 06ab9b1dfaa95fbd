//! Publishes each Service's [`Activation`] to the node's other components, and limits the duration of drains.

use std::{collections::BTreeMap, future::pending, sync::Arc};

use service_traffic::{Activation, DRAIN_TIMEOUT, Registry, ServiceName, Traffic};
use tokio::time::{Instant, sleep_until};

pub struct Activations {
    registry: Registry,
    /// Keeps the counters of all Services alive.
    services: BTreeMap<ServiceName, Arc<Traffic>>,
    /// The changes that the backend has not committed yet. `None` is a deleted Service.
    staged: BTreeMap<ServiceName, Option<Activation>>,
    /// The Services whose activation is not disabled, with the deadline of their drain.
    enabled: BTreeMap<ServiceName, Option<Instant>>,
}

impl Activations {
    pub fn new(registry: Registry) -> Self {
        Self { registry, services: BTreeMap::new(), staged: BTreeMap::new(), enabled: BTreeMap::new() }
    }

    pub fn stage(&mut self, changes: BTreeMap<ServiceName, Option<Activation>>) {
        for (name, activation) in changes {
            match activation.unwrap_or_default() {
                Activation::Disabled => self.enabled.remove(&name),
                Activation::Enabled => self.enabled.insert(name.clone(), None),
                Activation::Draining => self.enabled.insert(name.clone(), Some(Instant::now() + DRAIN_TIMEOUT)),
            };
            self.staged.insert(name, activation);
        }
    }

    /// Call this once the backend implements the staged changes. The end of a drain is published regardless of `is_committed`.
    pub fn publish(&mut self, is_committed: bool) {
        let is_due = |_: &ServiceName, activation: &mut Option<Activation>| {
            is_committed || *activation != Some(Activation::Draining)
        };
        for (name, activation) in self.staged.extract_if(.., is_due) {
            let traffic = self.registry.service(&name);
            traffic.set_activation(activation.unwrap_or_default());
            match activation {
                Some(_) => self.services.insert(name, traffic),
                None => self.services.remove(&name),
            };
        }
    }

    pub fn has_enabled(&self) -> bool {
        !self.enabled.is_empty()
    }

    /// Waits until a drain has lasted too long. Cancel safe.
    pub async fn expired_drain(&mut self) -> ServiceName {
        let drains = self.enabled.iter_mut().filter(|(_, deadline)| deadline.is_some());
        let Some((name, deadline)) = drains.min_by_key(|(_, deadline)| **deadline) else { return pending().await };
        sleep_until(deadline.unwrap_or_else(Instant::now)).await;

        *deadline = None;
        name.clone()
    }
}
