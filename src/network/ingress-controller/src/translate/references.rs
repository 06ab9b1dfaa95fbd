//! Resolves references to Services, Secrets, ConfigMaps and namespaces, and from policies.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use api_client::ObjectKey;
use apimachinery::selectors::matches_selector;
use base64::{Engine, prelude::BASE64_STANDARD};
use ingress_config::{BackendProtocol, Certificate, ServiceBackend, ServicePort, SourceFilter};
use k8s_openapi::{ByteString, apimachinery::pkg::apis::meta::v1::LabelSelector};
use kube::{Resource, ResourceExt};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use super::{Dependencies, Dependency, Dependent, Problem, source::Source};
use crate::{
    Settings, annotations,
    api::{GROUP, gateway::Reference, policy::Policy},
    snapshot::{DataTooLarge, MAX_DATA_BYTES, Port, SecretError, ServicePorts, Snapshot},
};

const CA_KEY: &str = "ca.crt";
/// The length of a line of PEM (RFC 7468), before base64.
const PEM_LINE_BYTES: usize = 48;

/// Records each lookup as a dependency.
pub struct References<'a> {
    snapshot: &'a Snapshot,
    dependent: Dependent,
    dependencies: Rc<RefCell<Dependencies>>,
}

/// The reason that a Service port cannot be a backend.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    #[error("Service {0} does not exist")]
    NoService(ObjectKey),
    #[error("Service {0} has no {1}")]
    NoPort(ObjectKey, String),
    #[error("Service {0} has type ExternalName, which is not enabled for backends")]
    ExternalName(ObjectKey),
    #[error("Service {0} has the unsupported appProtocol {1:?}")]
    AppProtocol(ObjectKey, String),
}

/// The reason that a Secret has no usable certificate.
#[derive(Debug, thiserror::Error)]
#[error("failed to load the certificate in Secret {key}: {cause}")]
pub struct CertificateError<'a> {
    key: ObjectKey,
    cause: &'a SecretError,
}

/// The kind of object that holds CA certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaSource {
    ConfigMap,
    Secret,
}

/// The reason that an object has no usable CA certificates.
#[derive(Debug, thiserror::Error)]
#[error("failed to load the CA certificates in {kind:?} {key}: {cause}")]
pub struct CaError {
    kind: CaSource,
    key: ObjectKey,
    cause: InvalidCa,
}

#[derive(Debug, thiserror::Error)]
enum InvalidCa {
    #[error("it does not exist")]
    NotFound,
    #[error("its data exceeds the limit of {MAX_DATA_BYTES} bytes")]
    TooLarge,
    #[error("it has no key {CA_KEY}")]
    MissingKey,
    #[error("{CA_KEY} does not contain valid PEM certificates")]
    Malformed,
}

impl<'a> References<'a> {
    pub fn new(snapshot: &'a Snapshot) -> Self {
        Self { snapshot, dependent: None, dependencies: Rc::default() }
    }

    /// Returns a handle whose lookups are recorded for `source`.
    pub fn for_source(&self, source: &Source) -> Self {
        Self { snapshot: self.snapshot, dependent: source.dependent(), dependencies: self.dependencies.clone() }
    }

    pub fn snapshot(&self) -> &'a Snapshot {
        self.snapshot
    }

    pub fn settings(&self) -> &'a Settings {
        &self.snapshot.settings
    }

    pub fn record(&self, dependency: Dependency) {
        self.dependencies.borrow_mut().insert((self.dependent.clone(), dependency));
    }

    /// Returns the lookups of all handles.
    pub fn take_dependencies(&self) -> Dependencies {
        self.dependencies.take()
    }

    pub fn service(&self, key: &ObjectKey) -> Option<&'a ServicePorts> {
        self.record(Dependency::Service(key.clone()));
        self.snapshot.services.get(key).map(|service| &**service)
    }

    /// Returns a Secret's certificate, and records the Secret as one to watch.
    pub fn certificate(&self, key: &ObjectKey) -> Result<&'a Certificate, CertificateError<'a>> {
        self.record(Dependency::Certificate(key.clone()));

        let result =
            self.snapshot.certificates.get(key).map_or(Err(&SecretError::NotFound), |result| (**result).as_ref());
        result.map_err(|cause| CertificateError { key: key.clone(), cause })
    }

    /// Returns a Secret's data unless it exceeds [`MAX_DATA_BYTES`], and records the Secret as one to watch.
    pub fn secret(&self, key: &ObjectKey) -> Option<&'a BTreeMap<String, ByteString>> {
        self.secret_entry(key)?.ok()
    }

    fn secret_entry(&self, key: &ObjectKey) -> Option<Result<&'a BTreeMap<String, ByteString>, &'a DataTooLarge>> {
        self.record(Dependency::Secret(key.clone()));
        Some((**self.snapshot.secrets.get(key)?).as_ref().map(|data| &data.0))
    }

    fn config_map_entry(&self, key: &ObjectKey) -> Option<Result<&'a BTreeMap<String, String>, &'a DataTooLarge>> {
        self.record(Dependency::ConfigMap(key.clone()));
        Some((**self.snapshot.config_maps.get(key)?).as_ref())
    }

    /// Returns the certificates in an object's `ca.crt` as PEM, and records the object as one to watch.
    pub fn ca_bundle(&self, kind: CaSource, key: &ObjectKey) -> Result<String, CaError> {
        let entry = match kind {
            CaSource::ConfigMap => {
                self.config_map_entry(key).map(|data| data.map(|data| data.get(CA_KEY).map(String::as_bytes)))
            }
            CaSource::Secret => {
                self.secret_entry(key).map(|data| data.map(|data| data.get(CA_KEY).map(|pem| pem.0.as_slice())))
            }
        };
        let bundle = match entry {
            None => Err(InvalidCa::NotFound),
            Some(Err(DataTooLarge)) => Err(InvalidCa::TooLarge),
            Some(Ok(None)) => Err(InvalidCa::MissingKey),
            Some(Ok(Some(pem))) => extract_certificates(pem).ok_or(InvalidCa::Malformed),
        };
        bundle.map_err(|cause| CaError { kind, key: key.clone(), cause })
    }

    /// Resolves a Service's port for HTTP, with the protocol that its `appProtocol` names.
    pub fn service_backend(&self, key: &ObjectKey, port: &ServicePort) -> Result<ServiceBackend, BackendError> {
        let (backend, port) = self.backend(key, port, BackendProtocol::Http)?;
        let app_protocol = port.and_then(|port| port.app_protocol.as_deref());
        let protocol = BackendProtocol::from_app_protocol(app_protocol)
            .ok_or_else(|| BackendError::AppProtocol(key.clone(), app_protocol.unwrap_or_default().to_owned()))?;
        Ok(ServiceBackend { protocol, ..backend })
    }

    /// Resolves a Service's TCP port, whatever its `appProtocol`.
    pub fn tcp_backend(&self, key: &ObjectKey, port: &ServicePort) -> Result<ServiceBackend, BackendError> {
        Ok(self.backend(key, port, BackendProtocol::Http)?.0)
    }

    /// Like [`Self::tcp_backend`], for a UDP port.
    pub fn udp_backend(&self, key: &ObjectKey, port: &ServicePort) -> Result<ServiceBackend, BackendError> {
        Ok(self.backend(key, port, BackendProtocol::Udp)?.0)
    }

    /// Also returns the entry of `spec.ports`, which an ExternalName Service does not need for a port number.
    fn backend(
        &self,
        key: &ObjectKey,
        port: &ServicePort,
        protocol: BackendProtocol,
    ) -> Result<(ServiceBackend, Option<&'a Port>), BackendError> {
        let service = self.service(key).ok_or_else(|| BackendError::NoService(key.clone()))?;
        if service.external_name.is_some() && !self.settings().allows_external_names {
            return Err(BackendError::ExternalName(key.clone()));
        }

        let (transport, entries) =
            if protocol == BackendProtocol::Udp { ("UDP", &service.udp) } else { ("TCP", &service.tcp) };
        let entry = entries.iter().find(|entry| match port {
            ServicePort::Number(number) => entry.number == *number,
            ServicePort::Name(name) => entry.name.as_ref() == Some(name),
        });
        let missing = |label: String| BackendError::NoPort(key.clone(), format!("{transport} port {label}"));
        let port = match (entry, port, service.external_name.is_some()) {
            (Some(entry), _, true) => ServicePort::Number(entry.number),
            (Some(_), _, false) | (None, ServicePort::Number(1..), true) => port.clone(),
            (None, ServicePort::Number(number), _) => return Err(missing(number.to_string())),
            (None, ServicePort::Name(name), _) => return Err(missing(format!("{name:?}"))),
        };

        let backend = ServiceBackend::new(key.namespace.clone(), key.name.clone(), port, protocol);
        Ok((ServiceBackend { external_name: service.external_name.clone(), ..backend }, entry))
    }

    /// Reports an access restriction on a backend Service, which must then get no requests.
    pub fn service_restriction(&self, key: &ObjectKey) -> Option<Problem> {
        let cause = self.service(key)?.restriction.as_ref()?;
        Some(Problem::restriction(&format!("on Service {key}, {cause}")))
    }

    /// Reports an annotation or a policy that restricts access to a Gateway or a route, and cannot be enforced.
    pub fn restriction<K: Resource<DynamicType = ()>>(&self, object: &K) -> Option<Problem> {
        let policy = self.policies(object.meta().namespace.as_deref()).find(|(kind, _, policy)| {
            policy.targets(&K::kind(&()), object.meta(), |_| false) && policy.source_filters(kind).is_none()
        });
        let policy = policy.map(|(kind, key, _)| format!("{kind} {key} can restrict access and is not supported"));
        let cause = policy.or_else(|| annotations::gateway_api_restriction(object.annotations()))?;
        Some(Problem::restriction(&cause))
    }

    /// Returns the filters of all enforceable policies for one listener or rule. `is_other_section` recognizes the names of the
    /// object's other ones, so that a `sectionName` that does not exist restricts the whole object.
    pub fn source_filters<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        is_other_section: impl Fn(&str) -> bool,
    ) -> Vec<SourceFilter> {
        self.policies(object.meta().namespace.as_deref())
            .filter(|(_, _, policy)| policy.targets(&K::kind(&()), object.meta(), &is_other_section))
            .filter_map(|(kind, _, policy)| policy.source_filters(kind))
            .flatten()
            .collect()
    }

    /// Returns the access policies of a namespace, with their kinds.
    fn policies(&self, namespace: Option<&str>) -> impl Iterator<Item = (&'static str, &'a ObjectKey, &'a Policy)> {
        let namespace = namespace.unwrap_or_default();
        self.snapshot.access_policies.iter().flat_map(move |(kind, policies)| {
            let policies =
                policies.range(ObjectKey::new(namespace, "")..).take_while(move |(key, _)| key.namespace == namespace);
            policies.map(move |(key, policy)| (*kind, key, &**policy))
        })
    }

    /// Returns the target of a Gateway API reference to a core `kind`. One in another namespace needs a ReferenceGrant.
    /// The target is not looked up, so the error does not reveal whether it exists.
    pub fn permitted(&self, from: &Source, kind: &str, reference: &Reference) -> Result<ObjectKey, Problem> {
        let target = ObjectKey::new(reference.namespace.as_deref().unwrap_or(from.namespace()), &reference.name);
        let grants = self.snapshot.reference_grants.range(ObjectKey::new(&target.namespace, "")..);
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
        self.record(Dependency::NamespaceLabels(namespace.to_owned()));
        let labels = self.snapshot.namespace_labels.get(&ObjectKey::new("", namespace));
        labels.is_some_and(|labels| matches_selector(selector, labels))
    }
}

/// Encodes the certificates again, so that a private key in the same file is not published. Returns `None` if there is no
/// certificate, or if one cannot be a trust anchor.
pub fn extract_certificates(pem: &[u8]) -> Option<String> {
    let mut bundle = String::new();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.ok()?;
        bundle.push_str("-----BEGIN CERTIFICATE-----\n");
        for line in certificate.chunks(PEM_LINE_BYTES) {
            BASE64_STANDARD.encode_string(line, &mut bundle);
            bundle.push('\n');
        }
        bundle.push_str("-----END CERTIFICATE-----\n");
        RootCertStore::empty().add(certificate).ok()?;
    }
    (!bundle.is_empty()).then_some(bundle)
}
