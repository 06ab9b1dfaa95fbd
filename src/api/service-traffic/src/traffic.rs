//! The state of one Service on one node.

use std::{
    convert::Infallible,
    sync::{
        Arc, Weak,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{Activation, Connections, Meter, ServiceName, registry::Shared, stats::ProxyLoad};

/// The shortest time between two demand signals for one Service. They are repeated because a new leader may have missed
/// one.
const DEMAND_INTERVAL: Duration = Duration::from_secs(1);

/// A Service's counters and activation, shared by the node's proxies.
pub struct Traffic {
    name: ServiceName,
    registry: Weak<Shared>,
    /// This and `requests_in_flight` are sequentially consistent: a request either sees a drain, or is counted by it.
    activation: AtomicU8,
    activation_changed: Notify,
    requests_in_flight: AtomicU64,
    requests: AtomicU64,
    accepted_connections: AtomicU64,
    last_demand: Mutex<Option<Instant>>,
    /// For requests and for connections.
    meters: Mutex<[Meter; 2]>,
}

/// Counts a request as in flight until it is dropped.
pub struct RequestGuard(Arc<Traffic>);

impl Traffic {
    pub(crate) fn new(name: ServiceName, registry: Weak<Shared>) -> Self {
        Self {
            name,
            registry,
            activation: AtomicU8::new(Activation::Disabled as u8),
            activation_changed: Notify::new(),
            requests_in_flight: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            accepted_connections: AtomicU64::new(0),
            last_demand: Mutex::default(),
            meters: Mutex::new([Meter::new(Duration::ZERO); 2]),
        }
    }

    /// The activation that is in effect on this node.
    pub fn activation(&self) -> Activation {
        let value = self.activation.load(Ordering::SeqCst);
        [Activation::Enabled, Activation::Draining].into_iter().find(|one| *one as u8 == value).unwrap_or_default()
    }

    /// The Service proxy calls this once its rules implement `activation`.
    pub fn set_activation(&self, activation: Activation) {
        if self.activation.swap(activation as u8, Ordering::SeqCst) != activation as u8 {
            *self.last_demand.lock() = None;
            self.activation_changed.notify_waiters();
        }
    }

    /// Resolves when the activation satisfies `condition`.
    pub async fn wait_for(&self, condition: impl Fn(Activation) -> bool) {
        loop {
            let changed = self.activation_changed.notified();
            if condition(self.activation()) {
                return;
            }
            changed.await;
        }
    }

    /// Counts a request of the ingress proxy.
    pub fn start_request(self: &Arc<Self>) -> RequestGuard {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.requests_in_flight.fetch_add(1, Ordering::SeqCst);
        RequestGuard(self.clone())
    }

    /// Counts a connection that a listener accepted, and that nftables therefore did not count.
    pub fn count_connection(&self) {
        self.accepted_connections.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports that a client is waiting for an endpoint, unless activation is disabled or that was just reported.
    pub fn signal_demand(&self) {
        let mut last = self.last_demand.lock();
        if self.activation() == Activation::Disabled || last.is_some_and(|last| last.elapsed() < DEMAND_INTERVAL) {
            return;
        }

        if self.registry.upgrade().is_some_and(|registry| registry.demand.try_send(self.name.clone()).is_ok()) {
            *last = Some(Instant::now());
        }
    }

    /// Awaits `endpoint`, and signals demand for as long as that is pending.
    pub async fn demand_until<T>(&self, endpoint: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            result = endpoint => result,
            never = self.repeat_demand() => match never {},
        }
    }

    async fn repeat_demand(&self) -> Infallible {
        loop {
            self.wait_for(|activation| activation != Activation::Disabled).await;
            let changed = self.activation_changed.notified();
            self.signal_demand();
            tokio::select! {
                () = changed => {}
                () = sleep(DEMAND_INTERVAL / 4) => {}
            }
        }
    }

    pub(crate) fn measure(&self, connections: Connections) -> ProxyLoad {
        let [request_meter, connection_meter] = &mut *self.meters.lock();
        let total = connections.translated.saturating_add(self.accepted_connections.load(Ordering::Relaxed));
        let in_flight = self.requests_in_flight.load(Ordering::SeqCst);

        ProxyLoad {
            ingress: request_meter.measure(self.requests.load(Ordering::Relaxed), in_flight),
            tcp: connection_meter.measure(total, connections.open),
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        if let Some(registry) = self.registry.upgrade() {
            registry.remove_unused(&self.name);
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.requests_in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}
