//! `/livez`, `/readyz` and `/healthz`, their individual checks, and the metrics of those checks.

use axum::body::Body;
use component_base::metrics::Metrics;
use http::{Response, StatusCode};
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

use crate::{core::Core, endpoints::Context, metrics::open_metrics, query::Query, respond};

/// A named health check, which returns the reason on failure.
type Check = (&'static str, fn(&Core) -> Result<(), &'static str>);

const ALWAYS_OK: fn(&Core) -> Result<(), &'static str> = |_| Ok(());

const LIVE: &[Check] = &[("ping", ALWAYS_OK), ("log", ALWAYS_OK), ("etcd", store)];
const READY: &[Check] = &[
    ("ping", ALWAYS_OK),
    ("log", ALWAYS_OK),
    ("etcd", store_serving),
    ("informer-sync", cache),
    ("poststarthook/rbac/bootstrap-roles", bootstrapped),
    ("shutdown", running),
];

fn store(core: &Core) -> Result<(), &'static str> {
    if core.store.revision() > 0 { Ok(()) } else { Err("the store has no revision yet") }
}

fn store_serving(core: &Core) -> Result<(), &'static str> {
    store(core)?;
    core.store
        .check_serving()
        .map_err(|_| "this server has lost quorum, its disk is full or hung, or its store replica is being replaced")
}

fn cache(core: &Core) -> Result<(), &'static str> {
    if core.cacher.revision() > 0 { Ok(()) } else { Err("the watch cache is not loaded") }
}

fn bootstrapped(core: &Core) -> Result<(), &'static str> {
    if core.is_bootstrapped() { Ok(()) } else { Err("not finished") }
}

fn running(core: &Core) -> Result<(), &'static str> {
    if core.tasks.stopping().is_cancelled() { Err("process is shutting down") } else { Ok(()) }
}

/// The results of the health checks that clients have requested, for `/metrics/slis`.
#[derive(Debug, Clone)]
pub struct HealthMetrics {
    registry: Metrics,
    latest: Family<[(&'static str, &'static str); 2], Gauge>,
    results: Family<[(&'static str, &'static str); 3], Counter>,
}

impl Default for HealthMetrics {
    fn default() -> Self {
        let metrics = Self { registry: Metrics::new(), latest: Family::default(), results: Family::default() };
        metrics.registry.register("kubernetes", |registry| {
            registry.register("healthcheck", "Whether the latest run of a check passed", metrics.latest.clone());
            registry.register("healthchecks", "Results of a check", metrics.results.clone());
        });
        metrics
    }
}

impl HealthMetrics {
    /// Returns the response of `/metrics/slis`.
    pub fn render(&self) -> Response<Body> {
        open_metrics(&self.registry)
    }

    fn run(&self, core: &Core, kind: &str, &(name, probe): &Check) -> Result<(), &'static str> {
        let result = probe(core);
        let kind = ["livez", "readyz"].into_iter().find(|known| *known == kind).unwrap_or("healthz");
        let status = if result.is_ok() { "success" } else { "error" };
        self.latest.get_or_create(&[("name", name), ("type", kind)]).set(result.is_ok().into());
        self.results.get_or_create(&[("name", name), ("status", status), ("type", kind)]).inc();
        result
    }
}

/// Runs all checks of `kind` (`livez`, `readyz` or `healthz`), or only `check`.
pub fn handle(core: &Core, context: &Context, kind: &str, check: Option<&str>) -> Response<Body> {
    let checks = if kind == "readyz" { READY } else { LIVE };
    let query = Query::from_uri(&context.uri);
    if let Some(check) = check {
        let Some(check) = checks.iter().find(|(name, _)| *name == check) else {
            return respond::text(StatusCode::NOT_FOUND, "404 page not found\n");
        };
        return match core.metrics.health.run(core, kind, check) {
            Ok(()) => respond::text(StatusCode::OK, "ok"),
            Err(msg) => respond::text(StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {msg}\n")),
        };
    }

    let excluded = query.all("exclude");
    let mut lines = String::new();
    let mut healthy = true;
    for check @ (name, _) in checks {
        if excluded.contains(name) {
            lines.push_str(&format!("[+]{name} excluded: ok\n"));
            continue;
        }
        match core.metrics.health.run(core, kind, check) {
            Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
            Err(_) => {
                healthy = false;
                lines.push_str(&format!("[-]{name} failed: reason withheld\n"));
            }
        }
    }

    if !healthy {
        return respond::text(StatusCode::INTERNAL_SERVER_ERROR, format!("{lines}{kind} check failed\n"));
    }
    if query.get("verbose").is_some() {
        return respond::text(StatusCode::OK, format!("{lines}{kind} check passed\n"));
    }
    respond::text(StatusCode::OK, "ok")
}
