//! Resolves the references of a route to Services.

use std::collections::BTreeSet;

use api_client::ObjectKey;
use ingress_config::{BackendProtocol, ServiceBackend, ServicePort};

use super::{
    Problem,
    backend_tls::Policies,
    matches::RouteKind,
    references::{BackendError, References},
    source::Source,
};
use crate::api::route::BackendRef;

/// The resolver of one route's backends and mirrors.
pub struct Resolver<'a> {
    source: &'a Source,
    kind: RouteKind,
    references: &'a References<'a>,
    policies: Option<&'a Policies<'a>>,
    /// The invalid references so far.
    pub unresolved: Vec<Problem>,
    /// The Services that were looked up in `policies`.
    pub policy_targets: BTreeSet<ObjectKey>,
}

impl<'a> Resolver<'a> {
    /// `policies` is `None` where the proxy never originates TLS.
    pub fn new(
        source: &'a Source,
        kind: RouteKind,
        references: &'a References<'a>,
        policies: Option<&'a Policies<'a>>,
    ) -> Self {
        Self { source, kind, references, policies, unresolved: Vec::new(), policy_targets: BTreeSet::new() }
    }

    /// Returns `None` for an invalid reference, and adds the reason to `unresolved`.
    pub fn resolve(&mut self, reference: &BackendRef) -> Option<ServiceBackend> {
        self.try_resolve(reference).map_err(|problem| self.unresolved.push(problem)).ok()
    }

    fn try_resolve(&mut self, reference: &BackendRef) -> Result<ServiceBackend, Problem> {
        if !reference.target.is("", "Service") {
            let message = format!("backendRef {} does not refer to a Service", reference.target.name);
            return Err(Problem::new("InvalidKind", message));
        }

        let key = self.references.permitted(self.source, "Service", &reference.target)?;
        if let Some(problem) = self.references.service_restriction(&key) {
            return Err(problem);
        }

        let port = reference.port.unwrap_or_default();
        let mut backend = self.find_port(&key, &ServicePort::Number(port)).map_err(|error| {
            let reason = match error {
                BackendError::NoService(_) | BackendError::NoPort(..) => "BackendNotFound",
                BackendError::ExternalName(_) => "InvalidKind",
                BackendError::AppProtocol(..) => "UnsupportedProtocol",
            };
            Problem::new(reason, error.to_string())
        })?;
        if self.kind == RouteKind::Grpc && backend.protocol == BackendProtocol::Http {
            backend.protocol = BackendProtocol::H2c;
        }

        let Some(policies) = self.policies else { return Ok(backend) };
        self.policy_targets.insert(key.clone());
        if let Some(tls) = policies.settings(&key, port)? {
            let is_http2 = self.kind == RouteKind::Grpc || backend.protocol == BackendProtocol::H2c;
            backend.protocol = if is_http2 { BackendProtocol::H2 } else { BackendProtocol::Https };
            backend.tls = Some(Box::new(tls));
        }
        Ok(backend)
    }

    fn find_port(&self, key: &ObjectKey, port: &ServicePort) -> Result<ServiceBackend, BackendError> {
        match self.kind {
            RouteKind::Http | RouteKind::Grpc => self.references.service_backend(key, port),
            RouteKind::Tls | RouteKind::Tcp => self.references.tcp_backend(key, port),
            RouteKind::Udp => self.references.udp_backend(key, port),
        }
    }
}
