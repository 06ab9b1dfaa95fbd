//! Merges canary Ingresses into the routes of their main Ingresses.
//!
//! A canary contributes only a backend. Everything else, including all restrictions, is that of the main Ingress.

use std::collections::BTreeSet;

use ingress_config::{Backend, Host, PathMatch};

use super::{Ingress, PORTS, rules::Rule};
use crate::{
    annotations::nginx::Canary,
    translate::{
        Problem, Translation, hosts,
        table::{HostSelector, Table, Tier},
    },
};

/// `ingresses` are oldest first. A canary is left without routes, and with only the hosts on which it gets requests.
pub fn merge_all(ingresses: &mut [Ingress<'_>], table: &mut Table, output: &mut Translation) {
    let mut divided = BTreeSet::new();
    for index in 0..ingresses.len() {
        let Some(policy) = ingresses[index].options.canary.clone() else { continue };
        let rules = std::mem::take(&mut ingresses[index].rules);
        ingresses[index].hosts.clear();

        // Without a main Ingress, the requests of a restricted path would reach a broader route.
        for (position, rule) in rules.iter().enumerate().filter(|(_, rule)| rule.written_path.is_some()) {
            let placeholder = ingresses[index].candidate(position, rule, rule.route.clone()).placeholder();
            for (port, _) in PORTS {
                table.add_dropped(Some(port.into()), HostSelector::Host(rule.host.clone()), &placeholder);
            }
        }

        for rule in rules.into_iter().filter(|rule| !rule.route.backends.is_empty()) {
            let main = find_main(ingresses, &ingresses[index], &rule);
            let is_first = |main: &_| !divided.contains(main);
            match main.and_then(|main| Some(main).filter(is_first).ok_or("has an older canary")) {
                Ok((main, position)) => {
                    divided.insert((main, position));
                    ingresses[main].divide(position, &rule, &policy);
                    ingresses[index].hosts.insert(rule.host);
                }
                // These rules are additions to those that the user wrote.
                Err(_) if rule.written_path.is_none() && rule.tier != Tier::DefaultBackend => {}
                Err(cause) => {
                    let message = format!("the canary gets no requests, because {} {cause}", describe(&rule));
                    output.warn(&ingresses[index].owner.source, Problem::new("CanaryIgnored", message));
                }
            }
        }
    }
}

/// Returns the indices of the Ingress and of its rule that has the same match as a canary's `rule`.
fn find_main(ingresses: &[Ingress<'_>], canary: &Ingress<'_>, rule: &Rule) -> Result<(usize, usize), &'static str> {
    let mains = || {
        let is_main = |ingress: &Ingress<'_>| ingress.is_main() && ingress.namespace() == canary.namespace();
        ingresses.iter().enumerate().filter(move |(_, ingress)| is_main(ingress))
    };
    let is_peer = |other: &Rule| other.host == rule.host && other.tier == rule.tier;
    // Only the main Ingress's annotations decide how a path is read.
    let is_same = |other: &Rule| match other.route.matches.path {
        PathMatch::Regex(_) if rule.written_path.is_some() => other.written_path == rule.written_path,
        _ => other.route.matches == rule.route.matches,
    };

    let (index, position) = mains()
        .find_map(|(index, ingress)| Some((index, ingress.rules.iter().position(|it| is_peer(it) && is_same(it))?)))
        .ok_or("has no main Ingress in this namespace")?;
    let main = &ingresses[index];
    let route = &main.rules[position].route;

    let mut other_rules = mains().filter(|(other, _)| *other != index).flat_map(|(_, ingress)| &ingress.rules);
    if other_rules.any(|other| is_peer(other) && other.route.matches == route.matches) {
        // Routes with a header condition would outrank the other Ingress's route, and so bypass its restrictions.
        return Err("is in several other Ingresses");
    }
    if route.backends.is_empty() {
        return Err("is not forwarded by the main Ingress");
    }
    if !enforces_restrictions_of(main, canary) {
        return Err("lacks the canary's access restrictions in the main Ingress");
    }
    Ok((index, position))
}

/// Tools such as Flagger copy the main Ingress's annotations, so a canary may have restrictions that are the same.
fn enforces_restrictions_of(main: &Ingress<'_>, canary: &Ingress<'_>) -> bool {
    fn covers<T: PartialEq>(main: Option<&T>, canary: Option<&T>) -> bool {
        canary.is_none() || canary == main
    }

    let main_route = &main.options.route;
    let canary_route = &canary.options.route;
    canary.annotations.source_filters.iter().all(|filter| main.annotations.source_filters.contains(filter))
        && main.annotations.protocols.iter().all(|protocol| canary.allows(*protocol))
        && covers(main_route.basic_auth.as_ref(), canary_route.basic_auth.as_ref())
        && covers(main_route.external_auth.as_ref(), canary_route.external_auth.as_ref())
        && covers(main.options.client_validation.as_ref(), canary.options.client_validation.as_ref())
}

fn describe(rule: &Rule) -> String {
    let subject = rule.written_path.as_ref().map_or("the default backend".to_owned(), |path| format!("path {path}"));
    if rule.host == Host::Any { subject } else { format!("{subject} of {}", hosts::describe(&rule.host)) }
}

impl Ingress<'_> {
    /// Sends a share of the requests of the rule at `position` to the backend of `canary`.
    fn divide(&mut self, position: usize, canary: &Rule, policy: &Canary) {
        let original = self.rules[position].clone();
        let service = |rule: &Rule| rule.route.backends.first().and_then(|backend| backend.service.clone());
        let main_backend = Backend::new(1, service(&original));
        let canary_backend = self.backend(1, service(canary));

        for (condition, is_canary) in &policy.overrides {
            let mut rule = original.clone();
            rule.route.matches.headers.push(condition.clone());
            rule.route.backends = vec![if *is_canary { canary_backend.clone() } else { main_backend.clone() }];
            self.rules.push(rule);
        }

        let shares = [(policy.main_weight, main_backend), (policy.weight, canary_backend)];
        let shares = shares.into_iter().filter(|(weight, _)| *weight > 0);
        self.rules[position].route.backends = shares.map(|(weight, backend)| Backend { weight, ..backend }).collect();
    }
}
