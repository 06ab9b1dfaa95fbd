//! Traffic statistics of Services, and the protocol for scaling them to and from zero.
//!
//! ```text
//!   HPA controller ── Service condition ──► kube-proxy ──► Registry ◄── ingress proxy
//!     ▲       ▲                                             │    │
//!     │       └──────────────── NeedPods Event ◄────────────┘    │
//!     └── API server ◄── kubelet, /stats/traffic ◄───────────────┘
//! ```
//!
//! **Scaling from zero.** The controller sets a Service's [`Activation`] to `Enabled`. Proxies then hold connections
//! for which there is no ready endpoint, and record a [`demand`] Event. Only the controller scales the workload.
//!
//! **Scaling to zero** has two phases, so that no connection reaches a Pod that is about to stop. The controller sets
//! `Draining`, and proxies hold all new connections. It scales the workload only if every node has applied that and
//! counts no open connection. It sets `Enabled` again when the endpoints are terminating, or when it has given up.

#![forbid(unsafe_code)]

mod activation;
pub mod demand;
mod meter;
mod registry;
pub mod stats;
mod traffic;

pub use activation::{Activation, CONDITION, DRAIN_TIMEOUT};
pub use meter::Meter;
pub use registry::{ConnectionCounter, Connections, Registry, ServiceName, StatsError};
pub use traffic::{RequestGuard, Traffic};
