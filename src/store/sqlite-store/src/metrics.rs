//! The service's Prometheus metrics. Namespaces and databases are not labels, because their number is unbounded.

use component_base::metrics::Metrics;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use sqlite_proto::Reply;

/// A shared handle to the metrics.
#[derive(Clone, Default)]
pub struct ServiceMetrics {
    requests: Counter,
    commits: Counter,
    pub(crate) leased_reads: Counter,
    rejections: Family<[(&'static str, &'static str); 1], Counter>,
    bytes: Gauge,
}

impl ServiceMetrics {
    /// Registers the metrics under the prefix `sqlite`.
    pub fn register(metrics: &Metrics) -> Self {
        let this = Self::default();
        metrics.register("sqlite", |registry| {
            registry.register("requests", "Requests received from nodes, including retries", this.requests.clone());
            registry.register(
                "commits",
                "Commits through this server, each of one or more transactions",
                this.commits.clone(),
            );
            registry.register("leased_reads", "Cached reads reported to the leader", this.leased_reads.clone());
            registry.register("rejections", "Rejected requests", this.rejections.clone());
            registry.register("stored_bytes", "Size of all databases; 0 on followers", this.bytes.clone());
        });
        this
    }

    /// Counts the reply to a node's request.
    pub fn observe(&self, reply: &Reply) {
        self.requests.inc();
        let reason = match reply {
            Reply::Committed(_) | Reply::Retained(_) => {
                self.commits.inc();
                return;
            }
            Reply::Done(()) | Reply::Head(_) | Reply::Pages(_) | Reply::Databases(_) | Reply::Lease(_) => return,
            Reply::Conflict(()) => "conflict",
            Reply::Expired(()) => "expired",
            Reply::Busy(()) => "busy",
            Reply::Overloaded(()) => "overloaded",
            Reply::Full(_) => "full",
            Reply::Unavailable(_) => "unavailable",
            Reply::Rejected(_) => "invalid",
        };
        self.rejections.get_or_create(&[("reason", reason)]).inc();
    }

    pub(crate) fn set_stored_bytes(&self, bytes: u64) {
        self.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}
