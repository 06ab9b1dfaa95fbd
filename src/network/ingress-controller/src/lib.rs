//! The control plane of the built-in Ingress and Gateway API implementation.
//!
//! ```text
//!   watches ──▶ Snapshot ──▶ translate ──▶ Translation ──▶ writes ──▶ claim order, virtual hosts, classes, statuses, Events
//! ```
//!
//! The translation is a pure function, and only its difference from the cluster is written. The `incremental` module leaves out the
//! Ingresses that a change cannot affect. There is no periodic resync.
//!
//! The controller runs on the Raft leader. It resolves precedence, conflicts and references, and publishes one Secret per virtual
//! host in `coracle-system` ([`ingress_config`]). A route whose restriction cannot be enforced keeps its match and loses its
//! backends, so that its requests never reach a broader route.
//!
//! With [`Settings::acme`], the translation also requests certificates, which the `acme` module orders and adds to later snapshots.
//! The `local_ca` module certifies the TLS hosts that are left without one.

#![forbid(unsafe_code)]

mod acme;
mod annotations;
mod api;
mod cache;
mod claim_order;
mod controller;
mod incremental;
mod local_ca;
mod node_selection;
mod preview;
mod settings;
mod snapshot;
mod translate;
mod watches;
mod writes;

use std::net::IpAddr;

use component_base::{SharedClock, Tasks};
use event_recorder::{Broadcaster, Source};

pub use preview::{Preview, PreviewProblem, access_policy_kinds, preview};
pub use settings::{AcmeSettings, Settings};

/// The user that the controller must authenticate as. The ClusterRole `coracle:ingress-controller` is bound to it.
pub const USER: &str = "system:coracle:ingress-controller";

/// An IngressClass or GatewayClass selects this controller by this name.
const CONTROLLER_NAME: &str = "coracle.dev/ingress-controller";
/// The name of the built-in IngressClass and GatewayClass.
const CLASS_NAME: &str = "coracle";
/// The field manager of all writes, and the source of Events.
const COMPONENT: &str = "coracle-ingress-controller";

/// Configuration of the ingress controller.
pub struct Config {
    /// A client that authenticates as [`USER`].
    pub client: kube::Client,
    /// Source of the timestamps of conditions and Events, and of the time to renew a certificate.
    pub clock: SharedClock,
    /// If `false`, the controller withdraws its virtual hosts, classes and statuses, and then exits.
    pub enabled: bool,
    /// The IP that one of the control plane nodes holds. Statuses list it first.
    pub virtual_ip: Option<IpAddr>,
    /// The administrator's choices.
    pub settings: Settings,
}

/// Starts the controller, which runs until `tasks` is stopped. Only one may run in a cluster.
pub fn start(config: Config, tasks: &Tasks) {
    let (events, event_writer) = Broadcaster::new(config.clock.clone());
    let recorder = events.recorder(config.client.clone(), Source { component: COMPONENT, host: None });
    tasks.spawn("ingress-events", event_writer);
    tasks.spawn("ingress-nodes", node_selection::run(config.client.clone(), config.settings.node_selector.clone()));
    tasks.spawn("ingress-controller", controller::run(config, recorder));
}
