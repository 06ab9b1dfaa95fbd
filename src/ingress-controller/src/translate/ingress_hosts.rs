//! Merges Ingresses into virtual hosts.
//!
//! A host falls back to the rules, default backend and certificate of less specific hosts, but only between namespaces
//! that share. Otherwise a rule without a host would intercept every other namespace's requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use ingress_config::{Certificate, Host, Protocol};

use super::{
    Problem, Translation,
    claims::{Claims, Owner},
    hosts,
    ingress::{Ingress, PORTS},
    table::{Candidate, Origin, Table},
};

/// The contributions to one port by host. Each is paired with the index of its Ingress, and they are oldest first.
#[derive(Default)]
struct Port<'a> {
    members: BTreeMap<&'a Host, Vec<usize>>,
    routes: BTreeMap<&'a Host, Vec<(usize, Rc<Candidate>)>>,
    certificates: BTreeMap<&'a Host, Vec<(usize, &'a Certificate)>>,
}

/// Adds `ingresses`, which are oldest first, and returns the ports on which each has a host.
pub fn add_all(
    ingresses: &[Ingress<'_>],
    claims: &Claims<'_>,
    table: &mut Table,
    output: &mut Translation,
) -> Vec<BTreeSet<u16>> {
    let mut ports = vec![BTreeSet::new(); ingresses.len()];
    for (number, protocol) in PORTS {
        let port = Port::collect(ingresses, number, protocol, claims, output);
        for (&host, members) in &port.members {
            let holder = claims.holder(number, host).filter(|_| *host != Host::Any);
            let certificates = match protocol {
                Protocol::Http => Vec::new(),
                Protocol::Https => {
                    let claim_number = |index: usize| claims.number(&ingresses[index].owner.source, number, host);
                    port.select_certificates(ingresses, host, holder, claim_number, output)
                }
            };
            if protocol == Protocol::Https && certificates.is_empty() {
                report_unserved(members.iter().map(|index| &ingresses[*index]), host, output);
                continue;
            }

            let entry = table.entry(number, protocol, host);
            for (index, certificate) in certificates {
                entry.add_certificate(&ingresses[index].owner.source, certificate);
            }
            for (distance, pattern) in hosts::covering(host).enumerate() {
                for (index, candidate) in port.routes.get(&pattern).into_iter().flatten() {
                    let source = &ingresses[*index].owner.source;
                    if holder.is_none_or(|holder| holder.admits(source.namespace())) {
                        entry.add_route(Origin { distance, claim: claims.number(source, number, &pattern) }, candidate);
                    }
                }
            }
            for index in members {
                ports[*index].insert(number);
            }
        }
    }
    ports
}

/// Warns the Ingresses that allow only HTTPS, for a host without a certificate.
fn report_unserved<'a, 'b: 'a>(members: impl Iterator<Item = &'a Ingress<'b>>, host: &Host, output: &mut Translation) {
    for ingress in members.filter(|ingress| ingress.allows(Protocol::Https) && !ingress.allows(Protocol::Http)) {
        let cause = format!("the annotations allow only HTTPS, and {} has no certificate", hosts::describe(host));
        output.warn(&ingress.owner.source, Problem::restriction(&cause));
    }
}

impl<'a> Port<'a> {
    fn collect(
        ingresses: &'a [Ingress<'_>],
        number: u16,
        protocol: Protocol,
        claims: &Claims<'_>,
        output: &mut Translation,
    ) -> Self {
        let mut port = Self::default();
        for (index, ingress) in ingresses.iter().enumerate() {
            let conflict = |host| claims.conflict(&ingress.owner, number, host);
            for host in &ingress.hosts {
                match conflict(host) {
                    None => port.members.entry(host).or_default().push(index),
                    Some(_) if protocol == Protocol::Https && ingress.tls_hosts.is_empty() => {}
                    Some(problem) => output.warn(&ingress.owner.source, problem.clone()),
                }
            }

            for (host, candidate) in ingress.routes.iter().filter(|(host, _)| conflict(host).is_none()) {
                // Without any protocol, the routes already reject all requests.
                let is_excluded = !ingress.allows(protocol) && PORTS.iter().any(|(_, other)| ingress.allows(*other));
                let candidate = if is_excluded { candidate.placeholder() } else { candidate.clone() };
                port.routes.entry(host).or_default().push((index, candidate));
            }
            for (host, certificate) in ingress.certificates.iter().filter(|(host, _)| conflict(host).is_none()) {
                port.certificates.entry(host).or_default().push((index, *certificate));
            }
        }
        port
    }

    /// Returns the certificates of one Ingress, which may have several key types. An Ingress of the host itself is
    /// preferred, then the most specific TLS host, then the oldest claim.
    fn select_certificates(
        &self,
        ingresses: &[Ingress<'_>],
        host: &Host,
        holder: Option<&Owner>,
        claim_number: impl Fn(usize) -> u64,
        output: &mut Translation,
    ) -> Vec<(usize, &'a Certificate)> {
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

        let Some(best @ (.., winner)) = offers.iter().map(|(rank, _)| *rank).min() else {
            for ingress in members.iter().map(|index| &ingresses[*index]) {
                if hosts::covering(host).any(|pattern| ingress.hosts_without_secret.contains(&pattern)) {
                    let message = format!("spec.tls has no secretName for {}", hosts::describe(host));
                    output.warn(&ingress.owner.source, Problem::new("InvalidCertificate", message));
                }
            }
            return Vec::new();
        };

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
