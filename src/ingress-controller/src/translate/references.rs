//! Resolves references to Services, Secrets and namespaces, and from policies.

use std::{cell::RefCell, collections::BTreeSet};

use apimachinery::{names, selectors::matches_selector};
use ingress_config::{BackendProtocol, Certificate, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::{Resource, ResourceExt};

use super::{Problem, source::Source};
use crate::{
    annotations,
    api::{GROUP, gateway::Reference},
    snapshot::{Key, SecretError, Snapshot},
};

pub struct References<'a> {
    snapshot: &'a Snapshot,
    secrets: RefCell<BTreeSet<Key>>,
}

/// The reason that a Service port cannot be a backend.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    #[error("Service {0} does not exist")]
    NoService(Key),
    #[error("Service {0} has no TCP port {1}")]
    NoPort(Key, String),
    #[error("Service {0} has type ExternalName, which is not supported as a backend")]
    ExternalName(Key),
    #[error("Service {0} has the unsupported appProtocol {1:?}")]
    AppProtocol(Key, String),
}

impl<'a> References<'a> {
    pub fn new(snapshot: &'a Snapshot) -> Self {
        Self { snapshot, secrets: RefCell::default() }
    }

    /// Returns the Secrets that [`Self::certificate`] has looked up.
    pub fn into_secrets(self) -> BTreeSet<Key> {
        self.secrets.into_inner()
    }

    /// Returns a Secret's certificate, or a message that explains why there is none.
    pub fn certificate(&self, key: &Key) -> Result<&'a Certificate, String> {
        // The key ends up in a URL and a field selector.
        if names::is_dns1123_label(&key.namespace).is_empty() && names::is_dns1123_subdomain(&key.name).is_empty() {
            self.secrets.borrow_mut().insert(key.clone());
        }

        let result =
            self.snapshot.certificates.get(key).map_or(Err(&SecretError::NotFound), |result| (**result).as_ref());
        result.map_err(|error| format!("failed to load the certificate in Secret {key}: {error}"))
    }

    /// Checks a Service's port and returns its protocol.
    pub fn backend_protocol(&self, key: &Key, port: &ServicePort) -> Result<BackendProtocol, BackendError> {
        let service = self.snapshot.services.get(key).ok_or_else(|| BackendError::NoService(key.clone()))?;
        if service.is_external_name {
            return Err(BackendError::ExternalName(key.clone()));
        }

        let mut ports = service.tcp.iter();
        let (found, label) = match port {
            ServicePort::Number(number) => (ports.find(|port| port.number == i32::from(*number)), number.to_string()),
            ServicePort::Name(name) => (ports.find(|port| port.name.as_ref() == Some(name)), format!("{name:?}")),
        };
        let app_protocol = found.ok_or_else(|| BackendError::NoPort(key.clone(), label))?.app_protocol.as_deref();
        BackendProtocol::from_app_protocol(app_protocol)
            .ok_or_else(|| BackendError::AppProtocol(key.clone(), app_protocol.unwrap_or_default().to_owned()))
    }

    /// Reports an access restriction on a backend Service, which must then get no requests.
    pub fn service_restriction(&self, key: &Key) -> Option<Problem> {
        let cause = self.snapshot.services.get(key)?.restriction.as_ref()?;
        Some(Problem::restriction(&format!("on Service {key}, {cause}")))
    }

    /// Reports an annotation or a policy that restricts access to a Gateway or a route.
    pub fn restriction<K: Resource<DynamicType = ()>>(&self, object: &K) -> Option<Problem> {
        let namespace = object.meta().namespace.as_deref().unwrap_or_default();
        let policy = self.snapshot.access_policies.iter().find_map(|(kind, policies)| {
            let mut policies =
                policies.range(Key::new(namespace, "")..).take_while(|(key, _)| key.namespace == namespace);
            let (key, _) = policies.find(|(_, policy)| policy.targets(&K::kind(&()), object.meta()))?;
            Some(format!("{kind} {key} can restrict access and is not supported"))
        });
        let cause = policy.or_else(|| annotations::gateway_api_restriction(object.annotations()))?;
        Some(Problem::restriction(&cause))
    }

    /// Returns the target of a Gateway API reference to a core `kind`. One in another namespace needs a ReferenceGrant.
    /// The target is not looked up, so the error does not reveal whether it exists.
    pub fn permitted(&self, from: &Source, kind: &str, reference: &Reference) -> Result<Key, Problem> {
        let target = Key::new(reference.namespace.as_deref().unwrap_or(from.namespace()), &reference.name);
        let grants = self.snapshot.reference_grants.range(Key::new(&target.namespace, "")..);
        let mut grants = grants.take_while(|(key, _)| key.namespace == target.namespace).map(|(_, grant)| &grant.spec);

        let is_from =
            |entry: &Reference| entry.is(GROUP, &from.kind) && entry.namespace.as_deref() == Some(from.namespace());
        let is_to = |entry: &Reference| entry.is("", kind) && (entry.name.is_empty() || entry.name == target.name);
        if target.namespace == from.namespace()
            || grants.any(|grant| grant.from.iter().any(is_from) && grant.to.iter().any(is_to))
        {
            return Ok(target);
        }

        let message = format!(
            "no ReferenceGrant in namespace {} allows {}s in namespace {} to refer to {kind} {}",
            target.namespace,
            from.kind,
            from.namespace(),
            target.name
        );
        Err(Problem::new("RefNotPermitted", message))
    }

    /// Whether a selector matches a namespace. An absent or invalid selector matches none.
    pub fn selects_namespace(&self, selector: Option<&LabelSelector>, namespace: &str) -> bool {
        let labels = self.snapshot.namespace_labels.get(&Key::new("", namespace));
        labels.is_some_and(|labels| matches_selector(selector, labels))
    }
}
