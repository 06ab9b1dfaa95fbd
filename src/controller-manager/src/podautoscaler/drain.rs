//! Scales a target to zero without losing connections. The protocol is described in [`service_traffic`].

use std::time::Duration;

use apimachinery::selectors::LabelSelector;
use futures::future::join_all;
use jiff::SignedDuration;
use k8s_openapi::api::{autoscaling::v2::HorizontalPodAutoscaler, discovery::v1::Endpoint};
use service_traffic::DRAIN_TIMEOUT;
use tokio::time::timeout;

use super::{Controller, activator::Drain, target::Target, zero};
use crate::{
    endpointslice::BY_SERVICE,
    framework::{Key, labels_of},
};

/// How long a target keeps its last replica after demand. A client whose SYN was dropped has no connection that would keep it.
const DEMAND_GRACE: SignedDuration = SignedDuration::from_secs(15);
/// The limit for confirming a drain, and separately for the removal of the endpoints. Together they end before nodes give up.
const PHASE_TIMEOUT: Duration = Duration::from_secs(DRAIN_TIMEOUT.as_secs() * 2 / 5);

/// The reason why a target keeps its last replica, for the `ScalingLimited` condition.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    #[error("Service {0} has open connections or requests in flight")]
    Active(Key),
    #[error("a client has recently waited for the target")]
    RecentDemand,
    #[error("Service {0} needs a cluster IP and a TCP port to wake the target")]
    CannotHold(Key),
    #[error("failed to drain Service {0}: {1}")]
    Failed(Key, String),
}

impl DrainError {
    /// The condition's reason.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Active(_) | Self::RecentDemand => "ActiveConnections",
            Self::CannotHold(_) => "InvalidService",
            Self::Failed(..) => "FailedDrain",
        }
    }
}

impl Controller {
    /// Succeeds if the target is idle and new connections to it are held. [`Self::end_drain`] must follow in any case.
    pub(super) async fn begin_drain(
        &self,
        hpa: &HorizontalPodAutoscaler,
        key: &Key,
        target: &Target,
    ) -> Result<(), DrainError> {
        let mut services = zero::wake_services(hpa);
        if let Some(service) = zero::traffic_services(hpa).into_iter().find(|_| zero::is_disabled(hpa)) {
            return Err(DrainError::Failed(service, "scaling was disabled until now".to_owned()));
        }
        services.retain(|service| !self.has_other_backends(service, target));

        // This spares a busy Service the interruption.
        for service in &services {
            if !self.services.cache().get(service).is_some_and(|service| zero::can_hold(&service)) {
                return Err(DrainError::CannotHold(service.clone()));
            }
            self.check_idle(service, false).await?;
        }

        {
            let mut states = self.activator.states.lock();
            let state = states.entry(key.clone()).or_default();
            if state.demanded_at.is_some_and(|at| self.clock.now().duration_since(at).abs() < DEMAND_GRACE) {
                return Err(DrainError::RecentDemand);
            }
            state.drain = Some(Drain { services: services.clone(), has_demand: false });
        }

        let confirmations: Vec<_> = services.iter().map(|service| self.hold_and_check_idle(service)).collect();
        join_all(confirmations).await.into_iter().collect::<Result<(), _>>()?;

        let has_demand = self.activator.states.lock().get(key).and_then(|state| Some(state.drain.as_ref()?.has_demand));
        if has_demand == Some(true) { Err(DrainError::RecentDemand) } else { Ok(()) }
    }

    /// Releases the held connections, or wakes the target for them. If `was_scaled`, this first waits until the Pods are no longer
    /// ready endpoints.
    pub(super) async fn end_drain(&self, key: &Key, was_scaled: bool) {
        let services =
            self.activator.states.lock().get(key).and_then(|state| Some(state.drain.as_ref()?.services.clone()));
        let Some(services) = services else { return };
        if was_scaled && timeout(PHASE_TIMEOUT, self.wait_for_no_endpoints(&services)).await.is_err() {
            tracing::debug!(%key, "the target still has ready endpoints after scaling to zero");
        }

        let drain = self.activator.states.lock().get_mut(key).and_then(|state| state.drain.take());
        for service in services {
            // The queue retries, and corrects a write of `begin_drain` whose outcome was unknown.
            self.activator.services.add(service);
        }
        if drain.is_some_and(|drain| drain.has_demand) {
            self.activator.wakes.add(key.clone());
        }
    }

    async fn hold_and_check_idle(&self, service: &Key) -> Result<(), DrainError> {
        let failed = |cause: String| DrainError::Failed(service.clone(), cause);
        // The condition's worker may be writing too, so the first attempt can conflict.
        if self.publish_activation(service).await.is_err() {
            self.publish_activation(service).await.map_err(|error| failed(error.to_string()))?;
        }

        let check = timeout(PHASE_TIMEOUT, self.check_idle(service, true)).await;
        check.map_err(|_| failed("timed out waiting for the nodes".to_owned()))?
    }

    async fn check_idle(&self, service: &Key, is_draining: bool) -> Result<(), DrainError> {
        match self.metrics.service_activity(service, is_draining).await {
            Ok(0) => Ok(()),
            Ok(_) => Err(DrainError::Active(service.clone())),
            Err(cause) => Err(DrainError::Failed(service.clone(), cause)),
        }
    }

    async fn wait_for_no_endpoints(&self, services: &[Key]) {
        loop {
            let changed = self.slice_changed.notified();
            if !services.iter().any(|service| self.has_ready_endpoint(service, |_| true)) {
                return;
            }
            changed.await;
        }
    }

    /// Whether the Service keeps working without the target, as when a worker is scaled on the traffic of a frontend.
    fn has_other_backends(&self, service: &Key, target: &Target) -> bool {
        let Ok(selector) = LabelSelector::parse(target.selector()) else { return false };
        self.has_ready_endpoint(service, |endpoint| {
            let Some(name) = endpoint.target_ref.as_ref().and_then(|pod| pod.name.as_deref()) else { return true };
            let pod = self.pods.get(&Key::new(service.namespace.clone(), name));
            pod.is_some_and(|pod| !selector.matches(labels_of(&*pod)))
        })
    }

    fn has_ready_endpoint(&self, service: &Key, filter: impl Fn(&Endpoint) -> bool) -> bool {
        let slices = self.slices.by_index(BY_SERVICE, &service.to_string());
        slices.iter().any(|slice| zero::ready_endpoints(slice).any(&filter))
    }
}
