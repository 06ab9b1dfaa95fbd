//! The node's table of Services.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::timeout};

use crate::{Activation, Traffic, stats::ProxyLoad};

/// Signals beyond this many queued ones are repeated later.
const DEMAND_QUEUE_CAPACITY: usize = 1024;
/// How long a query waits for the Service's watch event to take effect.
const DRAIN_START_TIMEOUT: Duration = Duration::from_secs(3);

/// The namespace and name of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(missing_docs)]
pub struct ServiceName {
    pub namespace: String,
    pub name: String,
}

impl fmt::Display for ServiceName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// The kernel's view of a Service's TCP connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Connections {
    /// The cumulative number that nftables has handled.
    pub translated: u64,
    /// Includes held connections.
    pub open: u64,
}

/// Reads [`Connections`]. The Service proxy implements it.
pub trait ConnectionCounter: Send + Sync {
    /// With `is_exact`, the result includes every connection that was opened before the call. Otherwise it may be a
    /// moment old.
    fn count<'a>(&'a self, service: &'a ServiceName, is_exact: bool) -> BoxFuture<'a, io::Result<Connections>>;
}

/// The reason why a node cannot report a Service's traffic.
#[derive(Debug, thiserror::Error)]
pub enum StatsError {
    /// The node has not seen [`Activation::Draining`], or has failed to apply it.
    #[error("the Service proxy does not hold the Service's connections yet")]
    NotDraining,
    /// The Service proxy is not running, or the kernel rejected a request.
    #[error("failed to count connections: {0}")]
    Count(#[from] io::Error),
}

/// The [`Traffic`] of each Service that one of the node's proxies holds a reference to. Cheap to clone.
#[derive(Clone)]
pub struct Registry(Arc<Shared>);

pub(crate) struct Shared {
    services: Mutex<BTreeMap<ServiceName, Weak<Traffic>>>,
    counter: Mutex<Option<Arc<dyn ConnectionCounter>>>,
    pub demand: mpsc::Sender<ServiceName>,
}

impl Registry {
    /// Also returns the demand signals, for [`demand::record_events`](crate::demand::record_events).
    pub fn new() -> (Self, mpsc::Receiver<ServiceName>) {
        let (demand, signals) = mpsc::channel(DEMAND_QUEUE_CAPACITY);
        (Self(Arc::new(Shared { services: Mutex::default(), counter: Mutex::default(), demand })), signals)
    }

    /// Returns the Service's entry, and creates it if necessary.
    pub fn service(&self, name: &ServiceName) -> Arc<Traffic> {
        let mut services = self.0.services.lock();
        services.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let traffic = Arc::new(Traffic::new(name.clone(), Arc::downgrade(&self.0)));
            services.insert(name.clone(), Arc::downgrade(&traffic));
            traffic
        })
    }

    /// Replaces the source of connection counts.
    pub fn set_counter(&self, counter: Arc<dyn ConnectionCounter>) {
        *self.0.counter.lock() = Some(counter);
    }

    /// Measures a Service's traffic. If `is_draining`, no connection or request that the result omits can reach an
    /// endpoint.
    ///
    /// # Errors
    /// Fails if that cannot be guaranteed, or if the connections cannot be counted.
    pub async fn measure(&self, name: &ServiceName, is_draining: bool) -> Result<ProxyLoad, StatsError> {
        let traffic = self.service(name);
        if is_draining {
            let started = traffic.wait_for(|activation| activation == Activation::Draining);
            timeout(DRAIN_START_TIMEOUT, started).await.map_err(|_| StatsError::NotDraining)?;
        }

        let counter = self.0.counter.lock().clone();
        let counter = counter.ok_or_else(|| io::Error::other("the Service proxy is not running"))?;
        Ok(traffic.measure(counter.count(name, is_draining).await?))
    }
}

impl Shared {
    /// Another thread may have re-created the entry since its last reference was dropped.
    pub fn remove_unused(&self, name: &ServiceName) {
        let mut services = self.services.lock();
        if services.get(name).is_some_and(|traffic| traffic.strong_count() == 0) {
            services.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, iter};

    use futures::FutureExt;

    use super::*;

    struct NoConnections;

    impl ConnectionCounter for NoConnections {
        fn count<'a>(&'a self, _: &'a ServiceName, _: bool) -> BoxFuture<'a, io::Result<Connections>> {
            async { Ok(Connections::default()) }.boxed()
        }
    }

    #[test]
    fn entry_is_removed_with_its_last_reference() {
        let (registry, _) = Registry::new();
        let request = registry.service(&ServiceName::default()).start_request();
        assert_eq!(registry.0.services.lock().len(), 1);

        drop(request);
        assert!(registry.0.services.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_clients_share_one_demand_signal_per_second() {
        let (registry, mut signals) = Registry::new();
        let traffic = registry.service(&ServiceName::default());
        let mut signals_while_waiting = async |clients| {
            let wait = || timeout(Duration::from_millis(2900), traffic.demand_until(pending::<()>()));
            futures::future::join_all(iter::repeat_with(wait).take(clients)).await;
            iter::from_fn(|| signals.try_recv().ok()).count()
        };

        assert_eq!(signals_while_waiting(100).await, 0, "activation is disabled");
        traffic.set_activation(Activation::Enabled);
        assert_eq!(signals_while_waiting(100).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn drain_is_confirmed_only_once_it_is_in_effect() {
        let (registry, _) = Registry::new();
        registry.set_counter(Arc::new(NoConnections));
        let name = ServiceName::default();
        let traffic = registry.service(&name);
        let _request = traffic.start_request();
        assert!(matches!(registry.measure(&name, true).await, Err(StatsError::NotDraining)));

        let start_drain = async { traffic.set_activation(Activation::Draining) };
        let (load, ()) = tokio::join!(biased; registry.measure(&name, true), start_drain);
        assert_eq!(load.expect("a load").ingress.active, 1);
    }
}
