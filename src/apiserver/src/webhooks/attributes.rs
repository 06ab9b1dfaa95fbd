//! The attributes of an admission request.

use std::sync::Arc;

use admission::Operation;
use serde_json::{Value, json};

use super::matcher::{self, Subject};
use crate::{
    convert,
    core::Core,
    endpoints::{Context, Failure, body::Target},
    registry::strategy,
    resources::{Resource, Subresource},
    reviews,
};

/// The attributes of an admission request, shared by webhooks and policies.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionAttributes<'a> {
    /// Shared server state.
    pub core: &'a Core,
    /// The request and its user.
    pub context: &'a Context,
    /// The resource in the version sent to the webhook, which differs from `requested` under `matchPolicy: Equivalent`.
    pub resource: &'a Resource,
    /// The resource in the version of the original request.
    pub requested: &'a Resource,
    /// Empty for a request on the object itself.
    pub subresource: &'a str,
    /// Object name.
    pub name: &'a str,
    /// Create, update, delete or connect.
    pub operation: Operation,
    /// Whether the request is a dry run.
    pub dry_run: bool,
}

impl<'a> AdmissionAttributes<'a> {
    /// Returns the attributes that rules match on.
    pub fn subject(&self) -> Subject<'a> {
        Subject {
            operation: operation(self.operation),
            group: &self.resource.group,
            version: &self.resource.version,
            resource: &self.resource.name,
            subresource: self.subresource,
            namespace: self.resource.namespace_of(&self.context.info),
        }
    }

    /// Returns the kind of the admitted object. For an action such as `exec` or `eviction`, it is the subresource's.
    pub fn target(&self) -> Target {
        let is_action = matches!(self.operation, Operation::Create | Operation::Connect);
        match self.resource.subresources.iter().find(|sub| is_action && sub.name == self.subresource) {
            Some(Subresource { group, version, kind, .. }) => {
                Target { group: group.clone(), version: version.clone(), kind: kind.clone(), custom: None }
            }
            None => Target::for_resource(self.resource),
        }
    }

    /// Returns the fields that an `AdmissionRequest` has for both webhooks and CEL expressions.
    pub fn admission_request(&self) -> Value {
        let (kind, resource) = self.kind_and_resource();
        let (request_kind, request_resource) = Self { resource: self.requested, ..*self }.kind_and_resource();
        let options = match self.operation {
            Operation::Create => Some("CreateOptions"),
            Operation::Update => Some("UpdateOptions"),
            Operation::Delete => Some("DeleteOptions"),
            Operation::Connect => None,
        };

        let mut request = json!({
            "kind": kind, "resource": resource, "requestKind": request_kind, "requestResource": request_resource,
            "name": self.name, "operation": operation(self.operation),
            "userInfo": reviews::user_body(&self.context.user), "dryRun": self.dry_run,
            "options": options.map(|kind| json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"})),
        });
        let namespace = self.resource.namespace_of(&self.context.info);
        if !namespace.is_empty() {
            request["namespace"] = namespace.into();
        }
        if !self.subresource.is_empty() {
            request["subResource"] = self.subresource.into();
            request["requestSubResource"] = self.subresource.into();
        }
        request
    }

    fn kind_and_resource(&self) -> (Value, Value) {
        let (target, resource) = (self.target(), self.resource);
        (
            json!({"group": target.group, "version": target.version, "kind": target.kind}),
            json!({"group": resource.group, "version": resource.version, "resource": resource.name}),
        )
    }

    /// Matches the request against `rules` under a `matchPolicy`, and returns the version of the resource that matched.
    /// The requested version is preferred.
    pub fn match_rules(&self, rules: &Value, match_policy: &Value) -> Option<MatchedVersion> {
        if matcher::matches_any_rule(rules, &self.subject(), self.name) {
            return Some(MatchedVersion::Requested);
        }
        if match_policy == "Exact" {
            return None;
        }

        let (resource, table) = (self.resource, self.core.table());
        let storage = strategy::storage_resource(&resource.group, &resource.name);
        let groups = table.groups().filter(|group| strategy::storage_resource(group, &resource.name) == storage);
        let versions = groups.flat_map(|group| table.versions(group).iter().map(move |version| (group, version)));
        let equivalents: Vec<&Arc<Resource>> =
            versions.filter_map(|(group, version)| table.find(group, version, &resource.name)).collect();
        rules.as_array()?.iter().find_map(|rule| {
            let found = equivalents.iter().find(|other| {
                matcher::matches_rule(rule, &AdmissionAttributes { resource: other, ..*self }.subject(), self.name)
            });
            found.map(|other| MatchedVersion::Equivalent(Arc::clone(other)))
        })
    }

    /// Converts an object from the version of these attributes to that of `other`.
    ///
    /// # Errors
    /// Fails if the conversion webhook fails.
    pub async fn convert_to(&self, other: &Resource, object: Option<&Value>) -> Result<Option<Value>, Failure> {
        let Some(object) = object else { return Ok(None) };
        convert::between(self.core, self.resource, other, object.clone()).await.map(Some)
    }
}

/// The version of the requested resource that a rule matched.
#[derive(Debug)]
pub enum MatchedVersion {
    /// The version in the request.
    Requested,
    /// Another version or group with the same storage, under `matchPolicy: Equivalent`.
    Equivalent(Arc<Resource>),
}

/// Returns the operation's name in an AdmissionReview.
fn operation(operation: Operation) -> &'static str {
    match operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}
