//! Runs the admission chain for a request: built-in plugins, then admission policies, then webhooks.

use admission::{Charge, Operation};
use apimachinery::{
    field::ErrorList,
    status::{GroupKind, Status},
};
use cluster_network::Datapath;
use serde_json::{Value, json};

use crate::{
    audit, convert,
    core::Core,
    encoding,
    endpoints::{Context, Failure, costly},
    keys, policies,
    registry::{commit::Mutation, meta, services, size::Stage},
    resources::Resource,
    webhooks,
};

const UNENFORCED_NETWORK_POLICY: &str = "this NetworkPolicy is not enforced, because the cluster uses the userspace datapath; \
    to enforce it, run the cluster as root and move it to the kernel datapath with `coracle network migrate`";

/// Admission for one request: mutating before the object is prepared for storage, validating afterwards.
#[derive(Debug)]
pub struct Admission<'a> {
    core: &'a Core,
    context: &'a Context,
    resource: &'a Resource,
    subresource: &'a str,
    name: Option<&'a str>,
    dry_run: bool,
}

impl<'a> Admission<'a> {
    /// Creates admission for the object named in the request path.
    pub fn new(
        core: &'a Core,
        context: &'a Context,
        resource: &'a Resource,
        subresource: Option<&'a str>,
        dry_run: bool,
    ) -> Self {
        Self { core, context, resource, subresource: subresource.unwrap_or_default(), name: None, dry_run }
    }

    /// Creates admission for the object `name`, which may be one of several that the request affects.
    pub fn named(core: &'a Core, context: &'a Context, resource: &'a Resource, name: &'a str, dry_run: bool) -> Self {
        Self { core, context, resource, subresource: "", name: Some(name), dry_run }
    }

    /// Runs mutating admission on the object.
    ///
    /// # Errors
    /// Returns the rejection of a plugin, policy or webhook, or 413 if the object is too large.
    pub async fn mutate(&self, operation: Operation, object: &mut Value, old: Option<&Value>) -> Result<(), Failure> {
        costly::checkpoint().await;

        let name = self.object_name(Some(object));
        let options = json!({});
        let mut request = self.request(operation, &name, Some(object), old, &options);
        self.core.admission.admit(&mut request)?;
        Stage::of(!self.subresource.is_empty(), old).check_values(self.resource, object, old)?;
        policies::mutate(&self.attributes(operation, &name), object, old).await?;
        webhooks::mutate(&self.attributes(operation, &name), object, old).await
    }

    /// Runs validating admission on the object as it would be stored, given in its internal version. The object is not
    /// modified.
    ///
    /// # Errors
    /// Returns the rejection of a plugin, policy or webhook.
    pub async fn validate(
        &self,
        operation: Operation,
        internal: Option<&mut Value>,
        old: Option<&Value>,
    ) -> Result<(), Failure> {
        costly::checkpoint().await;

        let mut converted = internal.as_deref().and_then(|internal| convert::from_internal(self.resource, internal));
        let mut object = converted.as_mut().or(internal);
        let name = self.object_name(object.as_deref());
        self.validate_builtin(operation, object.as_deref_mut(), old)?;

        let object = object.as_deref();
        if self.writes_unenforced_network_policy(operation) {
            self.context.warnings.add(UNENFORCED_NETWORK_POLICY.to_owned());
        }
        if self.subresource.is_empty()
            && let Some(warning) = object.and_then(|object| services::cidr_warning(self.core, self.resource, object))
        {
            self.context.warnings.add(warning);
        }
        policies::validate(&self.attributes(operation, &name), object, old).await?;
        webhooks::validate(&self.attributes(operation, &name), object, old).await
    }

    /// Runs policies and webhooks on the argument of a subresource that stores nothing: the options of a `CONNECT`, an
    /// Eviction or a TokenRequest.
    ///
    /// # Errors
    /// Returns the rejection of a policy or webhook.
    pub async fn action(&self, operation: Operation, argument: &mut Value) -> Result<(), Failure> {
        let attributes = self.attributes(operation, &self.context.info.name);
        policies::mutate(&attributes, argument, None).await?;
        webhooks::mutate(&attributes, argument, None).await?;
        policies::validate(&attributes, Some(argument), None).await?;
        webhooks::validate(&attributes, Some(argument), None).await
    }

    /// Runs only the built-in validating plugins. The object is not modified.
    ///
    /// # Errors
    /// Returns the rejection of a plugin.
    pub fn validate_builtin(
        &self,
        operation: Operation,
        object: Option<&mut Value>,
        old: Option<&Value>,
    ) -> Result<(), Failure> {
        let name = self.object_name(object.as_deref());
        let options = json!({});
        let request = self.request(operation, &name, object, old, &options);
        if audit::is_active() {
            let annotations = self.core.admission.audit_annotations(&request);
            annotations.iter().for_each(|(key, value)| audit::admission_annotation(key, value));
        }
        Ok(self.core.admission.validate(&request, |warning| self.context.warnings.add(warning))?)
    }

    fn writes_unenforced_network_policy(&self, operation: Operation) -> bool {
        self.core.config.network.datapath() == Datapath::Userspace
            && matches!(operation, Operation::Create | Operation::Update)
            && self.resource.group == "networking.k8s.io"
            && self.resource.name == "networkpolicies"
    }

    fn attributes<'r>(&'r self, operation: Operation, name: &'r str) -> webhooks::AdmissionAttributes<'r> {
        webhooks::AdmissionAttributes {
            core: self.core,
            context: self.context,
            resource: self.resource,
            requested: self.resource,
            subresource: self.subresource,
            name,
            operation,
            dry_run: self.dry_run,
        }
    }

    /// Returns the ResourceQuota usage updates to commit in the same transaction as the object.
    ///
    /// # Errors
    /// Fails if the object would exceed a quota.
    pub fn charges(&self, operation: Operation, object: &mut Value, old: Option<&Value>) -> Result<Mutation, Failure> {
        let name = self.object_name(Some(object));
        let options = json!({});
        let request = self.request(operation, &name, Some(object), old, &options);
        let mut mutation = Mutation::default();
        for Charge { namespace, name, revision, quota } in self.core.admission.charges(&request)? {
            let key = keys::full("", "resourcequotas", &namespace, &name);
            mutation.unchanged(key.clone(), revision).put(key, encoding::encode(&quota).stored().clone());
        }
        Ok(mutation)
    }

    /// Returns a precondition for creating the object `name`: its namespace must not be terminating. Without it, an
    /// object committed after the namespace controller has emptied the namespace would outlive the namespace.
    ///
    /// # Errors
    /// Fails if the namespace does not accept new objects.
    pub fn namespace_precondition(&self, name: &str) -> Result<Mutation, Failure> {
        let mut mutation = Mutation::default();
        if self.resource.namespaced {
            let namespace = &self.context.info.namespace;
            // Read the revision first, so that the check below sees this revision or a newer one.
            let cached =
                self.core.cacher.resource("", "namespaces").and_then(|cache| cache.get(&keys::object("", namespace)));
            self.core.admission.check_namespace(&self.request(Operation::Create, name, None, None, &json!({})))?;
            mutation.unchanged(keys::full("", "namespaces", "", namespace), cached.map_or(0, |cached| cached.revision));
        }
        Ok(mutation)
    }

    fn object_name(&self, object: Option<&Value>) -> String {
        let path = &self.context.info.name;
        match (self.name, object) {
            (Some(name), _) => name.to_owned(),
            (None, Some(object)) if path.is_empty() => meta::str_field(object, "name").to_owned(),
            _ => path.clone(),
        }
    }

    fn request<'r>(
        &'r self,
        operation: Operation,
        name: &'r str,
        object: Option<&'r mut Value>,
        old: Option<&'r Value>,
        options: &'r Value,
    ) -> admission::Request<'r> {
        let namespace = &self.context.info.namespace;
        admission::Request {
            user: &self.context.user,
            operation,
            group: &self.resource.group,
            version: &self.resource.version,
            resource: &self.resource.name,
            subresource: self.subresource,
            kind: &self.resource.kind,
            namespace,
            name,
            object,
            old,
            dry_run: self.dry_run,
            options,
        }
    }
}

/// Converts validation errors to an `Invalid` status.
///
/// # Errors
/// Returns 422 if `errors` is not empty.
pub fn reject_invalid(resource: &Resource, name: &str, errors: &ErrorList) -> Result<(), Failure> {
    if errors.is_empty() {
        return Ok(());
    }
    // Events are reported in the core group, whichever group they were written through.
    let group = if resource.group == "events.k8s.io" { "" } else { &resource.group };
    let kind = GroupKind::new(group, resource.kind.clone());
    Err(Box::new(Status::invalid(&kind, name, errors)))
}
