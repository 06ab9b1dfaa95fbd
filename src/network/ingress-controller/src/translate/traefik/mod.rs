//! Keeps the access restrictions of objects that were written for Traefik.
//!
//! IngressRoutes are never served, and Middlewares are not read. A route that may restrict access is recorded as
//! [dropped](Table::add_dropped), so that an Ingress for the same host does not serve its requests instead.

mod rule;

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::names;
use ingress_config::{Match, PathMatch, compile_regex, normalize_path};
use k8s_openapi::api::networking::v1::HTTPIngressPath;
use kube::ResourceExt;
use serde_json::Value;

use self::rule::{HostCondition, PathCondition, Term};
use super::{
    Dependency, Problem, Translation,
    claims::Claims,
    hosts,
    ingress::HTTP_PORT,
    ingress_classes::{IngressClasses, LEGACY_ANNOTATION},
    restricted_paths,
    source::Source,
    table::{self, Candidate, HostSelector, PathRank, Protection, Table, Tier},
};
use crate::{
    api::{items, traefik::IngressRoute},
    settings::TRAEFIK_ALIAS,
    snapshot::Snapshot,
};

pub const PRIORITY_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.priority";
pub const PATH_MATCHER_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.pathmatcher";

/// Returns the priority of the router that Traefik creates for a path of an Ingress.
pub fn ingress_priority(annotations: &BTreeMap<String, String>, host: Option<&str>, entry: &HTTPIngressPath) -> i64 {
    let host = host.filter(|host| !host.is_empty()).map(|host| format!("Host(`{host}`)"));
    let matcher = if entry.path_type == "Exact" { "Path" } else { "PathPrefix" };
    let path = entry.path.as_ref().map(|path| format!("{matcher}(`{path}`)"));
    let rule = host.into_iter().chain(path).collect::<Vec<_>>().join(" && ");

    priority(annotations.get(PRIORITY_ANNOTATION).map_or(Some(0), |value| value.trim().parse().ok()), &rule)
}

/// Zero selects the default, which is the rule's length. An invalid priority is `None`, and outranks all others.
fn priority(explicit: Option<i64>, rule: &str) -> i64 {
    match explicit {
        Some(0) => rule.len().try_into().unwrap_or(i64::MAX),
        other => other.unwrap_or(i64::MAX),
    }
}

/// Matches at least the paths that Traefik's `PathRegexp` does.
pub fn path_regex(pattern: &str) -> (PathMatch, PathRank) {
    // Traefik matches the decoded path, and the proxy the encoded one.
    let is_comparable = pattern.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%');
    let unanchored = format!(".*(?:{pattern}).*");
    let is_usable = is_comparable && compile_regex(pattern).is_ok() && compile_regex(&unanchored).is_ok();
    (PathMatch::Regex(if is_usable { unanchored } else { ".*".to_owned() }), PathRank::Regex)
}

/// With the class alias `traefik`, denies the requests of the restricted IngressRoutes that no other controller serves.
pub fn deny_ingress_routes(
    snapshot: &Snapshot,
    classes: &IngressClasses<'_>,
    claims: &Claims<'_>,
    table: &mut Table,
    output: &mut Translation,
) {
    if !snapshot.settings.has_traefik_alias() {
        return;
    }

    for object in snapshot.ingress_routes.iter().flat_map(|store| store.values()) {
        let annotation = object.annotations().get(LEGACY_ANNOTATION).map(String::as_str);
        let class = object.spec.0["ingressClassName"].as_str().or(annotation).unwrap_or(TRAEFIK_ALIAS);
        if !classes.is_own(TRAEFIK_ALIAS) || classes.is_foreign(class) {
            continue;
        }

        let source = Source::of_served(&**object);
        deny_routes(object, &source, claims, table, output);
    }
}

fn deny_routes(
    object: &IngressRoute,
    source: &Arc<Source>,
    claims: &Claims<'_>,
    table: &mut Table,
    output: &mut Translation,
) {
    let spec = &object.spec.0;
    // Other entry points may stand for any port. Traefik is often configured to redirect all of `web` to `websecure`.
    let port = (items(&spec["entryPoints"]) == ["web"]).then_some(HTTP_PORT.into());
    // TLS options can require client certificates, for all routes of a host.
    let restricts_hosts = is_set(&spec["tls"]["options"]);

    for (index, route) in items(&spec["routes"]).iter().enumerate() {
        let rule = route["match"].as_str().unwrap_or_default();
        if !restricts_hosts && !is_restricted(route, rule) {
            continue;
        }

        let terms = rule::parse(rule);
        let denies_hosts = restricts_hosts || terms.is_err();
        let explicit = if route["priority"].is_null() { Some(0) } else { route["priority"].as_i64() };
        let traefik_priority = Some(if denies_hosts { i64::MAX } else { priority(explicit, rule) });
        let protection = Protection { is_restricted: true, is_for_traefik: true, traefik_priority, yields_from: None };

        for Term { host, path } in terms.unwrap_or_else(|_| rule::salvage_hosts(rule)) {
            let selector = host_selector(host);
            if let HostSelector::Host(host) = &selector {
                output.depend_on(None, Dependency::Host(host.clone()));
                if let Some(holder) = claims.foreign_holder(source.namespace(), HTTP_PORT, host) {
                    let host = hosts::describe(host);
                    let message = format!("the restriction of {host} has no effect on the routes of {}", holder.source);
                    output.warn(source, Problem::new("HostnameConflict", message));
                }
            }

            let (path, rank) = path_match(if denies_hosts { PathCondition::Any } else { path });
            let route = table::forbidden(Match { path, ..Match::default() });
            let candidate = Candidate::with_protection(source, route, Tier::Rule, rank, index, protection);
            table.add_dropped(port, selector, &candidate);
        }
    }
}

/// Any middleware may restrict access. The service `noop@internal` is used to block a path.
fn is_restricted(route: &Value, rule: &str) -> bool {
    let restricts = |service: &Value| is_set(&service["middlewares"]) || service["name"] == "noop@internal";
    is_set(&route["middlewares"])
        || items(&route["services"]).iter().any(restricts)
        || rule.to_ascii_lowercase().contains("clientip(")
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    }
}

fn host_selector(condition: HostCondition) -> HostSelector {
    let pattern = match condition {
        HostCondition::Any => return HostSelector::All,
        HostCondition::Name(name) if name == "*" => return HostSelector::All,
        HostCondition::Name(name) => {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            if names::is_dns1123_subdomain(name.strip_prefix("*.").unwrap_or(&name)).is_empty() {
                return HostSelector::Host(hosts::of_ingress(&name));
            }
            regex::escape(&name)
        }
        HostCondition::Regex(pattern) if is_template(&pattern) => return HostSelector::All,
        HostCondition::Regex(pattern) => format!("(?i).*(?:{pattern}).*"),
    };
    compile_regex(&pattern).map_or(HostSelector::All, HostSelector::Regex)
}

/// Whether a pattern has a placeholder of Traefik 2, such as `{name:[a-z]+}`.
fn is_template(pattern: &str) -> bool {
    pattern.split('{').skip(1).any(|rest| !rest.starts_with(|character: char| character.is_ascii_digit()))
}

fn path_match(condition: PathCondition) -> (PathMatch, PathRank) {
    let prefix = match &condition {
        PathCondition::Any => "/",
        PathCondition::Regex(pattern) => return path_regex(pattern),
        PathCondition::Exact(path) if !path.contains('{') && normalize_path(path).is_some() => {
            return (table::exact(path), PathRank::Exact);
        }
        // A placeholder of Traefik 2 starts with a brace.
        PathCondition::Exact(path) | PathCondition::Prefix(path) => path.split(['{', '%']).next().unwrap_or_default(),
    };
    restricted_paths::blocked_prefix(prefix)
}
