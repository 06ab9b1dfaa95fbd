//! Parsing and validation that all configuration files share.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    str::FromStr,
};

use serde::{Deserialize, de::DeserializeOwned};

/// Kubernetes' limit on the issuers of a file and on the match conditions of a webhook.
pub(crate) const ITEMS_MAX: usize = 64;

/// The configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file is unreadable or invalid.
    #[error("failed to load {}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause, which starts with the field's path if there is one.
        reason: String,
    },
    /// The flags contradict each other.
    #[error("{0}")]
    Flags(String),
}

/// The path of an invalid field and the reason.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {reason}")]
pub(crate) struct FieldError {
    field: String,
    reason: String,
}

impl FieldError {
    pub fn new(field: impl Display, reason: impl Display) -> Self {
        Self { field: field.to_string(), reason: reason.to_string() }
    }

    /// Prepends the path of the enclosing object.
    pub fn within(self, parent: impl Display) -> Self {
        Self { field: format!("{parent}.{}", self.field), ..self }
    }
}

pub(crate) fn ensure(condition: bool, field: &str, reason: &str) -> Result<(), FieldError> {
    if condition { Ok(()) } else { Err(FieldError::new(field, reason)) }
}

/// Converts the items of the list `field`, and adds the index to an error's path.
pub(crate) fn each<T, U>(
    field: &str,
    items: Vec<T>,
    mut convert: impl FnMut(T) -> Result<U, FieldError>,
) -> Result<Vec<U>, FieldError> {
    let within = |index: usize| move |error: FieldError| error.within(format_args!("{field}[{index}]"));
    items.into_iter().enumerate().map(|(index, item)| convert(item).map_err(within(index))).collect()
}

/// Parses a YAML or JSON file, and validates it with `convert`.
pub(crate) fn load<T: DeserializeOwned, U>(
    path: &Path,
    convert: impl FnOnce(T) -> Result<U, FieldError>,
) -> Result<U, ConfigError> {
    let failed = |reason: &dyn Display| ConfigError::File { path: path.to_owned(), reason: reason.to_string() };
    let text = fs_utils::text::read(path).map_err(|error| failed(&error))?;
    convert(yaml::from_str(&text).map_err(|error| failed(&error))?).map_err(|error| failed(&error))
}

/// Checks `apiVersion` and `kind`. The three versions have the same fields.
pub(crate) fn check_type(api_version: &str, kind: &str, expected_kind: &str) -> Result<(), FieldError> {
    let version = api_version.strip_prefix("apiserver.config.k8s.io/");
    ensure(matches!(version, Some("v1" | "v1beta1" | "v1alpha1")), "apiVersion", "must be apiserver.config.k8s.io/v1")?;
    ensure(kind == expected_kind, "kind", &format!("must be {expected_kind}"))
}

/// The API version of the reviews that a webhook receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReviewVersion {
    /// `v1`.
    V1,
    /// `v1beta1`.
    V1beta1,
}

impl ReviewVersion {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V1beta1 => "v1beta1",
        }
    }
}

impl FromStr for ReviewVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::V1, Self::V1beta1].into_iter().find(|version| version.as_str() == text).ok_or("expected v1 or v1beta1")
    }
}
