//! Validates Ingresses on their own, and computes their status.

mod canary;
#[cfg(test)]
mod fuzz;
mod lookahead;
mod resolver;
mod rules;
pub mod solver;

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use api_client::ObjectKey;
use ingress_config::{Certificate, Host, Protocol, Route};
use k8s_openapi::api::networking::v1::{self as api, IngressRule, IngressSpec};
use kube::ResourceExt;
use serde_json::{Value, json};

use self::resolver::IngressResolver;
pub use self::rules::Rule;
use super::{
    Dependency, Problem, Translation, acme, addresses,
    claims::{Claim, Owner},
    fallback, hosts,
    ingress_classes::IngressClasses,
    references::References,
    table::{Candidate, HostSelector, Protection, Table, Tier},
    traefik,
};
use crate::{
    acme::Subject,
    annotations::{
        Annotations,
        nginx::{Options, Url},
    },
    api::items,
    snapshot::{Snapshot, manages_field},
    writes::Write,
};

pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;
pub const PORTS: [(u16, Protocol); 2] = [(HTTP_PORT, Protocol::Http), (HTTPS_PORT, Protocol::Https)];

/// With one of these, cert-manager creates the Secrets that `spec.tls` names.
const ISSUER_ANNOTATIONS: [&str; 2] = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];

/// `coracle run` sets this label on the Ingress of an app.
const APP_LABEL: &str = "coracle.dev/app";

/// An Ingress that belongs to this controller.
pub struct Ingress<'a> {
    object: &'a api::Ingress,
    spec: &'a IngressSpec,
    pub owner: Owner,
    annotations: Annotations<'a>,
    pub options: Options,
    /// Whether it only serves challenges of cert-manager.
    is_solver: bool,
    is_for_traefik: bool,
    has_traefik_alias: bool,
    has_string_prefixes: bool,
    /// The hosts that the Ingress claims.
    pub hosts: BTreeSet<Host>,
    /// Those of `hosts` that come from `server-alias`, each with the host whose routes it serves.
    pub aliases: Vec<(Host, Host)>,
    pub rules: Vec<Rule>,
    /// The routes for cert-manager's challenges, which are not among `rules`.
    challenges: Vec<(Host, Route)>,
    pub certificates: Vec<(Host, &'a Certificate)>,
    /// The hosts of the entries of `spec.tls`, valid or not.
    pub tls_hosts: BTreeSet<Host>,
    /// The hosts of the entries whose Secret cert-manager provides.
    pub cert_manager_hosts: BTreeSet<Host>,
}

/// Returns this controller's Ingresses, oldest first, and withdraws its status from the others. The routes of those
/// that no controller serves are added to `table` as dropped.
pub fn compile_all<'a>(
    snapshot: &'a Snapshot,
    classes: &IngressClasses<'_>,
    references: &References<'a>,
    table: &mut Table,
    output: &mut Translation,
) -> Vec<Ingress<'a>> {
    let mut objects = Vec::new();
    let mut orphans = Vec::new();
    for object in snapshot.ingresses.values() {
        if let Some(spec) = object.spec.as_ref().filter(|_| classes.contains(object)) {
            objects.push((&**object, spec));
            continue;
        }
        if let Some(spec) = object.spec.as_ref().filter(|_| classes.is_orphan(object)) {
            orphans.push((&**object, spec));
        }
        if manages_field(&object.metadata, "/f:status/f:loadBalancer/f:ingress") {
            output.writes.extend(status_write(object, Vec::new()));
        }
    }

    let mut served_hosts = BTreeSet::new();
    for (object, spec) in &objects {
        let namespace = object.namespace().unwrap_or_default();
        served_hosts.extend(spec.rules.iter().flatten().map(|rule| (namespace.clone(), rule_host(rule))));
    }
    let new = |(object, spec)| Ingress::new(object, spec, classes, &served_hosts, references);
    let mut ingresses: Vec<_> = objects.into_iter().map(new).collect();
    ingresses.sort_by(|one, other| one.owner.source.cmp(&other.owner.source));

    let regex_hosts = regex_hosts(&ingresses);
    for ingress in &mut ingresses {
        let references = &references.for_source(&ingress.owner.source);
        let own_hosts = regex_hosts.get(ingress.namespace());
        let uses_regex = |host: &Host| own_hosts.and_then(|hosts| hosts.get(host)).copied();
        if ingress.is_main() {
            ingress.add_aliases(|host| uses_regex(host).is_some(), output);
            ingress.add_certificates(references, output);
        }
        ingress.add_rules(|host| uses_regex(host) == Some(true), references, output);
        if ingress.is_main() {
            ingress.add_www_redirects(|host| uses_regex(host).is_some());
        }
        ingress.report_annotations(output);
    }
    canary::merge_all(&mut ingresses, table, output);

    for mut orphan in orphans.into_iter().map(new) {
        let own_hosts = regex_hosts.get(orphan.namespace());
        let uses_regex = |host: &Host| own_hosts.and_then(|hosts| hosts.get(host)) == Some(&true);
        // Its other problems are reported once it has a class.
        orphan.add_rules(uses_regex, &references.for_source(&orphan.owner.source), &mut Translation::default());
        for (port, _) in PORTS {
            orphan.drop_rules(port, |_| true, table);
        }
    }
    ingresses
}

/// Returns the hosts that each namespace has rules for, with whether their paths are regular expressions. As in
/// ingress-nginx, one Ingress turns those on for its whole host, but here not for other namespaces.
fn regex_hosts(ingresses: &[Ingress<'_>]) -> BTreeMap<String, BTreeMap<Host, bool>> {
    let mut namespaces = BTreeMap::<String, BTreeMap<Host, bool>>::new();
    for ingress in ingresses.iter().filter(|ingress| ingress.is_main()) {
        let hosts = namespaces.entry(ingress.namespace().to_owned()).or_default();
        for rule in ingress.spec.rules.iter().flatten() {
            let mut paths = rule.http.iter().flat_map(|http| &http.paths);
            let uses_regex = paths.any(|entry| ingress.uses_regex(entry.path.as_deref().unwrap_or_default()));
            *hosts.entry(rule_host(rule)).or_default() |= uses_regex && !ingress.is_blocked();
        }
    }
    namespaces
}

fn rule_host(rule: &IngressRule) -> Host {
    hosts::of_ingress(rule.host.as_deref().unwrap_or_default())
}

impl Problem {
    pub(super) fn ignored_alias(alias: &Host, cause: &str) -> Self {
        Self::new(
            "UnsupportedAnnotation",
            format!("server-alias has no effect on {}, because {cause}", hosts::describe(alias)),
        )
    }

    fn invalid_annotation(cause: &str) -> Self {
        Self::new("InvalidAnnotation", format!("requests are rejected, because {cause}"))
    }
}

impl<'a> Ingress<'a> {
    /// Compiles the annotations. The rules depend on those of other Ingresses, and are added later.
    fn new(
        object: &'a api::Ingress,
        spec: &'a IngressSpec,
        classes: &IngressClasses<'_>,
        served_hosts: &BTreeSet<(String, Host)>,
        references: &References<'a>,
    ) -> Self {
        let owner = Owner::of(object);
        let references = &references.for_source(&owner.source);
        let resolver = IngressResolver { source: &owner.source, references, served_hosts };
        let (annotations, options) =
            Annotations::of_ingress(object.annotations(), &resolver, classes.has_nginx_defaults(object));

        let mut ingress = Self {
            object,
            spec,
            owner,
            annotations,
            options,
            is_solver: false,
            is_for_traefik: classes.is_for_traefik(object),
            has_traefik_alias: classes.has_traefik_alias(object),
            has_string_prefixes: classes.has_string_prefixes(object),
            hosts: claimed_hosts(spec),
            aliases: Vec::new(),
            rules: Vec::new(),
            challenges: Vec::new(),
            certificates: Vec::new(),
            tls_hosts: BTreeSet::new(),
            cert_manager_hosts: BTreeSet::new(),
        };
        ingress.record_hosts(references);
        if solver::is_solver(&ingress) {
            ingress.is_solver = true;
            ingress.hosts.clear();
            ingress.options = Options::default();
        }
        if references.settings().https_redirect {
            ingress.authenticate_over_https();
        }
        ingress
    }

    /// Records every host that the Ingress names, whether or not it gets to claim the host.
    fn record_hosts(&self, references: &References<'_>) {
        let mut named = self.hosts.clone();
        let tls_hosts = self.spec.tls.iter().flatten().flat_map(|entry| entry.hosts.iter().flatten());
        named.extend(tls_hosts.chain(&self.options.server_aliases).map(|name| hosts::of_ingress(name)));
        named.extend(self.spec.default_backend.as_ref().map(|_| Host::Any));
        for host in self.hosts.iter().filter(|_| self.options.redirects_www) {
            if let Host::Exact(name) = host {
                named.insert(rules::www_alias(name));
            }
        }

        for host in named {
            if acme::is_enabled(references) {
                let subject = Subject { namespace: self.namespace().to_owned(), host: host.to_string() };
                references.record(Dependency::AcmeRecord(subject.key()));
            }
            references.record(Dependency::Host(host));
        }
    }

    /// Moves the subrequests for one of the proxy's own hosts away from port 80, where they would be redirected.
    fn authenticate_over_https(&mut self) {
        if let Some(auth) = self.options.route.external_auth.as_mut().filter(|auth| auth.backend.is_none())
            && let Some(Url { scheme: Some("http"), host, port: None | Some(HTTP_PORT), rest }) = Url::parse(&auth.url)
        {
            auth.url = format!("https://{}{rest}", host.as_deref().unwrap_or("$host"));
        }
    }

    fn is_app(&self) -> bool {
        self.object.labels().contains_key(APP_LABEL)
    }

    /// Whether its hosts redirect to HTTPS by default. The URL of an app has that scheme.
    pub fn prefers_https(&self) -> bool {
        self.is_app() && !self.options.https.is_redirect_disabled
    }

    /// Whether all its hosts need a certificate, even those that `spec.tls` does not list.
    pub fn needs_tls(&self) -> bool {
        self.is_app() || self.allows(Protocol::Https) && !self.allows(Protocol::Http)
    }

    pub fn namespace(&self) -> &str {
        self.owner.source.namespace()
    }

    /// Whether the Ingress configures its hosts, unlike a canary or a solver.
    pub fn is_main(&self) -> bool {
        !self.is_solver && self.options.canary.is_none()
    }

    /// Whether the annotations keep all routes from being served.
    pub fn is_blocked(&self) -> bool {
        self.annotations.is_blocked()
    }

    /// Whether some clients of a served protocol are meant to be rejected.
    pub fn restricts_clients(&self) -> bool {
        let Annotations { source_filters, unenforceable, .. } = &self.annotations;
        !source_filters.is_empty() || !unenforceable.is_empty() || self.options.authenticates()
    }

    /// Whether the annotations allow the routes on the port with this protocol.
    pub fn allows(&self, protocol: Protocol) -> bool {
        self.annotations.protocols.contains(&protocol)
    }

    /// Returns the candidate for the rule at `position`, with `route` in place of the rule's own.
    pub fn candidate(&self, position: usize, rule: &Rule, route: Route) -> Rc<Candidate> {
        let protection = Protection {
            is_restricted: self.restricts_clients(),
            is_for_traefik: self.is_for_traefik,
            traefik_priority: rule.traefik_priority,
            yields_from: rule.yields_from,
        };
        Candidate::with_protection(&self.owner.source, route, rule.tier, rule.rank, position, protection)
    }

    /// Records that the rules for the selected hosts are not served on a port.
    pub fn drop_rules(&self, port: u16, is_selected: impl Fn(&Host) -> bool, table: &mut Table) {
        for (position, rule) in self.rules.iter().enumerate() {
            if rule.tier == Tier::LastResort || !is_selected(&rule.host) {
                continue;
            }

            let mut candidate = self.candidate(position, rule, rule.route.clone());
            // A route does not show that its host requires client certificates.
            if self.options.client_validation.is_some() && rule.route.redirect.is_none() {
                candidate = candidate.forbidden();
            }
            table.add_dropped(Some(port.into()), HostSelector::Host(rule.host.clone()), &candidate);
        }
    }

    fn report_annotations(&self, output: &mut Translation) {
        let Annotations { unenforceable, invalid, ignored, .. } = &self.annotations;
        if !unenforceable.is_empty() {
            output.warn(&self.owner.source, Problem::restriction(&unenforceable.join("; ")));
        }
        if !invalid.is_empty() {
            output.warn(&self.owner.source, Problem::invalid_annotation(&invalid.join("; ")));
        }

        let has_effect = |key: &str| {
            self.restricts_clients() && [traefik::PRIORITY_ANNOTATION, traefik::PATH_MATCHER_ANNOTATION].contains(&key)
        };
        let ignored: Vec<&str> = ignored.iter().copied().filter(|key| !has_effect(key)).collect();
        if !ignored.is_empty() {
            let message = format!("annotations of other ingress controllers have no effect: {}", ignored.join(", "));
            output.warn(&self.owner.source, Problem::new("UnsupportedAnnotation", message));
        }
    }

    /// Claims the aliases of the first named host. As in ingress-nginx, a host for which the namespace `has_rules` is no alias.
    fn add_aliases(&mut self, has_rules: impl Fn(&Host) -> bool, output: &mut Translation) {
        let target = self.spec.rules.iter().flatten().map(rule_host).find(|host| *host != Host::Any);
        for alias in self.options.server_aliases.iter().map(|name| hosts::of_ingress(name)) {
            let cause = match &target {
                None => "the Ingress has no rule with a host",
                Some(target) if *target == alias => continue,
                Some(_) if has_rules(&alias) => "it has rules of its own",
                Some(target) => {
                    self.hosts.insert(alias.clone());
                    self.aliases.push((alias, target.clone()));
                    continue;
                }
            };
            output.warn(&self.owner.source, Problem::ignored_alias(&alias, cause));
        }
    }

    fn add_certificates(&mut self, references: &References<'a>, output: &mut Translation) {
        let has_issuer = ISSUER_ANNOTATIONS.iter().any(|key| self.object.annotations().contains_key(*key));
        for entry in self.spec.tls.iter().flatten() {
            let mut hosts: Vec<Host> = entry.hosts.iter().flatten().map(|name| hosts::of_ingress(name)).collect();
            if hosts.is_empty() {
                hosts.extend(self.hosts.iter().cloned());
            }
            self.tls_hosts.extend(hosts.iter().cloned());

            let Some(name) = entry.secret_name.as_deref().filter(|name| !name.is_empty()) else {
                continue;
            };
            if has_issuer {
                self.cert_manager_hosts.extend(hosts.iter().cloned());
            }
            match references.certificate(&ObjectKey::new(self.namespace(), name)) {
                Ok(certificate) => self.certificates.extend(hosts.into_iter().map(|host| (host, certificate))),
                Err(error) => output.warn(&self.owner.source, Problem::new("InvalidCertificate", error.to_string())),
            }
        }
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

        let certificate_error = self.https_port_error(snapshot, ports, output);
        let entries = addresses::serving(snapshot, ports).into_iter().map(|(ip, node)| {
            let host_ports = ports.iter().filter_map(|port| node.status.host_port(*port));
            let mut host_ports: Vec<Value> = host_ports.map(|port| json!({"port": port, "protocol": "TCP"})).collect();
            acme::set_port_error(&mut host_ports, node, certificate_error);
            json!({"ip": ip, "ports": host_ports})
        });
        output.writes.extend(status_write(self.object, entries.collect()));
    }

    fn https_port_error(
        &self,
        snapshot: &Snapshot,
        ports: &BTreeSet<u16>,
        output: &mut Translation,
    ) -> Option<&'static str> {
        if let Some(error) = acme::port_error(snapshot, &self.owner.source, &self.hosts, output) {
            return Some(error);
        }

        let bind_failure = addresses::bind_failure(snapshot, HTTPS_PORT);
        let Some(error) = fallback::port_error(snapshot, &self.hosts, output) else {
            // `coracle run` must not print an HTTP URL while the proxies bind the HTTPS port.
            let is_unbound =
                self.is_app() && ports.contains(&HTTPS_PORT) && !addresses::is_served(snapshot, HTTPS_PORT);
            return is_unbound.then_some(acme::unbound_port_error(bind_failure.is_some()));
        };
        // Without port 80, that port's failure is the one to report.
        if let Some(message) = bind_failure.filter(|_| addresses::is_served(snapshot, HTTP_PORT)) {
            output.warn(&self.owner.source, Problem::new("PortUnavailable", message));
        }
        Some(error)
    }
}

fn claimed_hosts(spec: &IngressSpec) -> BTreeSet<Host> {
    let mut claimed: BTreeSet<Host> = spec.rules.iter().flatten().map(rule_host).collect();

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
