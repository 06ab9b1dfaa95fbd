//! The error type for loading an application.

/// The reason why a manifest or locked application cannot run. Users see the message in Pod events.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppError {
    /// The TOML or JSON does not parse or does not match the schema.
    #[error("{0}")]
    Syntax(String),
    /// The format version is missing or unknown.
    #[error("{field} must be {supported}")]
    Version {
        /// The version field.
        field: &'static str,
        /// The accepted values.
        supported: &'static str,
    },
    /// The application has a trigger of an unknown type.
    #[error("trigger type {0:?} is not supported; the types are http, command, cron, mqtt, nats and redis")]
    UnsupportedTrigger(String),
    /// The application has no trigger.
    #[error("the application has no trigger; add a [[trigger.http]] with a route and a component")]
    NoTriggers,
    /// The list of components to retain is empty.
    #[error("no component is listed; unset the variable to run all of them")]
    NoRetainedComponents,
    /// The application exceeds the limit on components.
    #[error("the application has more than {} components; split it", crate::app::COMPONENTS_MAX)]
    TooManyComponents,
    /// The application exceeds the limit on triggers other than HTTP.
    #[error("there are more than {} triggers besides HTTP routes", crate::event_trigger::TRIGGERS_MAX)]
    TooManyTriggers,
    /// The locked application requires features that this host lacks.
    #[error("the application requires host features that are not supported: {}", .0.join(", "))]
    HostRequirements(Vec<String>),
    /// A field has an invalid value.
    #[error("{subject}: {problem}")]
    Invalid {
        /// The component, variable or route.
        subject: String,
        /// The rule that the value breaks.
        problem: String,
    },
}

impl AppError {
    pub(crate) fn invalid(kind: &str, name: &str, problem: impl ToString) -> Self {
        Self::Invalid { subject: format!("{kind} {name:?}"), problem: problem.to_string() }
    }
}
