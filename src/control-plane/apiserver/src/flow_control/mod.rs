//! API Priority and Fairness: classifies requests by FlowSchema, and limits the concurrency of each priority level.
//!
//! ```text
//! request ─► config (schema, level) ─► cost (seats) ─► dispatcher ─┬─► free seats: runs at once
//!                                                                  ├─► queue_set (sharding, fair queuing) ─► runs later
//!                                                                  └─► 429
//! ```
//!
//! Components in the server's own process bound their concurrency themselves, and are neither classified nor counted.

mod config;
pub mod controller;
mod cost;
mod dispatcher;
mod large_response;
mod matching;
mod metrics;
mod queue_set;
mod sharding;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwap;
use auth::{UserInfo, node::node_name};
use axum::body::Body;
use component_base::metrics::Metrics;
use http::{HeaderName, HeaderValue, Response, StatusCode, Uri, header};
use parking_lot::Mutex;
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use serde_json::Value;
use tokio::{sync::oneshot, time::Instant};

pub use self::large_response::Streamed;
use self::{
    config::{Config, Schema},
    dispatcher::{Dispatcher, Rejection},
    queue_set::Position,
};
use crate::{
    cacher::Cacher,
    chain::RequestInfo,
    metrics::{ExcludedTime, Terminated},
    respond,
};

/// The longest wait in a queue: a quarter of the request timeout, as in kube-apiserver.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// The flow control state of one server.
#[derive(Debug)]
pub struct FlowControl {
    total_seats: u32,
    config: ArcSwap<Config>,
    dispatcher: Mutex<Dispatcher<oneshot::Sender<()>>>,
    /// The node whose agent runs in this process, and may connect over TLS.
    local_node: OnceLock<String>,
    reads: Gauge,
    writes: Gauge,
}

impl FlowControl {
    /// Creates the state and registers its metrics. No request is limited until the [`controller`] has started.
    pub fn new(total_seats: u32, registry: &Metrics) -> Arc<Self> {
        let in_flight = Family::<_, Gauge>::default();
        let [reads, writes] =
            ["readOnly", "mutating"].map(|kind| in_flight.get_or_create_owned(&[("request_kind", kind)]));
        let (config, dispatcher, local_node) = Default::default();
        let this = Arc::new(Self { total_seats, config, dispatcher, local_node, reads, writes });

        registry.register("apiserver", |registry| {
            registry.register("current_inflight_requests", "Requests that occupy seats", in_flight);
            registry
                .sub_registry_with_prefix("flowcontrol")
                .register_collector(Box::new(metrics::FlowCollector(this.clone())));
        });
        this
    }

    /// Exempts the node `name`. Only the first call has an effect.
    pub fn set_local_node(&self, name: &str) {
        self.local_node.get_or_init(|| name.to_owned());
    }

    /// Classifies a request and waits for its seats. Returns `None` if it is not subject to flow control.
    ///
    /// # Errors
    /// Returns the 429 response if the request is rejected.
    pub async fn admit(
        self: &Arc<Self>,
        cacher: &Cacher,
        info: &RequestInfo,
        uri: &Uri,
        user: &UserInfo,
    ) -> Result<Option<Permit>, Box<Response<Body>>> {
        if self.local_node.get().is_some_and(|local| node_name(user) == Some(local.as_str())) {
            return Ok(None);
        }
        let Some(schema) = self.config.load().classify(info, user).cloned() else { return Ok(None) };

        let seats = cost::seats(cacher, info, uri).min(schema.level.request_seats_max());
        let flow = || sharding::hash_flow(&schema.name, schema.distinguisher(info, user));
        let permit = self.acquire(&schema, seats, info.is_read(), flow).await.map_err(|rejection| {
            schema.stats.count_rejection(rejection);
            Box::new(too_many_requests(&schema))
        })?;

        // A list is served without waiting for anything, so lists would queue in the runtime, ahead of all other requests, and never
        // fill their seats. Yielding while holding the seats makes the excess wait in its own priority level.
        if seats > 1 && !schema.level.limits.is_exempt {
            tokio::task::yield_now().await;
        }
        Ok(Some(permit))
    }

    async fn acquire(
        self: &Arc<Self>,
        schema: &Arc<Schema>,
        seats: u32,
        is_read: bool,
        flow: impl FnOnce() -> u64,
    ) -> Result<Permit, Rejection> {
        let new_permit =
            |position| Permit { owner: self.clone(), schema: schema.clone(), seats, is_read, position, started: None };
        if seats == 0 {
            return Ok(new_permit(None));
        }

        let queued = {
            let mut dispatcher = self.dispatcher.lock();
            let level = schema.level.id;
            if dispatcher.try_start(level, seats) {
                None
            } else {
                let (sender, dispatched) = oneshot::channel();
                let position = dispatcher.enqueue(level, flow(), seats, sender)?;
                wake_dispatched(&mut dispatcher);
                Some((position, dispatched))
            }
        };
        let Some((position, dispatched)) = queued else { return Ok(new_permit(None).start(Duration::ZERO)) };

        // Dropping the permit cancels the request, whether it has been dispatched or not.
        let permit = new_permit(Some(position));
        let since = Instant::now();
        let _excluded = ExcludedTime::start();
        schema.stats.queued.inc();
        match Box::pin(tokio::time::timeout(WAIT_TIMEOUT, dispatched)).await {
            Ok(Ok(())) => Ok(permit.start(since.elapsed())),
            _ => Err(Rejection::TimeOut),
        }
    }

    fn configure(&self, schemas: &[Value], levels: &[Value]) {
        let mut dispatcher = self.dispatcher.lock();
        let config = self.config.load().update(schemas, levels, self.total_seats, &mut dispatcher);
        self.config.store(Arc::new(config));
        wake_dispatched(&mut dispatcher);
    }
}

fn wake_dispatched(dispatcher: &mut Dispatcher<oneshot::Sender<()>>) {
    while let Some(request) = dispatcher.dispatch() {
        // If the request is being cancelled, its permit frees the seats.
        let _ = request.send(());
    }
}

fn too_many_requests(schema: &Schema) -> Response<Body> {
    let mut response = respond::text(StatusCode::TOO_MANY_REQUESTS, "Too many requests, please try again later.\n");
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response.extensions_mut().insert(Terminated);
    add_headers(&mut response, schema);
    response
}

fn add_headers(response: &mut Response<Body>, schema: &Schema) {
    response.headers_mut().insert(SCHEMA_UID, schema.uid.clone());
    response.headers_mut().insert(LEVEL_UID, schema.level.uid.clone());
}

/// Occupies the seats of a request, or its place in a queue, until it is dropped.
#[derive(Debug)]
pub struct Permit {
    owner: Arc<FlowControl>,
    schema: Arc<Schema>,
    seats: u32,
    is_read: bool,
    position: Option<Position>,
    started: Option<Instant>,
}

impl Permit {
    /// Adds the flow control headers to the response, and frees the seats, at the latest when it has been sent.
    pub fn finish(self, mut response: Response<Body>) -> Response<Body> {
        add_headers(&mut response, &self.schema);
        if self.seats == 0 {
            return response;
        }
        large_response::hold(response, self)
    }

    fn start(mut self, waited: Duration) -> Self {
        let stats = &self.schema.stats;
        if self.position.is_some() {
            stats.queued.dec();
        }
        stats.dispatched.inc();
        stats.waits.observe(waited.as_secs_f64());
        self.count_executing(1);
        self.started = Some(Instant::now());
        self
    }

    fn count_executing(&self, change: i64) {
        self.schema.stats.executing.inc_by(change);
        self.schema.stats.seats.inc_by(change * i64::from(self.seats));
        let kind = if self.is_read { &self.owner.reads } else { &self.owner.writes };
        kind.inc_by(change);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.seats == 0 {
            return;
        }

        let elapsed = self.started.map(|started| started.elapsed());
        if let Some(elapsed) = elapsed {
            self.schema.stats.executions.observe(elapsed.as_secs_f64());
            self.count_executing(-1);
        } else {
            self.schema.stats.queued.dec();
        }

        let mut dispatcher = self.owner.dispatcher.lock();
        dispatcher.release(self.schema.level.id, self.seats, self.position, elapsed.unwrap_or_default());
        wake_dispatched(&mut dispatcher);
    }
}

#[cfg(test)]
mod tests;
