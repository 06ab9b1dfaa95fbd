//! The built-in admission plugins, which run after a request is authorized.
//!
//! Each module is named after the kube-apiserver plugins that it implements, and [`Chain`] runs them in
//! kube-apiserver's order. Plugins read other objects through an [`ObjectReader`].
//!
//! Plugins that make security decisions read typed objects (see [`apimachinery::typed_view`]) and reject the request if
//! one fails to decode. The API server has already checked every field against the schema, so an object that is merely
//! invalid still decodes and is left to validation. Mutations are always applied to the JSON, so they never add or drop
//! unrelated fields.

#![forbid(unsafe_code)]
#![allow(clippy::result_large_err, reason = "rejections are rare, and callers return the Status as it is")]

mod certificates;
mod image_access;
mod ingress_class;
mod key_value_stores;
mod limit_ranger;
mod namespace_lifecycle;
mod node_restriction;
mod pod_cache;
mod pod_defaults;
mod pod_resize;
mod pod_security;
mod pod_topology_labels;
mod priority;
mod resource_quota;
mod runtime_class;
mod service_account;
mod storage;
#[cfg(test)]
mod tests;
mod version_skew;
mod wasm_isolation;
mod written_files;

use std::sync::Arc;

use apimachinery::{
    status::{GroupResource, Status},
    typed_view::DecodeError,
};
use auth::{Attributes, ObjectReader, UserInfo};
use component_base::SharedEntropy;
use serde_json::Value;

use self::pod_cache::PodCache;
pub use self::{
    node_restriction::kubelet_may_set_label, pod_defaults::DefaultTolerationSeconds, resource_quota::Charge,
};

/// Authorization checks that a plugin makes in addition to that of the request itself.
pub trait Authorizer: Send + Sync {
    /// Returns whether the authorizer chain allows `attributes`.
    fn allows(&self, attributes: &Attributes) -> bool;
}

/// The operation being admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// The object is being created.
    Create,
    /// The object is being replaced or patched.
    Update,
    /// The object is being deleted.
    Delete,
    /// A connection to the object is being opened (exec, port-forward, proxy).
    Connect,
}

/// The request being admitted (upstream: `admission.Attributes`).
#[derive(Debug)]
pub struct Request<'a> {
    /// The requesting user.
    pub user: &'a UserInfo,
    /// The operation being admitted.
    pub operation: Operation,
    /// The API group. Empty for the core group.
    pub group: &'a str,
    /// The API version, without the group.
    pub version: &'a str,
    /// The plural resource name, such as `pods`.
    pub resource: &'a str,
    /// The subresource, such as `status`. Empty for the main resource.
    pub subresource: &'a str,
    /// The kind of the resource, such as `Pod`.
    pub kind: &'a str,
    /// The namespace. Empty for cluster-scoped resources.
    pub namespace: &'a str,
    /// The object name. Empty if it has yet to be generated.
    pub name: &'a str,
    /// The new object. `None` for deletions.
    pub object: Option<&'a mut Value>,
    /// The stored object. `None` for creations.
    pub old: Option<&'a Value>,
    /// Whether the result is discarded instead of persisted.
    pub dry_run: bool,
    /// The `CreateOptions`, `UpdateOptions` or `DeleteOptions` of the request.
    pub options: &'a Value,
}

impl Request<'_> {
    /// Returns whether this request creates an object (not a subresource) of the core-group `resource`.
    fn creates(&self, resource: &str) -> bool {
        self.operation == Operation::Create
            && self.group.is_empty()
            && self.resource == resource
            && self.subresource.is_empty()
    }

    /// Builds a 403 Forbidden for the requested object.
    fn forbidden(&self, reason: &str) -> Status {
        Status::forbidden(&GroupResource::new(self.group, self.resource), self.name, reason)
    }

    /// Runs `decode` on `object` and fails closed: a decoding error rejects the request.
    fn decode<T>(&self, object: &Value, decode: fn(&Value) -> Result<T, DecodeError>) -> Result<T, Status> {
        decode(object).map_err(|error| self.forbidden(&error.to_string()))
    }
}

/// The enabled admission plugins, in order.
pub struct Chain {
    reader: Arc<dyn ObjectReader>,
    entropy: SharedEntropy,
    authorizer: Arc<dyn Authorizer>,
    toleration_seconds: DefaultTolerationSeconds,
}

impl Chain {
    /// Creates a chain of all built-in plugins.
    pub fn new(
        reader: Arc<dyn ObjectReader>,
        entropy: SharedEntropy,
        authorizer: Arc<dyn Authorizer>,
        toleration_seconds: DefaultTolerationSeconds,
    ) -> Self {
        Self { reader, entropy, authorizer, toleration_seconds }
    }

    /// Runs the mutating plugins.
    ///
    /// # Errors
    /// Returns the Status of the first plugin that rejects the request.
    pub fn admit(&self, request: &mut Request<'_>) -> Result<(), Status> {
        let pods = PodCache::default();
        self.check_namespace(request)?;
        limit_ranger::admit(request, &*self.reader);
        service_account::admit(request, &pods, &*self.reader, &self.entropy)?;
        priority::admit(request, &pods, &*self.reader)?;
        pod_defaults::admit(request, self.toleration_seconds);
        pod_topology_labels::admit(request, &*self.reader);
        storage::admit(request, &*self.reader);
        runtime_class::admit(request, &pods, &*self.reader)?;
        wasm_isolation::admit(request, &*self.reader);
        written_files::admit(request, &*self.reader);
        ingress_class::admit(request, &*self.reader);
        Ok(())
    }

    /// Runs the validating plugins. Warnings go to `warn`, even if a later plugin rejects the request.
    ///
    /// # Errors
    /// Returns the Status of the first plugin that rejects the request.
    pub fn validate(&self, request: &Request<'_>, warn: impl FnMut(String)) -> Result<(), Status> {
        let pods = PodCache::default();
        namespace_lifecycle::validate(request)?;
        limit_ranger::validate(request, &*self.reader)?;
        node_restriction::validate(request, &pods, &*self.reader)?;
        version_skew::validate(request, &*self.reader)?;
        pod_security::validate(request, &pods, &*self.reader)?.into_iter().for_each(warn);
        service_account::validate(request, &pods, &*self.reader)?;
        image_access::validate(request, &pods, &*self.authorizer)?;
        priority::validate(request, &*self.reader)?;
        storage::validate(request, &*self.reader)?;
        runtime_class::validate(request, &pods, &*self.reader)?;
        wasm_isolation::validate(request, &*self.reader)?;
        key_value_stores::validate(request)?;
        certificates::validate(request, &*self.authorizer)?;
        pod_resize::validate(request, &*self.reader)
    }

    /// Returns the keys and values that the plugins add to the request's audit events.
    pub fn audit_annotations(&self, request: &Request<'_>) -> Vec<(String, String)> {
        pod_security::audit::annotations(request, &*self.reader)
    }

    /// Computes the request's charges against ResourceQuotas. Call it last, and again on every retry of the write: the
    /// charges must be committed in the same transaction as the object.
    ///
    /// # Errors
    /// Returns 403 if the request would exceed a quota.
    pub fn charges(&self, request: &Request<'_>) -> Result<Vec<Charge>, Status> {
        resource_quota::charges(request, &*self.reader)
    }

    /// Runs only the `NamespaceLifecycle` check of [`Self::admit`], for callers that have waited (on a webhook, say)
    /// since then.
    ///
    /// # Errors
    /// Rejects a creation in a namespace that does not exist or is terminating.
    pub fn check_namespace(&self, request: &Request<'_>) -> Result<(), Status> {
        namespace_lifecycle::admit(request, &*self.reader)
    }
}
