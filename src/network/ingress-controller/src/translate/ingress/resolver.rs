//! Resolves the Services, Secrets and authentication servers that an Ingress names.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{BackendProtocol, BackendTls, BackendTrust, Host, ServiceBackend, ServicePort};
use k8s_openapi::{ByteString, api::networking::v1::IngressBackend};

use super::HTTPS_PORT;
use crate::{
    annotations::{
        SCHEME_ANNOTATION,
        nginx::{AuthTarget, Resolver},
    },
    translate::{
        Dependency, Problem, Translation,
        references::{BackendError, CaSource, References},
        source::Source,
    },
};

/// The view of the cluster from one Ingress.
pub struct IngressResolver<'r, 'a> {
    pub source: &'r Arc<Source>,
    pub references: &'r References<'a>,
    /// The hosts in the rules of all Ingresses, each with its namespace.
    pub served_hosts: &'r BTreeSet<(String, Host)>,
}

impl IngressResolver<'_, '_> {
    /// Whether an Ingress in the namespace has a rule for exactly this host.
    fn is_served(&self, name: &str) -> bool {
        let host = Host::Exact(name.to_owned());
        self.references.record(Dependency::Host(host.clone()));
        self.served_hosts.contains(&(self.namespace().to_owned(), host))
    }

    /// Returns the Service that a DNS name would resolve to in a Pod.
    fn service_of(&self, host: &str) -> Option<ObjectKey> {
        let labels: Vec<&str> = host.split('.').collect();
        let key = match labels[..] {
            [name, namespace, "svc"] | [name, namespace, "svc", "cluster", "local"] => {
                return Some(ObjectKey::new(namespace, name));
            }
            // These forms may also be names outside the cluster.
            [name, namespace] | [name, namespace, "svc", ..] => ObjectKey::new(namespace, name),
            [name] => ObjectKey::new(self.namespace(), name),
            _ => return None,
        };
        self.references.service(&key).map(|_| key)
    }
}

impl Resolver for IngressResolver<'_, '_> {
    fn namespace(&self) -> &str {
        self.source.namespace()
    }

    fn secret(&self, name: &str) -> Option<&BTreeMap<String, ByteString>> {
        self.references.secret(&ObjectKey::new(self.namespace(), name))
    }

    fn ca_bundle(&self, secret: &str) -> Result<String, String> {
        let key = ObjectKey::new(self.namespace(), secret);
        self.references.ca_bundle(CaSource::Secret, &key).map_err(|error| error.to_string())
    }

    fn auth_backend(&self, target: &AuthTarget<'_>) -> Result<Option<ServiceBackend>, String> {
        let &AuthTarget { host, port, uses_tls } = target;
        let port = ServicePort::Number(port);

        let mut backend = if let Some(key) = self.service_of(host) {
            self.references.tcp_backend(&key, &port).map_err(|error| error.to_string())?
        } else if self.is_served(host) {
            // Neither a wildcard nor another namespace's host counts: it could admit everyone in place of an external service.
            return Ok(None);
        } else if self.references.settings().allows_external_names {
            let backend =
                ServiceBackend::new(self.namespace().to_owned(), host.to_owned(), port, BackendProtocol::Http);
            ServiceBackend { external_name: Some(host.to_owned()), ..backend }
        } else {
            return Err(format!(
                "{host} is neither a Service nor the host of an Ingress in this namespace, and --ingress-external-names is not set"
            ));
        };

        if uses_tls {
            backend.protocol = BackendProtocol::Https;
            backend.tls = backend.external_name.clone().map(|name| {
                let trust = Some(BackendTrust::System);
                Box::new(BackendTls { server_name: Some(name), trust, ..BackendTls::default() })
            });
        }
        Ok(Some(backend))
    }
}

/// Returns the protocol that Traefik's annotation on the Service names. Otherwise, with `uses_port`, a port without an `appProtocol`
/// has HTTPS if its number or name suggests that, as in Traefik.
pub fn traefik_protocol(
    source: &Arc<Source>,
    backend: &IngressBackend,
    uses_port: bool,
    references: &References<'_>,
    output: &mut Translation,
) -> Option<BackendProtocol> {
    let reference = backend.service.as_ref()?;
    let key = ObjectKey::new(source.namespace(), &reference.name);
    let service = references.service(&key)?;

    match service.scheme.as_deref().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "http" => return Some(BackendProtocol::Http),
        "https" => return Some(BackendProtocol::Https),
        "h2c" => return Some(BackendProtocol::H2c),
        "" => {}
        other => {
            let message = format!(
                "{SCHEME_ANNOTATION} of Service {key} has no effect: expected http, https or h2c, found {other:?}"
            );
            output.warn(source, Problem::new("UnsupportedProtocol", message));
        }
    }

    let wanted = reference.port.as_ref().filter(|_| uses_port)?;
    let port = service
        .tcp
        .iter()
        .find(|port| wanted.number == Some(port.number.into()) || port.name.is_some() && port.name == wanted.name);
    let is_https = port.map_or(wanted.number == Some(HTTPS_PORT.into()), |port| {
        let has_https_name = port.name.as_ref().is_some_and(|name| name.starts_with("https"));
        port.app_protocol.is_none() && (port.number == HTTPS_PORT || has_https_name)
    });
    is_https.then_some(BackendProtocol::Https)
}

/// Resolves the backend of a path. Unless `has_protocol`, an unsupported `appProtocol` is reported.
///
/// An invalid backend keeps its route, so that its requests fail instead of reaching a shorter path's backend.
pub fn service_backend(
    source: &Arc<Source>,
    backend: &IngressBackend,
    has_protocol: bool,
    references: &References<'_>,
    output: &mut Translation,
) -> Option<ServiceBackend> {
    let Some(service) = &backend.service else {
        output.warn(source, Problem::new("UnsupportedBackend", "resource backends are not supported"));
        return None;
    };

    let key = ObjectKey::new(source.namespace(), &service.name);
    let port = service.port.clone().unwrap_or_default();
    let port = match port.name.filter(|name| !name.is_empty()) {
        Some(name) => ServicePort::Name(name),
        None => ServicePort::Number(port.number.and_then(|number| number.try_into().ok()).unwrap_or_default()),
    };

    if let Some(problem) = references.service_restriction(&key) {
        output.warn(source, problem);
        return None;
    }

    let error = match references.service_backend(&key, &port) {
        Ok(backend) => return Some(backend),
        Err(error) => error,
    };
    match error {
        BackendError::NoService(_) | BackendError::NoPort(..) => {
            output.warn(source, Problem::new("BackendNotFound", error.to_string()));
        }
        BackendError::ExternalName(_) => {
            output.warn(source, Problem::new("UnsupportedBackend", format!("{error}; see --ingress-external-names")));
        }
        BackendError::AppProtocol(..) => {
            if !has_protocol {
                output.warn(source, Problem::new("UnsupportedProtocol", format!("{error}; using HTTP/1.1")));
            }
            return references.tcp_backend(&key, &port).ok();
        }
    }
    Some(ServiceBackend::new(key.namespace, key.name, port, BackendProtocol::Http))
}
