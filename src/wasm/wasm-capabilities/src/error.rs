//! Errors in the configuration of capabilities.

use std::path::PathBuf;

/// An error of a type that is private to one capability.
type Cause = Box<dyn std::error::Error + Send + Sync>;

/// An invalid capability configuration. The message names the annotation or variable to fix.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// An annotation of the Pod has a value of the wrong type.
    #[error(transparent)]
    Value(#[from] pod_annotations::InvalidValue),
    /// An annotation of the Pod has an invalid value.
    #[error("invalid annotation {name}: {source}")]
    Annotation {
        /// The annotation's key.
        name: &'static str,
        /// The cause.
        source: Cause,
    },
    /// A backend in a Spin application's runtime configuration is unusable.
    #[error("invalid {}: [{table}]: {source}", spin_app::RUNTIME_CONFIG_PATH)]
    RuntimeConfig {
        /// The table's name.
        table: String,
        /// The cause.
        source: Cause,
    },
    /// The template of a Spin component's variable is invalid.
    #[error("invalid variable {name}: {source}")]
    Variable {
        /// The variable's name.
        name: String,
        /// The cause.
        source: Cause,
    },
    /// A required variable of a Spin application has no value, or cannot be read.
    #[error(transparent)]
    RequiredVariable(Cause),
    /// The variables in a setting of a Spin component cannot be substituted.
    #[error("failed to resolve {template:?}: {source}")]
    Template {
        /// The setting's value.
        template: String,
        /// The cause.
        source: Cause,
    },
}

impl ConfigError {
    pub(crate) fn runtime_config(table: String, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::RuntimeConfig { table, source: Box::new(source) }
    }

    pub(crate) fn annotation(name: &'static str, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Annotation { name, source: Box::new(source) }
    }
}

/// The reason why a capability cannot use a path in the container.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    #[error("{0:?} must be an absolute path without \"..\"")]
    NotAbsolute(PathBuf),
    #[error("{0:?} is not on a volume; add it to volumeMounts")]
    NotOnVolume(PathBuf),
    #[error("{0:?} is on a read-only volume")]
    ReadOnly(PathBuf),
}
