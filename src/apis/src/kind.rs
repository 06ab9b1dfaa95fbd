//! The per-kind hooks that extend the generic handling in [`crate::metadata`].

use apimachinery::{field::ErrorList, names};
use serde_json::{Value, json};

use crate::metadata;

/// Defaulting and validation of one built-in kind, like a registry strategy in kube-apiserver.
///
/// The default methods suit a kind with no special rules. Except in [`Kind::defaults`], objects are normally defaulted
/// and well typed, but no method may panic if they are not.
pub(crate) trait Kind: Sync {
    /// Whether the kind maintains `metadata.generation`.
    fn has_generation(&self) -> bool {
        false
    }

    /// Whether an update increments the generation. By default, any change outside `status` and `metadata` does.
    fn is_new_generation(&self, new: &Value, old: &Value) -> bool {
        metadata::is_desired_state_changed(new, old)
    }

    /// Whether the kind has a status subresource. If so, other writes preserve `status`.
    fn has_status(&self) -> bool {
        false
    }

    /// Returns the status of a new object, for kinds with a status subresource.
    fn initial_status(&self, _object: &Value) -> Value {
        json!({})
    }

    /// Validates a name, or a `generateName` with its trailing dash masked.
    fn check_name(&self, name: &str) -> Vec<String> {
        names::is_dns1123_subdomain(name)
    }

    /// Whether finalizer names may be unqualified, as in kinds that use only the generic apimachinery validation.
    fn allows_unqualified_finalizers(&self) -> bool {
        false
    }

    /// Applies defaults. Called for every decoded object, and must be idempotent.
    fn defaults(&self, _version: &str, _object: &mut Value) {}

    /// Copies deprecated annotations of a new object to the fields that replace them, and warns about them.
    fn migrate_annotations(&self, _object: &mut Value, _warnings: &mut Vec<String>) {}

    /// Clears or sets the server-managed fields of a new object.
    fn prepare_for_create(&self, _object: &mut Value) {}

    /// Restores from `old` the fields that this request may not change. The generation and status are handled
    /// generically.
    fn prepare_for_update(&self, _subresource: Option<&str>, _new: &mut Value, _old: &Value) {}

    /// Validates the metadata of an update, in addition to the generic validation. Many kinds also rerun the create
    /// checks ([`metadata::validate`]), so an error can appear twice, as in Kubernetes.
    fn validate_metadata_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate_change(new, old, errors);
    }

    /// Validates a new object, except for its metadata.
    fn validate_create(&self, _object: &Value, _errors: &mut ErrorList) {}

    /// Validates an update, except for its metadata.
    fn validate_update(&self, _subresource: Option<&str>, _new: &Value, _old: &Value, _errors: &mut ErrorList) {}

    /// Adds warnings for a create (`old` is `None`) or an update.
    fn warnings(&self, _object: &Value, _old: Option<&Value>, _warnings: &mut Vec<String>) {}
}

/// A kind without defaults or validation of its own.
pub(crate) struct PlainKind {
    /// See [`Kind::has_generation`].
    pub(crate) generation: bool,
    /// See [`Kind::has_status`].
    pub(crate) status: bool,
}

impl Kind for PlainKind {
    fn has_generation(&self) -> bool {
        self.generation
    }

    fn has_status(&self) -> bool {
        self.status
    }
}

/// The fallback for kinds without a generation or a status subresource.
pub(crate) static PLAIN: PlainKind = PlainKind { generation: false, status: false };
