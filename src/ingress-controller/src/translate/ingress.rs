//! Validates an Ingress on its own, and computes its status.

use std::{collections::BTreeSet, rc::Rc};

use ingress_config::{
    Backend, BackendProtocol, Certificate, Host, Match, PathMatch, Protocol, Route, ServiceBackend, ServicePort,
};
use k8s_openapi::api::networking::v1::{self as api, HTTPIngressPath, IngressBackend, IngressSpec};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{
    Problem, Translation, addresses,
    claims::{Claim, Owner},
    classes::IngressClasses,
    hosts,
    references::{BackendError, References},
    restricted_paths,
    table::{self, Candidate, PathRank, Tier},
};
use crate::{
    annotations::Annotations,
    api::items,
    snapshot::{Key, Snapshot, manages_field},
    writes::Write,
};

pub const PORTS: [(u16, Protocol); 2] = [(80, Protocol::Http), (443, Protocol::Https)];

/// An Ingress that belongs to this controller.
pub struct Ingress<'a> {
    object: &'a api::Ingress,
    pub owner: Owner,
    annotations: Annotations<'a>,
    /// The hosts that the Ingress claims.
    pub hosts: BTreeSet<Host>,
    pub routes: Vec<(Host, Rc<Candidate>)>,
    pub certificates: Vec<(Host, &'a Certificate)>,
    /// The hosts of the entries of `spec.tls`, valid or not.
    pub tls_hosts: BTreeSet<Host>,
    /// The hosts of the entries that name no Secret, and so rely on another entry's wildcard certificate.
    pub hosts_without_secret: BTreeSet<Host>,
}

/// Returns this controller's Ingresses, oldest first, and withdraws its status from the others.
pub fn compile_all<'a>(
    snapshot: &'a Snapshot,
    classes: &IngressClasses<'_>,
    references: &References<'a>,
    output: &mut Translation,
) -> Vec<Ingress<'a>> {
    let mut ingresses = Vec::new();
    for object in snapshot.ingresses.values() {
        if let Some(spec) = object.spec.as_ref().filter(|_| classes.contains(object)) {
            ingresses.push(Ingress::compile(object, spec, references, output));
        } else if manages_field(&object.metadata, "/f:status/f:loadBalancer/f:ingress") {
            output.writes.extend(status_write(object, Vec::new()));
        }
    }
    ingresses.sort_by(|one, other| one.owner.source.cmp(&other.owner.source));
    ingresses
}

impl<'a> Ingress<'a> {
    fn compile(
        object: &'a api::Ingress,
        spec: &IngressSpec,
        references: &References<'a>,
        output: &mut Translation,
    ) -> Self {
        let mut ingress = Self {
            object,
            owner: Owner::of(object),
            annotations: Annotations::compile(object.annotations()),
            hosts: claimed_hosts(spec),
            routes: Vec::new(),
            certificates: Vec::new(),
            tls_hosts: BTreeSet::new(),
            hosts_without_secret: BTreeSet::new(),
        };
        ingress.add_rules(spec, references, output);
        ingress.add_certificates(spec, references, output);
        if let Some(backend) = &spec.default_backend {
            ingress.add_default_backend(backend, references, output);
        }
        ingress.block_hosts(spec);
        ingress.report_annotations(output);
        ingress
    }

    fn report_annotations(&self, output: &mut Translation) {
        let Annotations { unenforceable, ignored, .. } = &self.annotations;
        if !unenforceable.is_empty() {
            output.warn(&self.owner.source, Problem::restriction(&unenforceable.join("; ")));
        }
        if !ignored.is_empty() {
            let message = format!("annotations of other ingress controllers have no effect: {}", ignored.join(", "));
            output.warn(&self.owner.source, Problem::new("UnsupportedAnnotation", message));
        }
    }

    /// Whether the annotations allow the routes on the port with this protocol.
    pub fn allows(&self, protocol: Protocol) -> bool {
        self.annotations.protocols.contains(&protocol)
    }

    /// Blocks the named hosts to which an unenforceable restriction applies as a whole. That includes a rule without
    /// paths, whose annotations NGINX applies to the paths of other Ingresses.
    fn block_hosts(&mut self, spec: &IngressSpec) {
        if self.annotations.unenforceable.is_empty() {
            return;
        }

        let route = table::forbidden(Match::default());
        let candidate = Candidate::new(&self.owner.source, route, Tier::BlockedHost, PathRank::Exact, 0);
        for rule in spec.rules.iter().flatten() {
            let host = hosts::of_ingress(rule.host.as_deref().unwrap_or_default());
            if host != Host::Any && (self.annotations.blocks_hosts || rule.http.is_none()) {
                self.routes.push((host, candidate.clone()));
            }
        }
    }

    fn add_rules(&mut self, spec: &IngressSpec, references: &References<'_>, output: &mut Translation) {
        for rule in spec.rules.iter().flatten() {
            let host = hosts::of_ingress(rule.host.as_deref().unwrap_or_default());
            for entry in rule.http.iter().flat_map(|http| &http.paths) {
                self.add_path(&host, entry, references, output);
            }
        }
    }

    fn add_path(
        &mut self,
        host: &Host,
        entry: &HTTPIngressPath,
        references: &References<'_>,
        output: &mut Translation,
    ) {
        let value = entry.path.as_deref().unwrap_or_default();
        let is_exact = entry.path_type == "Exact";
        let is_restricted = self.annotations.restricts_clients();

        if let Some(prefix) = restricted_paths::pattern_prefix(value).filter(|_| is_restricted && !is_exact) {
            let cause =
                format!("the restricted path {value} is a pattern, which is not supported; it blocks {prefix}*");
            output.warn(&self.owner.source, Problem::restriction(&cause));
            // It outranks an unrestricted path that equals the prefix.
            let (path, length) = restricted_paths::string_prefix(prefix);
            self.add_route(host, table::forbidden(Match { path, ..Match::default() }), PathRank::Prefix(length + 1));
            return;
        }

        let path = if is_exact { table::exact(value) } else { table::prefix(value) };
        let rank = PathRank::of(&path);
        let route = self.route(path, self.backend(&entry.backend, references, output));
        if let Err(error) = route.validate() {
            output.warn(&self.owner.source, Problem::unsupported(error));
            return;
        }
        self.add_route(host, route.clone(), rank);

        // ingress-nginx and Traefik also match `/admin.php` with `/admin`.
        if is_restricted && entry.path_type == "ImplementationSpecific" && !value.is_empty() && !value.ends_with('/') {
            let (path, _) = restricted_paths::string_prefix(value);
            self.add_route(host, Route { matches: Match { path, ..Match::default() }, ..route }, rank);
        }
    }

    fn add_route(&mut self, host: &Host, route: Route, rank: PathRank) {
        let candidate = Candidate::new(&self.owner.source, route, Tier::Rule, rank, self.routes.len());
        self.routes.push((host.clone(), candidate));
    }

    /// A route that cannot be served keeps its match, so that its requests do not reach a broader route.
    fn route(&self, path: PathMatch, backend: Backend) -> Route {
        let matches = Match { path, ..Match::default() };
        if !self.annotations.unenforceable.is_empty() {
            return table::forbidden(matches);
        }
        let source_filters = self.annotations.source_filters.clone();
        Route { matches, source_filters, backends: vec![backend], ..Route::default() }
    }

    fn add_certificates(&mut self, spec: &IngressSpec, references: &References<'a>, output: &mut Translation) {
        for entry in spec.tls.iter().flatten() {
            let mut hosts: Vec<Host> = entry.hosts.iter().flatten().map(|name| hosts::of_ingress(name)).collect();
            if hosts.is_empty() {
                hosts.extend(self.hosts.iter().cloned());
            }
            self.tls_hosts.extend(hosts.iter().cloned());

            let Some(name) = entry.secret_name.as_deref().filter(|name| !name.is_empty()) else {
                self.hosts_without_secret.extend(hosts);
                continue;
            };
            match references.certificate(&Key::new(self.owner.source.namespace(), name)) {
                Ok(certificate) => self.certificates.extend(hosts.into_iter().map(|host| (host, certificate))),
                Err(message) => output.warn(&self.owner.source, Problem::new("InvalidCertificate", message)),
            }
        }
    }

    fn add_default_backend(&mut self, backend: &IngressBackend, references: &References<'_>, output: &mut Translation) {
        let route = self.route(PathMatch::default(), self.backend(backend, references, output));
        let rank = PathRank::of(&route.matches.path);
        let candidate = |tier| Candidate::new(&self.owner.source, route.clone(), tier, rank, 0);

        let for_own_hosts = candidate(Tier::DefaultBackend);
        self.routes.extend(self.hosts.iter().map(|host| (host.clone(), for_own_hosts.clone())));
        if self.hosts.insert(Host::Any) {
            self.routes.push((Host::Any, candidate(Tier::LastResort)));
        }
    }

    /// An invalid backend keeps its route, so that its requests fail instead of reaching a shorter path's backend.
    fn backend(&self, backend: &IngressBackend, references: &References<'_>, output: &mut Translation) -> Backend {
        let source = &self.owner.source;
        let Some(service) = &backend.service else {
            output.warn(source, Problem::new("UnsupportedBackend", "resource backends are not supported"));
            return Backend::new(1, None);
        };

        let key = Key::new(source.namespace(), &service.name);
        let port = service.port.clone().unwrap_or_default();
        let port = match port.name.filter(|name| !name.is_empty()) {
            Some(name) => ServicePort::Name(name),
            None => ServicePort::Number(port.number.and_then(|number| number.try_into().ok()).unwrap_or_default()),
        };

        if let Some(problem) = references.service_restriction(&key) {
            output.warn(source, problem);
            return Backend::new(1, None);
        }

        let protocol = references.backend_protocol(&key, &port).unwrap_or_else(|error| {
            let problem = match error {
                BackendError::NoService(_) | BackendError::NoPort(..) => {
                    Problem::new("BackendNotFound", error.to_string())
                }
                BackendError::ExternalName(_) => Problem::new("UnsupportedBackend", error.to_string()),
                BackendError::AppProtocol(..) => {
                    Problem::new("UnsupportedProtocol", format!("{error}; using HTTP/1.1"))
                }
            };
            output.warn(source, problem);
            BackendProtocol::Http
        });
        Backend::new(1, Some(ServiceBackend { namespace: key.namespace, name: key.name, port, protocol }))
    }

    /// Claims both ports even without TLS, so that no other object receives the HTTPS requests for a host.
    pub fn claims(&self) -> impl Iterator<Item = Claim<'_>> {
        let owner = &self.owner;
        let on_both = move |host| PORTS.map(|(port, protocol)| Claim { owner, port, protocol, host, route: None });
        self.hosts.iter().flat_map(on_both)
    }

    /// Lists the nodes that serve `ports`, which are those on which the Ingress has a host.
    pub fn update_status(&self, snapshot: &Snapshot, ports: &BTreeSet<u16>, output: &mut Translation) {
        for message in ports.iter().filter_map(|port| addresses::bind_failure(snapshot, *port)) {
            output.warn(&self.owner.source, Problem::new("PortUnavailable", message));
        }

        let entries = addresses::serving(snapshot, ports).into_iter().map(|(ip, node)| {
            let host_ports = ports.iter().filter_map(|port| node.status.host_port(*port));
            let host_ports: Vec<Value> = host_ports.map(|port| json!({"port": port, "protocol": "TCP"})).collect();
            json!({"ip": ip, "ports": host_ports})
        });
        output.writes.extend(status_write(self.object, entries.collect()));
    }
}

fn claimed_hosts(spec: &IngressSpec) -> BTreeSet<Host> {
    let rules = spec.rules.iter().flatten();
    let mut claimed: BTreeSet<Host> =
        rules.map(|rule| hosts::of_ingress(rule.host.as_deref().unwrap_or_default())).collect();

    // A wildcard in `spec.tls` that covers a rule only describes the certificate. Several namespaces commonly have a
    // copy of one wildcard certificate, and none of them should reserve the whole domain.
    let covering_rules: BTreeSet<Host> = claimed.iter().flat_map(hosts::covering).collect();
    let tls_hosts = spec.tls.iter().flatten().flat_map(|entry| entry.hosts.iter().flatten());
    claimed.extend(tls_hosts.map(|name| hosts::of_ingress(name)).filter(|host| !covering_rules.contains(host)));

    if claimed.is_empty() {
        claimed.insert(Host::Any);
    }
    claimed
}

fn status_write(object: &api::Ingress, entries: Vec<Value>) -> Option<Write> {
    if items(&json!(object.status)["loadBalancer"]["ingress"]) == entries {
        return None;
    }
    let entries = Some(entries).filter(|entries| !entries.is_empty());
    Some(Write::patch_status(object, json!({"loadBalancer": {"ingress": entries}})))
}
