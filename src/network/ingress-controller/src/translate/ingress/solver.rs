//! Serves the HTTP-01 challenges of cert-manager.
//!
//! A solver Ingress may be in another namespace than the host's owner. Whoever serves a challenge can obtain a
//! certificate for the host, so the owner has to list that namespace. The route is also unusable for anything else: it
//! takes one path on port 80, sees no credentials, and its responses are plain text.

use std::collections::{BTreeMap, BTreeSet};

use ingress_config::{
    Backend, Header, HeaderModifier, Host, Match, PathMatch, Protocol, Route, ServiceBackend, secret,
};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, IngressRule};
use kube::ResourceExt;

use super::{HTTPS_PORT, Ingress, rule_host};
use crate::translate::{Problem, Translation, acme, claims::Claims, hosts};

const PORT: u16 = 80;
const CHALLENGE_DIRECTORY: &str = "/.well-known/acme-challenge";
const SOLVER_LABEL: &str = "acme.cert-manager.io/http01-solver";
/// Identifies a path that cert-manager has added to an existing Ingress.
const SOLVER_SERVICE_PREFIX: &str = "cm-acme-http-solver-";
/// On a host's owner, a comma-separated list of the other namespaces whose solvers are served, or `*`.
const NAMESPACES_ANNOTATION: &str = "coracle.dev/acme-solver-namespaces";
/// Tokens have 43 characters in practice.
const MAX_TOKEN_BYTES: usize = 128;
const MAX_CHALLENGES_PER_HOST: usize = 16;

/// Whether a path is the directory of challenges, or is in it.
pub fn is_acme_path(path: &str) -> bool {
    path.strip_prefix(CHALLENGE_DIRECTORY).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the path if it is that of one challenge (RFC 8555, section 8.3).
fn challenge_path(entry: &HTTPIngressPath) -> Option<&str> {
    let path = entry.path.as_deref()?;
    let token = path.strip_prefix(CHALLENGE_DIRECTORY)?.strip_prefix('/')?;
    let is_base64 = token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (is_base64 && (1..=MAX_TOKEN_BYTES).contains(&token.len())).then_some(path)
}

/// Whether an Ingress has cert-manager's label, and nothing but challenges of named hosts.
pub(super) fn is_solver(ingress: &Ingress<'_>) -> bool {
    let has_only_challenges = |rule: &IngressRule| {
        let paths = rule.http.as_ref().map(|http| &http.paths[..]).unwrap_or_default();
        matches!(rule_host(rule), Host::Exact(_))
            && !paths.is_empty()
            && paths.iter().all(|entry| challenge_path(entry).is_some())
    };

    let rules = ingress.spec.rules.as_deref().unwrap_or_default();
    ingress.object.labels().get(SOLVER_LABEL).is_some_and(|value| value == "true")
        && !rules.is_empty()
        && rules.iter().all(has_only_challenges)
        && ingress.spec.default_backend.is_none()
        && !ingress.annotations.is_blocked()
        && !ingress.options.authenticates()
}

/// Returns the route for a path that is a challenge of cert-manager. It ignores all annotations but source filters.
pub(super) fn challenge_route(
    ingress: &Ingress<'_>,
    host: &Host,
    entry: &HTTPIngressPath,
    service: Option<&ServiceBackend>,
) -> Option<Route> {
    let path = challenge_path(entry)?;
    let is_inline = service.is_some_and(|service| service.name.starts_with(SOLVER_SERVICE_PREFIX))
        && matches!(host, Host::Exact(_))
        && !ingress.annotations.is_blocked();
    if !ingress.is_solver && !is_inline {
        return None;
    }

    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let header = |(name, value): (&str, &str)| Header { name: name.to_owned(), value: value.to_owned() };
    let inert = [("Content-Type", "text/plain"), ("X-Content-Type-Options", "nosniff"), ("Cache-Control", "no-store")];
    Some(Route {
        matches: Match { path: PathMatch::Exact(path.to_owned()), method: Some("GET".to_owned()), ..Match::default() },
        source_filters: ingress.annotations.source_filters.clone(),
        request_headers: HeaderModifier { remove: names(&["Authorization", "Cookie"]), ..HeaderModifier::default() },
        response_headers: HeaderModifier {
            remove: names(&["Alt-Svc", "Clear-Site-Data", "Location", "Refresh", "Set-Cookie", "WWW-Authenticate"]),
            set: inert.map(header).into(),
            ..HeaderModifier::default()
        },
        backends: vec![Backend::new(1, service.cloned())],
        ..Route::default()
    })
}

/// Adds the challenges of all Ingresses to the finished virtual hosts, and port 80 to the `ports` of those Ingresses.
pub fn add_all(ingresses: &[Ingress<'_>], claims: &Claims<'_>, ports: &mut [BTreeSet<u16>], output: &mut Translation) {
    let mut by_host = BTreeMap::<&Host, Vec<(usize, &Route)>>::new();
    for (index, ingress) in ingresses.iter().enumerate() {
        for (host, route) in &ingress.challenges {
            if ingress.is_solver || claims.is_granted(&ingress.owner, PORT, host) {
                by_host.entry(host).or_default().push((index, route));
            }
        }
    }

    for (host, mut challenges) in by_host {
        let mut patterns = hosts::covering(host).filter(|pattern| *pattern != Host::Any);
        let holder = patterns.find_map(|pattern| claims.holder(PORT, &pattern).or(claims.holder(HTTPS_PORT, &pattern)));
        let outranked_by = |index: usize| holder.filter(|holder| !holder.admits(ingresses[index].namespace()));
        // Other namespaces must not use up the owner's share.
        challenges.sort_by_key(|(index, _)| outranked_by(*index).is_some());

        let mut served = 0;
        for (index, route) in challenges {
            let source = &ingresses[index].owner.source;
            let result = match outranked_by(index) {
                _ if served == MAX_CHALLENGES_PER_HOST => Err(format!("it has {served} other challenges")),
                Some(owner) if owner.is_gateway() => Err(format!("it belongs to {}", owner.source)),
                Some(owner) => check_foreign(ingresses, owner.source.namespace(), host, source.namespace(), route),
                None => Ok(()),
            };

            if let Err(cause) = result.and_then(|()| insert(host, route, output)) {
                let message = format!("the challenge for {} is not served, because {cause}", hosts::describe(host));
                output.warn(source, Problem::new("ChallengeRejected", message));
                continue;
            }
            served += 1;
            ports[index].insert(PORT);
        }
    }
}

/// Checks the challenge of a `namespace` that does not own the host. One of the owner's Ingresses for it must list the
/// namespace, and none may have a list without it.
fn check_foreign(
    ingresses: &[Ingress<'_>],
    owner: &str,
    host: &Host,
    namespace: &str,
    route: &Route,
) -> Result<(), String> {
    let mut services = route.backends.iter().filter_map(|backend| backend.service.as_ref());
    if services.any(|service| service.external_name.is_some()) {
        return Err("its backend is outside the cluster".to_owned());
    }

    let has_host = |ingress: &&Ingress<'_>| {
        ingress.namespace() == owner && hosts::covering(host).any(|pattern| ingress.hosts.contains(&pattern))
    };
    let lists = ingresses.iter().filter(has_host).filter_map(|it| it.object.annotations().get(NAMESPACES_ANNOTATION));
    let mut lists = lists.peekable();
    let has_namespace = |list: &String| list.split(',').any(|entry| ["*", namespace].contains(&entry.trim()));
    if lists.peek().is_some() && lists.all(has_namespace) {
        return Ok(());
    }
    Err(format!(
        "the annotation {NAMESPACES_ANNOTATION} of its Ingress in namespace {owner} does not list namespace {namespace}"
    ))
}

/// Puts a challenge before all other routes of its host.
fn insert(host: &Host, route: &Route, output: &mut Translation) -> Result<(), String> {
    let mut on_port = output.virtual_hosts.iter().filter(|it| it.gateway.is_none() && it.port == PORT);
    if on_port.any(|it| !it.protocol.can_share_port(Protocol::Http)) {
        return Err(format!("port {PORT} is used with another protocol than HTTP"));
    }

    let virtual_host = acme::exact_virtual_host(&mut output.virtual_hosts, None, host);
    let has_same_path = |other: &Route| match (&other.matches.path, &route.matches.path) {
        (PathMatch::Exact(one) | PathMatch::Prefix(one), PathMatch::Exact(path)) => one == path,
        _ => false,
    };
    if virtual_host.routes.iter().any(has_same_path) {
        return Err("another route has its path".to_owned());
    }

    virtual_host.routes.insert(0, route.clone());
    if let Err(error) = secret::encode(virtual_host) {
        virtual_host.routes.remove(0);
        return Err(error.to_string());
    }
    Ok(())
}
