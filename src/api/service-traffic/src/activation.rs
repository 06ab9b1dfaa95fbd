//! The Service condition through which the HPA controller instructs the proxies.

use std::time::Duration;

use k8s_openapi::{
    api::core::v1::Service,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};

/// The type of the condition in a Service's status.
pub const CONDITION: &str = "coracle.dev/ScaleFromZero";
/// How long a node honours [`Activation::Draining`]. A control plane that fails during a drain must not cut off running
/// Pods.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

const DRAINING_REASON: &str = "Draining";

/// Whether traffic to a Service scales its workload from zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Activation {
    /// The Service has no such condition.
    #[default]
    Disabled,
    /// Without a ready endpoint, proxies hold new TCP connections and signal demand. They do not use terminating
    /// endpoints.
    Enabled,
    /// Proxies hold all new TCP connections and signal demand.
    Draining,
}

impl Activation {
    /// Reads the Service's condition.
    pub fn of(service: &Service) -> Self {
        let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.find(|condition| condition.type_ == CONDITION && condition.status == "True") {
            Some(condition) if condition.reason == DRAINING_REASON => Self::Draining,
            Some(_) => Self::Enabled,
            None => Self::Disabled,
        }
    }

    /// The inverse of [`Self::of`].
    pub fn to_condition(self, now: Time) -> Option<Condition> {
        let (reason, message) = match self {
            Self::Disabled => return None,
            Self::Enabled => ("Enabled", "a connection scales the target of a HorizontalPodAutoscaler from zero"),
            Self::Draining => (DRAINING_REASON, "new connections are held while the workload is scaled to zero"),
        };

        Some(Condition {
            type_: CONDITION.to_owned(),
            status: "True".to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            last_transition_time: now,
            observed_generation: None,
        })
    }
}
