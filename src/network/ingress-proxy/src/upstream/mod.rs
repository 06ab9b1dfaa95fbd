//! Backends: the endpoints of a Service port, load balancing, connection pools, and the HTTP clients.

mod dialer;
mod endpoint;
pub mod http1;
pub mod http2;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use arc_swap::ArcSwap;
use http::HeaderValue;
use ingress_config::ServiceBackend;
use node_peers::{Outage, Peers, RESPONSE_TIMEOUT};
use service_traffic::{Activation, Traffic};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, futures::Notified};

pub use dialer::Dialer;

use crate::{downstream::Client, proxy::ProxyError};
use endpoint::Endpoint;

/// The addresses of a Service port, sorted and without duplicates.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    pub ready: Vec<SocketAddr>,
    /// Terminating, but still serving.
    pub terminating: Vec<SocketAddr>,
    pub availability: Availability,
}

/// Decides what happens to a request that finds no usable endpoint.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Availability {
    /// An endpoint is not ready yet, or the Service has not been listed yet.
    #[default]
    Starting,
    /// No further endpoint is expected.
    Settled,
    /// The Service or its port does not exist.
    NoService,
}

/// A Service port that routes refer to. It outlives changes to the routes, and so do its connections.
pub struct Upstream {
    pub service: ServiceBackend,
    /// The Service's DNS name, for requests without a `Host` header and for SNI.
    pub host: HeaderValue,
    pub traffic: Arc<Traffic>,
    endpoints: ArcSwap<Endpoints>,
    changed: Notify,
    next: AtomicUsize,
    /// Limits connections and waiting requests, so that one hanging Service cannot use up the proxy's capacity.
    capacity: Arc<Semaphore>,
    threads: usize,
}

#[derive(Default)]
struct Endpoints {
    ready: Vec<Arc<Endpoint>>,
    terminating: Vec<Arc<Endpoint>>,
    availability: Availability,
}

impl Upstream {
    pub fn new(service: ServiceBackend, traffic: Arc<Traffic>, threads: usize, capacity: usize) -> Self {
        let host = HeaderValue::try_from(format!("{}.{}.svc", service.name, service.namespace));
        Self {
            host: host.unwrap_or(HeaderValue::from_static("invalid")),
            service,
            traffic,
            endpoints: ArcSwap::default(),
            changed: Notify::new(),
            next: AtomicUsize::new(0),
            capacity: Arc::new(Semaphore::new(capacity)),
            threads,
        }
    }

    /// Replaces the endpoints. Those that stay ready keep their pooled connections.
    pub fn update(&self, addresses: &Addresses) {
        let current = self.endpoints.load();
        let mut known = current.ready.iter().peekable();
        let ready = addresses.ready.iter().map(|address| {
            while known.next_if(|endpoint| endpoint.address < *address).is_some() {}
            let endpoint = known.next_if(|endpoint| endpoint.address == *address);
            endpoint.map_or_else(|| Endpoint::new(*address, self.threads), Arc::clone)
        });
        // A terminating endpoint may close an idle connection at any moment, so it gets no pools.
        let terminating = addresses.terminating.iter().map(|address| Endpoint::new(*address, 0));

        let availability = addresses.availability;
        self.endpoints.store(Arc::new(Endpoints {
            ready: ready.collect(),
            terminating: terminating.collect(),
            availability,
        }));
        self.changed.notify_waiters();
    }

    /// Picks an endpoint by round robin. Endpoints that recently failed to connect or whose node is unreachable come after healthy
    /// ones, and terminating ones come last. A Service that can be woken uses no terminating endpoint, and none during a drain.
    pub fn pick(&self, excluded: &[SocketAddr], peers: &Peers) -> Option<Arc<Endpoint>> {
        let activation = self.traffic.activation();
        if activation == Activation::Draining {
            return None;
        }

        let endpoints = self.endpoints.load();
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let is_healthy = |one: &Endpoint| !one.is_ejected() && peers.outage(one.address.ip()).is_none();
        let pick = |from: &[Arc<Endpoint>], allow_unhealthy: bool| {
            let is_usable =
                |one: &&Arc<Endpoint>| (allow_unhealthy || is_healthy(one)) && !excluded.contains(&one.address);
            let candidate = from.get(turn.checked_rem(from.len())?).filter(is_usable);
            // Taking the next one instead would double its load.
            let usable = || from.iter().filter(is_usable);
            candidate.or_else(|| usable().nth((turn / from.len()).checked_rem(usable().count())?)).cloned()
        };

        pick(&endpoints.ready, false)
            .or_else(|| pick(&endpoints.ready, true))
            .or_else(|| pick(&endpoints.terminating, true).filter(|_| activation == Activation::Disabled))
    }

    /// Resolves when a wait for `endpoint` should be given up: the outage of its node has reached `stage`, and a ready endpoint is
    /// reachable.
    pub async fn abandoned(&self, endpoint: SocketAddr, stage: Outage, peers: &Peers) {
        tokio::time::sleep(RESPONSE_TIMEOUT).await;
        peers.suspect(endpoint.ip());

        // Boxed, because every request holds this future.
        Box::pin(async {
            let mut outages = peers.outages();
            // `peers` owns the sender.
            while outages.wait_for(|outages| outages.of(endpoint.ip()) >= Some(stage)).await.is_ok() {
                let changed = self.changed();
                if self.endpoints.load().ready.iter().any(|other| peers.outage(other.address.ip()).is_none()) {
                    return;
                }
                tokio::select! {
                    () = changed => {}
                    _ = outages.changed() => {}
                }
            }
        })
        .await;
    }

    pub fn availability(&self) -> Availability {
        self.endpoints.load().availability
    }

    /// Resolves at the first update after this call.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Reserves capacity for a connection or a waiting request.
    pub fn reserve(&self) -> Result<OwnedSemaphorePermit, ProxyError> {
        self.capacity.clone().try_acquire_owned().map_err(|_| ProxyError::Overloaded)
    }
}

/// One try of a request on one endpoint.
pub struct Attempt<'a> {
    pub client: &'a Client,
    pub upstream: &'a Upstream,
    pub endpoint: Arc<Endpoint>,
    /// A retry opens a new HTTP/1 connection, since the pooled ones may be as stale as the one that failed.
    pub is_retry: bool,
}

#[derive(Debug)]
pub enum AttemptError {
    /// No connection could be opened.
    Connect(ProxyError),
    /// The backend provably did not process the request.
    Unprocessed,
    /// The connection closed before the first byte of a response.
    Closed,
    /// Another attempt would not help, or would be unsafe.
    Fatal(ProxyError),
}

impl From<ProxyError> for AttemptError {
    fn from(error: ProxyError) -> Self {
        Self::Fatal(error)
    }
}
