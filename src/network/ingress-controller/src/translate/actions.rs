//! Converts the action of a route rule: its filters and backends.

use std::collections::BTreeSet;

use ingress_config::{Backend, Cors, HeaderModifier, PathModifier, Redirect, Route, ServiceBackend, UrlRewrite};

use super::{Problem, backends::Resolver, traffic};
use crate::api::route::{self as api, BackendRef, Filter, Rule};

const HEADER_FILTERS: [&str; 2] = ["RequestHeaderModifier", "ResponseHeaderModifier"];
const EXTENSION_FILTER: &str = "ExtensionRef";
const MIRROR_FILTER: &str = "RequestMirror";
const DEFAULT_CORS_MAX_AGE_SECONDS: u32 = 5;
/// Any other filter may authenticate or authorize requests.
const UNRESTRICTIVE_FILTERS: [&str; 6] =
    ["RequestHeaderModifier", "ResponseHeaderModifier", "RequestRedirect", "URLRewrite", "RequestMirror", "CORS"];

/// Converts a rule into a route that has the default match. An invalid backend makes its share of the requests fail, and an
/// invalid mirror is omitted.
pub fn compile<M>(rule: &Rule<M>, resolver: &mut Resolver<'_>) -> Result<Route, Problem> {
    // References come first, so that they are reported for an invalid rule too.
    let mut services = Vec::new();
    for reference in &rule.backend_refs {
        let service = resolver.resolve(reference);
        let extension = unresolved_extension(&reference.filters);
        services.push(service.filter(|_| extension.is_none()));
        resolver.unresolved.extend(extension);
    }
    let mirrors =
        rule.filters.iter().filter(|filter| filter.r#type == MIRROR_FILTER).map(|filter| &filter.request_mirror);
    let mirrors: Vec<_> = mirrors.map(|mirror| (mirror, resolver.resolve(&mirror.backend_ref))).collect();

    rule.unsupported.check("rule").map_err(Problem::unsupported)?;
    let mut route = convert_filters(&rule.filters)?;
    route.timeouts = traffic::convert_timeouts(&rule.timeouts)?;
    route.retry = rule.retry.as_ref().map(traffic::convert_retry).transpose()?;
    for (mirror, service) in mirrors {
        route.mirrors.extend(traffic::convert_mirror(mirror, service)?);
    }
    for (reference, service) in rule.backend_refs.iter().zip(services) {
        route.backends.push(convert_backend(reference, service)?);
    }

    // The specification forbids skipping a custom filter, which might authenticate requests.
    if let Some(problem) = unresolved_extension(&rule.filters) {
        resolver.unresolved.push(problem);
        return Ok(Route::default());
    }
    Ok(route)
}

/// Reports a filter of the rule or its backends that can restrict access. None of those is supported.
pub fn restriction<M>(rule: &Rule<M>) -> Option<Problem> {
    let mut filters = rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|reference| &reference.filters));
    let name = &filters.find(|filter| !UNRESTRICTIVE_FILTERS.contains(&filter.r#type.as_str()))?.r#type;
    Some(Problem::restriction(&format!("the filter {name} can restrict access and is not supported")))
}

fn unresolved_extension(filters: &[Filter]) -> Option<Problem> {
    let reference = &filters.iter().find(|filter| filter.r#type == EXTENSION_FILTER)?.extension_ref;
    let kind = reference.kind.as_deref().unwrap_or_default();
    Some(Problem::new("InvalidKind", format!("the filter {kind} {} is of an unsupported kind", reference.name)))
}

fn convert_backend(reference: &BackendRef, service: Option<ServiceBackend>) -> Result<Backend, Problem> {
    reference.unsupported.check("backendRefs").map_err(Problem::unsupported)?;
    let mut types = reference.filters.iter().map(|filter| filter.r#type.as_str());
    if let Some(other) = types.find(|name| !HEADER_FILTERS.contains(name) && *name != EXTENSION_FILTER) {
        return Err(Problem::unsupported(format!("the filter {other} is not supported on a backendRef")));
    }

    let Route { request_headers, response_headers, .. } = convert_filters(&reference.filters)?;
    Ok(Backend { weight: reference.weight.unwrap_or(1), service, request_headers, response_headers })
}

/// Skips the filters that have references.
fn convert_filters(filters: &[Filter]) -> Result<Route, Problem> {
    let incompatible = |message: String| Err(Problem::new("IncompatibleFilters", message));
    let mut route = Route::default();
    let mut seen = BTreeSet::new();
    for filter in filters.iter().filter(|filter| ![EXTENSION_FILTER, MIRROR_FILTER].contains(&filter.r#type.as_str())) {
        let name = filter.r#type.as_str();
        match name {
            "RequestHeaderModifier" => route.request_headers = convert_headers(&filter.request_header_modifier)?,
            "ResponseHeaderModifier" => route.response_headers = convert_headers(&filter.response_header_modifier)?,
            "RequestRedirect" => route.redirect = Some(convert_redirect(&filter.request_redirect)?),
            "URLRewrite" => route.rewrite = convert_rewrite(&filter.url_rewrite)?,
            "CORS" => route.cors = Some(convert_cors(&filter.cors)?),
            _ => return Err(Problem::unsupported(format!("the filter {name} is not supported"))),
        }
        if !seen.insert(name) {
            return incompatible(format!("the filter {name} is repeated"));
        }
    }

    if seen.contains("RequestRedirect") && seen.contains("URLRewrite") {
        return incompatible("RequestRedirect cannot be combined with URLRewrite".to_owned());
    }
    Ok(route)
}

fn convert_headers(filter: &api::HeaderFilter) -> Result<HeaderModifier, Problem> {
    filter.unsupported.check("headerModifier").map_err(Problem::unsupported)?;
    for header in filter.set.iter().chain(&filter.add) {
        header.unsupported.check("header").map_err(Problem::unsupported)?;
    }

    let set = filter.set.iter().map(Into::into).collect();
    let add = filter.add.iter().map(Into::into).collect();
    Ok(HeaderModifier { set, add, remove: filter.remove.clone() })
}

fn convert_redirect(filter: &api::RedirectFilter) -> Result<Redirect, Problem> {
    filter.unsupported.check("requestRedirect").map_err(Problem::unsupported)?;
    Ok(Redirect {
        status_code: filter.status_code.unwrap_or(302),
        scheme: filter.scheme.clone(),
        hostname: filter.hostname.clone(),
        port: filter.port,
        path: filter.path.as_ref().map(convert_path).transpose()?,
    })
}

fn convert_rewrite(filter: &api::RewriteFilter) -> Result<UrlRewrite, Problem> {
    filter.unsupported.check("urlRewrite").map_err(Problem::unsupported)?;
    Ok(UrlRewrite { hostname: filter.hostname.clone(), path: filter.path.as_ref().map(convert_path).transpose()? })
}

fn convert_path(modifier: &api::PathModifier) -> Result<PathModifier, Problem> {
    match modifier.r#type.as_str() {
        "ReplaceFullPath" => Ok(PathModifier::ReplaceFullPath(modifier.replace_full_path.clone())),
        "ReplacePrefixMatch" => Ok(PathModifier::ReplacePrefixMatch(modifier.replace_prefix_match.clone())),
        other => Err(Problem::unsupported(format!("the path modifier {other} is not supported"))),
    }
}

fn convert_cors(filter: &api::CorsFilter) -> Result<Cors, Problem> {
    filter.unsupported.check("cors").map_err(Problem::unsupported)?;
    Ok(Cors {
        allow_origins: filter.allow_origins.clone(),
        allow_methods: filter.allow_methods.clone(),
        allow_headers: filter.allow_headers.clone(),
        expose_headers: filter.expose_headers.clone(),
        allow_credentials: filter.allow_credentials,
        max_age_seconds: filter.max_age.unwrap_or(DEFAULT_CORS_MAX_AGE_SECONDS),
    })
}
