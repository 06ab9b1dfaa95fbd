//! Validates a Gateway's listeners.

use ingress_config::{Certificate, Host, Protocol};

use super::{Problem, hosts, references::References, source::Source};
use crate::api::{
    GROUP,
    gateway::{self as api, Reference},
};

const ROUTE_KINDS: [&str; 2] = ["HTTPRoute", "GRPCRoute"];

pub struct Listener<'a> {
    pub spec: &'a api::Listener,
    pub host: Host,
    /// The protocol, or the reason that the listener is not accepted.
    pub protocol: Result<Protocol, Problem>,
    /// A conflict with another listener of the same Gateway.
    pub conflict: Option<Problem>,
    /// The first invalid reference.
    pub unresolved: Option<Problem>,
    pub route_kinds: Vec<&'static str>,
    /// The valid ones of `certificateRefs`.
    pub certificates: Vec<&'a Certificate>,
}

/// Validates each listener, and marks all of those that are not distinct as conflicted.
pub fn compile_all<'a>(gateway: &Source, specs: &'a [api::Listener], references: &References<'a>) -> Vec<Listener<'a>> {
    let mut listeners: Vec<_> = specs.iter().map(|spec| Listener::compile(gateway, spec, references)).collect();
    for index in 0..listeners.len() {
        let others = listeners.iter().enumerate().filter(|(other, _)| *other != index);
        let conflict = others.filter_map(|(_, other)| listeners[index].conflict_with(other)).next();
        listeners[index].conflict = conflict;
    }
    listeners
}

impl<'a> Listener<'a> {
    fn compile(gateway: &Source, spec: &'a api::Listener, references: &References<'a>) -> Self {
        let mut listener = Self {
            spec,
            host: hosts::of_gateway(spec.hostname.as_deref().unwrap_or_default()),
            protocol: protocol_of(spec),
            conflict: None,
            unresolved: None,
            route_kinds: Vec::new(),
            certificates: Vec::new(),
        };
        if listener.protocol == Ok(Protocol::Https) {
            listener.resolve_certificates(gateway, references);
        }
        listener.resolve_route_kinds();
        listener
    }

    fn resolve_certificates(&mut self, gateway: &Source, references: &References<'a>) {
        let invalid = |message: String| Problem::new("InvalidCertificateRef", message);
        if self.spec.tls.certificate_refs.is_empty() {
            self.unresolved = Some(invalid("an HTTPS listener needs tls.certificateRefs".to_owned()));
        }

        for reference in &self.spec.tls.certificate_refs {
            let key = if reference.is("", "Secret") {
                references.permitted(gateway, "Secret", reference)
            } else {
                Err(invalid(format!("certificateRef {} does not refer to a Secret", reference.name)))
            };
            match key.and_then(|key| references.certificate(&key).map_err(invalid)) {
                Ok(certificate) => self.certificates.push(certificate),
                Err(problem) => self.unresolved = self.unresolved.take().or(Some(problem)),
            }
        }
    }

    fn resolve_route_kinds(&mut self) {
        let supported: &[&str] =
            if matches!(self.spec.protocol.as_str(), "HTTP" | "HTTPS") { &ROUTE_KINDS } else { &[] };
        let requested = &self.spec.allowed_routes.kinds;
        let is_requested = |kind: &&str| requested.is_empty() || requested.iter().any(|entry| entry.is(GROUP, kind));
        self.route_kinds = supported.iter().copied().filter(is_requested).collect();

        let is_supported = |entry: &&Reference| supported.iter().any(|kind| entry.is(GROUP, kind));
        if let Some(entry) = requested.iter().find(|entry| !is_supported(entry)) {
            let (kind, group) = (entry.kind.as_deref().unwrap_or_default(), entry.group.as_deref().unwrap_or(GROUP));
            let message = format!("the route kind {kind}.{group} is not supported");
            self.unresolved.get_or_insert(Problem::new("InvalidRouteKinds", message));
        }
    }

    fn conflict_with(&self, other: &Self) -> Option<Problem> {
        let (Ok(protocol), Ok(other_protocol)) = (&self.protocol, &other.protocol) else { return None };
        let (port, name) = (self.spec.port, &other.spec.name);
        if port != other.spec.port {
            None
        } else if protocol != other_protocol {
            Some(Problem::new("ProtocolConflict", format!("listener {name} uses port {port} with another protocol")))
        } else {
            let message = format!("listener {name} has the same port and hostname");
            (self.host == other.host).then(|| Problem::new("HostnameConflict", message))
        }
    }

    /// Returns the protocol if the listener is valid within its Gateway, and so claims its port and host.
    pub fn valid_protocol(&self) -> Option<Protocol> {
        self.protocol.as_ref().ok().copied().filter(|_| self.conflict.is_none())
    }

    pub fn lacks_certificate(&self) -> bool {
        self.protocol == Ok(Protocol::Https) && self.certificates.is_empty()
    }

    /// Whether `allowedRoutes` admits a route.
    pub fn allows(&self, gateway: &Source, route: &Source, references: &References<'_>) -> bool {
        let namespaces = &self.spec.allowed_routes.namespaces;
        self.route_kinds.contains(&route.kind.as_str())
            && match namespaces.from.as_deref().unwrap_or("Same") {
                "All" => true,
                "Same" => gateway.namespace() == route.namespace(),
                "Selector" => references.selects_namespace(namespaces.selector.as_ref(), route.namespace()),
                _ => false,
            }
    }
}

fn protocol_of(spec: &api::Listener) -> Result<Protocol, Problem> {
    let protocol = match spec.protocol.as_str() {
        "HTTP" => Protocol::Http,
        "HTTPS" => Protocol::Https,
        other => {
            let message = format!("the protocol {other} is not supported; use HTTP or HTTPS");
            return Err(Problem::new("UnsupportedProtocol", message));
        }
    };
    if spec.port == 0 {
        return Err(Problem::new("PortUnavailable", "the port must not be 0"));
    }

    spec.unsupported.check("listener").and(spec.tls.unsupported.check("tls")).map_err(Problem::unsupported)?;
    if let Some(mode) = spec.tls.mode.as_deref().filter(|mode| *mode != "Terminate") {
        return Err(Problem::unsupported(format!("tls.mode {mode} is not supported")));
    }
    if let Some(option) = spec.tls.options.keys().next() {
        return Err(Problem::unsupported(format!("the TLS option {option} is not supported")));
    }
    Ok(protocol)
}
