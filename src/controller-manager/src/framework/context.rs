//! Shared dependencies passed to each controller at startup.

use component_base::{SharedClock, SharedEntropy, Tasks};
use event_recorder::{Broadcaster, Source};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;

use super::{Clients, Informers, Recorder, WorkqueueMetrics, clock_jumps::ClockJumpHandlers};
use crate::Config;

/// Dependencies shared by all controllers, like upstream's `ControllerContext`.
#[derive(Clone)]
pub struct Context {
    /// Builds each controller's API client.
    pub clients: Clients,
    /// The shared informer factory.
    pub informers: Informers,
    /// Source of wall-clock time.
    pub clock: SharedClock,
    /// Source of randomness.
    pub entropy: SharedEntropy,
    /// Callbacks to run when the wall clock jumps.
    pub clock_jumps: ClockJumpHandlers,
    /// The task group that controllers spawn into.
    pub tasks: Tasks,
    /// PEM certificate of the CA that signed the API server's serving certificate.
    pub root_ca: String,
    pub(super) metrics: WorkqueueMetrics,
    events: Broadcaster,
}

impl Context {
    /// Builds the context. No watch starts until a controller requests an informer.
    pub fn new(config: Config, tasks: &Tasks) -> Self {
        let Config { clients, clock, entropy, root_ca, metrics, .. } = config;
        let informers = Informers::new(clients.manager(), tasks.clone());
        let clock_jumps = ClockJumpHandlers::default();
        tasks.spawn("clock-jumps", clock_jumps.clone().run(clock.clone()));
        let (events, event_writer) = Broadcaster::new(clock.clone());
        tasks.spawn("events", event_writer);
        Self { informers, events, clients, clock, entropy, clock_jumps, tasks: tasks.clone(), root_ca, metrics }
    }

    /// Returns the client and event recorder for a controller such as `deployment-controller`.
    pub fn client_and_recorder(&self, name: &'static str) -> (Client, Recorder) {
        self.client_and_recorder_as(name, name)
    }

    /// Like [`Context::client_and_recorder`], for a controller whose ServiceAccount name differs from its event source.
    pub fn client_and_recorder_as(&self, account: &str, component: &'static str) -> (Client, Recorder) {
        let client = self.clients.controller(account);
        let recorder = self.events.recorder(client.clone(), Source { component, host: None });
        (client, recorder)
    }

    /// Returns the current time, truncated to seconds.
    pub fn now(&self) -> Time {
        now(&self.clock)
    }
}

/// Returns the current time truncated to seconds, so that it compares correctly with API timestamps.
pub fn now(clock: &SharedClock) -> Time {
    let second = clock.now().as_second();
    Time(Timestamp::from_second(second).expect("truncated timestamp is in range"))
}
