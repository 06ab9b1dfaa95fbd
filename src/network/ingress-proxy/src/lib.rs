//! The HTTP proxy behind Ingress and Gateway API. It runs in every agent.
//!
//! ```text
//!   Secrets, Services, EndpointSlices ─► control ─► listeners, routing table, endpoints
//!
//!   client ─► downstream ─► proxy ─► upstream ─► Pod
//!             TLS, hyper,   routing,  balancing,
//!             timeouts      retries   pooling
//! ```
//!
//! `control` runs on the agent's runtime. Connections are served by the proxy's own threads, so that their load cannot delay the
//! kubelet or Raft. Each thread has its own event loop and its own share of every connection pool. An HTTP/1 request is handled
//! from start to end by the task of its client connection.
//!
//! The proxy reads only the virtual hosts that the controller publishes, Services and EndpointSlices. Nodes therefore need no access
//! to the Gateway API or to other namespaces' Secrets.

mod config;
mod control;
mod downstream;
mod metrics;
mod proxy;
mod routing;
mod stream;
#[cfg(test)]
mod tests;
mod tracer;
mod upstream;

use arc_swap::ArcSwap;

pub use config::{Config, Connector, Limits};
pub use control::{Clients, run};
pub use stream::{Io, Stream};

/// The state that all connections share.
struct Shared {
    routes: ArcSwap<routing::RoutingTable>,
    dialer: upstream::Dialer,
    peers: node_peers::Peers,
    limits: Limits,
    metrics: metrics::ProxyMetrics,
    tracer: Option<std::sync::Arc<telemetry::Tracer>>,
}
