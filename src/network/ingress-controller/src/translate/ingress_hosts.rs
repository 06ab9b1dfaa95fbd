//! Merges Ingresses into virtual hosts.
//!
//! A host falls back to the rules, default backend and certificate of less specific hosts, but only between namespaces
//! that share. Otherwise a rule without a host would intercept every other namespace's requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use ingress_config::{
    Backend, BackendProtocol, Certificate, ClientValidation, Host, Match, Protocol, Redirect, Route, ServiceBackend,
};

use super::{
    Problem, Translation, acme,
    claims::{Claims, Owner},
    fallback::{self, Provider},
    hosts,
    ingress::{HTTP_PORT, HTTPS_PORT, Ingress, PORTS, Rule},
    references::References,
    source::Source,
    table::{self, Candidate, Entry, Origin, PathRank, Table, Tier},
};
use crate::{acme::Subject, annotations::nginx::AppliesTo};

/// The contributions to one port by host. Each is paired with the index of its Ingress, and they are oldest first.
struct Port<'a> {
    number: u16,
    protocol: Protocol,
    ingresses: &'a [Ingress<'a>],
    claims: &'a Claims<'a>,
    members: BTreeMap<&'a Host, Vec<usize>>,
    routes: BTreeMap<&'a Host, Vec<(usize, SharedRule<'a>)>>,
    certificates: BTreeMap<&'a Host, Vec<(usize, &'a Certificate)>>,
}

/// A rule with its candidate for the hosts that do not change it.
struct SharedRule<'a> {
    rule: &'a Rule,
    position: usize,
    candidate: Rc<Candidate>,
}

/// The certificates of a host, and the object that they count against.
struct Certificates<'a> {
    source: &'a Arc<Source>,
    certificates: Vec<&'a Certificate>,
    provider: Provider,
}

/// Adds `ingresses`, which are oldest first, and returns the ports on which each has a host.
pub fn add_all(
    ingresses: &[Ingress<'_>],
    claims: &Claims<'_>,
    references: &References<'_>,
    table: &mut Table,
    output: &mut Translation,
) -> Vec<BTreeSet<u16>> {
    let mut ports = vec![BTreeSet::new(); ingresses.len()];

    // HTTPS comes first, because redirects on port 80 depend on it.
    let https = Port::collect(ingresses, HTTPS_PORT, Protocol::Https, claims, table, output);
    let mut scopes = BTreeMap::new();
    for (&host, members) in &https.members {
        let Some((scope, is_trusted)) = https.add_https_host(host, references, table, output) else { continue };
        scopes.insert(host, scope);
        // Clients take a listed port for a valid certificate.
        for index in members.iter().filter(|_| is_trusted) {
            ports[*index].insert(HTTPS_PORT);
        }
    }
    https.add_default_certificate(references, table);

    let http = Port::collect(ingresses, HTTP_PORT, Protocol::Http, claims, table, output);
    let is_https_available = !acme::is_unavailable(references.snapshot(), HTTPS_PORT);
    for (&host, members) in &http.members {
        http.add_http_host(host, scopes.get(host).copied(), table, output);

        let has_https = is_https_available && scopes.contains_key(host);
        let prefers_https = members.iter().any(|index| ingresses[*index].prefers_https());
        if references.settings().https_redirect || has_https && prefers_https {
            table.entry(HTTP_PORT, Protocol::Http, host).redirect_to_https();
        }
        for index in members {
            ports[*index].insert(HTTP_PORT);
        }
    }
    ports
}

impl<'a> Port<'a> {
    fn collect(
        ingresses: &'a [Ingress<'a>],
        number: u16,
        protocol: Protocol,
        claims: &'a Claims<'a>,
        table: &mut Table,
        output: &mut Translation,
    ) -> Self {
        let mut port = Self {
            number,
            protocol,
            ingresses,
            claims,
            members: BTreeMap::new(),
            routes: BTreeMap::new(),
            certificates: BTreeMap::new(),
        };
        for (index, ingress) in ingresses.iter().enumerate() {
            let conflict = |host| claims.conflict(&ingress.owner, number, host);
            for host in &ingress.hosts {
                match conflict(host) {
                    None => port.members.entry(host).or_default().push(index),
                    Some(_) if protocol == Protocol::Https && ingress.tls_hosts.is_empty() => {}
                    Some(problem) => output.warn(&ingress.owner.source, problem.clone()),
                }
            }

            for (alias, target) in &ingress.aliases {
                if conflict(alias).is_none() && conflict(target).is_none() {
                    table.add_alias(number, alias, target, &ingress.owner.source, output);
                }
            }

            for (position, rule) in ingress.rules.iter().enumerate().filter(|(_, rule)| conflict(&rule.host).is_none())
            {
                let candidate = ingress.candidate(position, rule, rule.route.clone());
                port.routes.entry(&rule.host).or_default().push((index, SharedRule { rule, position, candidate }));
            }
            ingress.drop_rules(number, |host| claims.conflict(&ingress.owner, number, host).is_some(), table);
            for (host, certificate) in ingress.certificates.iter().filter(|(host, _)| conflict(host).is_none()) {
                port.certificates.entry(host).or_default().push((index, *certificate));
            }
        }
        port
    }

    fn holder(&self, host: &Host) -> Option<&'a Owner> {
        self.claims.holder(self.number, host).filter(|_| *host != Host::Any)
    }

    /// Returns the Ingresses that configure a host, oldest claim first.
    fn mains(&self, host: &Host) -> Vec<&'a Ingress<'a>> {
        let members = self.members[host].iter().map(|index| &self.ingresses[*index]);
        let mut mains: Vec<_> = members.filter(|ingress| ingress.is_main()).collect();
        mains.sort_by_cached_key(|ingress| self.claims.number(&ingress.owner.source, self.number, host));
        mains
    }

    /// Returns the narrowest scope that includes the host and whether its certificate is presumably trusted, or `None` if the host
    /// cannot be served.
    fn add_https_host(
        &self,
        host: &Host,
        references: &References<'a>,
        table: &mut Table,
        output: &mut Translation,
    ) -> Option<(AppliesTo, bool)> {
        let mains = self.mains(host);
        if self.add_passthrough(host, &mains, table, output) {
            return Some((AppliesTo::TlsHosts, true));
        }
        let Some(Certificates { source, certificates, provider }) = self.certificates(host, &mains, references, output)
        else {
            report_unserved(&mains, host, references, output);
            return None;
        };

        let scope = match provider {
            _ if is_listed(&mains, host) => AppliesTo::TlsHosts,
            Provider::Own | Provider::LocalCa => AppliesTo::CertifiedHosts,
            // It takes the place of an automatic certificate.
            Provider::CoveringDefault if acme::is_enabled(references) => AppliesTo::CertifiedHosts,
            _ => AppliesTo::AllHosts,
        };

        let entry = table.entry(self.number, self.protocol, host);
        for certificate in certificates {
            entry.add_certificate(source, certificate);
        }
        let validation = client_validation(host, &mains, output).map(|(_, validation)| validation);
        if let Some(validation) = validation {
            entry.set_client_validation(validation.clone());
        }
        self.add_routes(host, scope, validation, entry);

        let is_trusted = match provider {
            Provider::Own | Provider::CoveringDefault => true,
            Provider::LocalCa => scope == AppliesTo::TlsHosts && references.settings().default_certificate.is_some(),
            Provider::Default => scope == AppliesTo::TlsHosts,
        };
        Some((scope, is_trusted))
    }

    /// `https_scope` is from [`Self::add_https_host`].
    fn add_http_host(&self, host: &Host, https_scope: Option<AppliesTo>, table: &mut Table, output: &mut Translation) {
        // A TLS host redirects even without a certificate, or port 80 would take its passwords until it has one.
        let mains = self.mains(host);
        let unserved_scope = if is_listed(&mains, host) { AppliesTo::TlsHosts } else { AppliesTo::AllHosts };
        let entry = table.entry(self.number, self.protocol, host);
        self.add_routes(host, https_scope.unwrap_or(unserved_scope), None, entry);

        // Port 80 would bypass the validation. Where it is optional, a client could forge the headers with its result.
        if let Some((ingress, _)) = client_validation(host, &mains, output) {
            let scheme = Some("https".to_owned());
            let redirect = Redirect { status_code: 308, scheme, hostname: None, port: None, path: None };
            let route = match https_scope {
                Some(_) => Route { redirect: Some(redirect), ..Route::default() },
                None => table::forbidden(Match::default()),
            };
            let candidate =
                Candidate::new(&ingress.owner.source, route, Tier::BlockedHost, PathRank::Exact, usize::MAX);
            entry.add_route(Origin { distance: 0, claim: u64::MAX }, &candidate);
        }
    }

    /// `scope` is the narrowest one that includes the host, and `validation` is what its connections have passed.
    fn add_routes(&self, host: &Host, scope: AppliesTo, validation: Option<&ClientValidation>, entry: &mut Entry) {
        let holder = self.holder(host);
        for (distance, pattern) in hosts::covering(host).enumerate() {
            for (index, rule) in self.routes.get(&pattern).into_iter().flatten() {
                let ingress = &self.ingresses[*index];
                if holder.is_none_or(|holder| holder.admits(ingress.namespace())) {
                    let claim = self.claims.number(&ingress.owner.source, self.number, &pattern);
                    entry.add_route(Origin { distance, claim }, &self.adapt(ingress, rule, scope, validation));
                }
            }
        }
    }

    /// Applies the annotations whose effect depends on the port and the host.
    fn adapt(
        &self,
        ingress: &Ingress<'_>,
        SharedRule { rule, position, candidate }: &SharedRule<'_>,
        scope: AppliesTo,
        validation: Option<&ClientValidation>,
    ) -> Rc<Candidate> {
        // Without any protocol, the routes already reject all requests.
        let is_excluded = !ingress.allows(self.protocol) && PORTS.iter().any(|(_, other)| ingress.allows(*other));
        let required_validation = ingress.options.client_validation.as_ref();
        if is_excluded || required_validation.is_some_and(|required| validation != Some(required)) {
            return candidate.placeholder();
        }

        // Port 80 needs the header only behind a proxy that terminates TLS.
        let https = &ingress.options.https;
        let is_http = self.protocol == Protocol::Http;
        let requires_https = is_http && https.redirect >= scope && !rule.stays_on_http;
        let has_hsts = https.hsts >= if is_http { AppliesTo::AllHosts } else { scope };
        if !(requires_https || has_hsts) || rule.route.is_closed() {
            return candidate.clone();
        }

        let route = Route { requires_https, hsts: has_hsts.then(|| https.hsts_header.clone()), ..rule.route.clone() };
        ingress.candidate(*position, rule, route)
    }

    /// Relays the host's TLS connections to the backend of its shortest path, if an Ingress asks for that.
    fn add_passthrough(
        &self,
        host: &Host,
        mains: &[&Ingress<'_>],
        table: &mut Table,
        output: &mut Translation,
    ) -> bool {
        let is_candidate = |ingress: &&&Ingress<'_>| {
            ingress.options.is_passthrough && !ingress.is_blocked() && ingress.allows(Protocol::Https)
        };
        let Some(ingress) = mains.iter().find(is_candidate) else { return false };
        let source = &ingress.owner.source;
        let rules = ingress.rules.iter().filter(|rule| rule.host == *host && !rule.route.backends.is_empty());
        let rule = rules.filter(|rule| rule.tier != Tier::LastResort).min_by_key(|rule| (rule.tier, rule.rank));
        let Some(Rule { route, .. }) = rule else { return false };

        let is_bypassed = |other: &&&Ingress<'_>| {
            other.owner.source != *source && (other.restricts_clients() || !other.allows(Protocol::Https))
        };
        let obstacle = match mains.iter().find(is_bypassed) {
            Some(other) => Some(format!("it would bypass the restrictions of {}", other.owner.source)),
            None => (*host == Host::Any).then(|| "it needs a rule with a host".to_owned()),
        };
        if let Some(obstacle) = obstacle {
            let message = format!("ssl-passthrough has no effect on {}, because {obstacle}", hosts::describe(host));
            output.warn(source, Problem::new("UnsupportedAnnotation", message));
            return false;
        }

        let as_stream = |backend: &Backend| {
            let plain = |service| ServiceBackend { protocol: BackendProtocol::Http, tls: None, ..service };
            Backend::new(backend.weight, backend.service.clone().map(plain))
        };
        let backends = route.backends.iter().map(as_stream).collect();
        let route = Route { source_filters: route.source_filters.clone(), backends, ..Route::default() };
        let candidate = Candidate::new(source, route, Tier::Rule, PathRank::Exact, 0);
        table
            .entry(self.number, Protocol::TlsPassthrough, host)
            .add_route(Origin { distance: 0, claim: 0 }, &candidate);
        true
    }

    /// Prefers a Secret, then a certificate from ACME, then a [fallback](fallback::certificate).
    fn certificates(
        &self,
        host: &Host,
        mains: &[&'a Ingress<'a>],
        references: &References<'a>,
        output: &mut Translation,
    ) -> Option<Certificates<'a>> {
        let selected = self.select_certificates(host, output);
        if let Some((index, _)) = selected.first() {
            let source = &self.ingresses[*index].owner.source;
            let certificates = selected.into_iter().map(|(_, certificate)| certificate).collect();
            return Some(Certificates { source, certificates, provider: Provider::Own });
        }

        let source = &mains.first()?.owner.source;
        let requester = self.holder(host).map_or(source, |holder| &holder.source);
        if acme::is_enabled(references)
            && !self.awaits_cert_manager(host, mains, references)
            && let Some(certificate) = acme::certificate(references, requester, host, output)
        {
            return Some(Certificates { source, certificates: vec![certificate], provider: Provider::Own });
        }

        // A Gateway that holds the default host has its own certificate there.
        if *host == Host::Any && self.claims.holder(self.number, host).is_some() {
            return None;
        }

        let needs_tls = references.settings().https_redirect
            || acme::is_enabled(references) && matches!(host, Host::Exact(_))
            || mains.iter().any(|ingress| ingress.needs_tls() || lists(&ingress.tls_hosts, host));
        let (certificate, provider) = fallback::certificate(references, requester, host, needs_tls, output)?;
        Some(Certificates { source, certificates: vec![certificate], provider })
    }

    /// Whether cert-manager provides the host's certificate, which may be a wildcard of another Ingress in the namespace.
    fn awaits_cert_manager(&self, host: &Host, mains: &[&Ingress<'_>], references: &References<'_>) -> bool {
        if mains.iter().any(|ingress| lists(&ingress.cert_manager_hosts, host)) {
            return true;
        }

        let Some(holder) = self.holder(host) else { return false };
        let subject = Subject { namespace: holder.source.namespace().to_owned(), host: host.to_string() };
        let has_wildcard = |ingress: &Ingress<'_>| {
            ingress.namespace() == subject.namespace
                && ingress
                    .cert_manager_hosts
                    .iter()
                    .any(|pattern| *pattern != Host::Any && hosts::covers(pattern, host))
        };
        // A certificate that ACME has already issued stays in service until the wildcard exists.
        references.snapshot().acme.certificate(&subject).is_none() && self.ingresses.iter().any(has_wildcard)
    }

    /// Completes the handshakes of unknown server names, while Ingresses use the port.
    fn add_default_certificate(&self, references: &References<'_>, table: &mut Table) {
        let is_taken = self.members.contains_key(&Host::Any) || self.claims.holder(self.number, &Host::Any).is_some();
        if let Some(key) = references.settings().default_certificate.as_ref().filter(|_| !is_taken)
            && let Some(index) = self.members.values().flatten().min()
            && let Ok(certificate) = references.certificate(key)
        {
            let source = &self.ingresses[*index].owner.source;
            table.entry(self.number, self.protocol, &Host::Any).add_certificate(source, certificate);
        }
    }

    /// Returns the certificates of one Ingress, which may have several key types. An Ingress of the host itself is
    /// preferred, then the most specific TLS host, then the oldest claim.
    fn select_certificates(&self, host: &Host, output: &mut Translation) -> Vec<(usize, &'a Certificate)> {
        let ingresses = self.ingresses;
        let holder = self.holder(host);
        let claim_number = |index: usize| self.claims.number(&ingresses[index].owner.source, self.number, host);
        let members = &self.members[host];
        let mut offers = Vec::new();
        for (distance, pattern) in hosts::covering(host).enumerate() {
            for &(index, certificate) in self.certificates.get(&pattern).into_iter().flatten() {
                let is_member = members.binary_search(&index).is_ok();
                if is_member || holder.is_some_and(|holder| ingresses[index].owner.admits(holder.source.namespace())) {
                    offers.push(((!is_member, distance, claim_number(index), index), certificate));
                }
            }
        }

        let Some(best @ (.., winner)) = offers.iter().map(|(rank, _)| *rank).min() else { return Vec::new() };

        let selected = offers.iter().filter(|(rank, _)| *rank == best);
        let selected: Vec<_> = selected.map(|(_, certificate)| (winner, *certificate)).collect();
        for &((is_outsider, .., index), certificate) in &offers {
            let is_rival = !is_outsider && index != winner;
            if is_rival && !selected.contains(&(winner, certificate)) {
                let winner = &ingresses[winner].owner.source;
                let message = format!("{} is served with the certificate of {winner}", hosts::describe(host));
                output.warn(&ingresses[index].owner.source, Problem::new("CertificateConflict", message));
            }
        }
        selected
    }
}

/// Whether one of the Ingresses has the host in `spec.tls`.
fn is_listed(mains: &[&Ingress<'_>], host: &Host) -> bool {
    mains.iter().any(|ingress| lists(&ingress.tls_hosts, host))
}

fn lists(patterns: &BTreeSet<Host>, host: &Host) -> bool {
    hosts::covering(host).any(|pattern| patterns.contains(&pattern))
}

/// Returns the first Ingress of a host that requires client certificates, and warns those whose settings differ. The
/// default host validates none, because all namespaces share it.
fn client_validation<'a>(
    host: &Host,
    mains: &[&'a Ingress<'a>],
    output: &mut Translation,
) -> Option<(&'a Ingress<'a>, &'a ClientValidation)> {
    let requests = mains.iter().filter_map(|ingress| Some((*ingress, ingress.options.client_validation.as_ref()?)));
    let winner = requests.clone().next().filter(|_| *host != Host::Any);

    for (ingress, validation) in requests {
        let cause = match winner {
            Some((_, applied)) if applied == validation => continue,
            Some((winner, _)) => {
                format!("{} has the auth-tls settings of {}", hosts::describe(host), winner.owner.source)
            }
            None => "auth-tls-secret cannot apply to unknown hosts".to_owned(),
        };
        output.warn(&ingress.owner.source, Problem::restriction(&cause));
    }
    winner
}

/// Warns the Ingresses that need HTTPS, for a host without a certificate.
fn report_unserved(mains: &[&Ingress<'_>], host: &Host, references: &References<'_>, output: &mut Translation) {
    if fallback::is_pending(references.snapshot(), host, output) {
        return;
    }

    for ingress in mains {
        let excludes_http = !ingress.allows(Protocol::Http) || ingress.options.client_validation.is_some();
        if ingress.allows(Protocol::Https) && excludes_http {
            let cause = format!("the annotations allow only HTTPS, and {} has no certificate", hosts::describe(host));
            output.warn(&ingress.owner.source, Problem::restriction(&cause));
        }
    }
}
