//! Converts the action of a route rule: its filters, timeouts and backends.

use std::collections::BTreeSet;

use apimachinery::duration::parse_go;
use ingress_config::{
    Backend, BackendProtocol, HeaderModifier, PathModifier, Redirect, Route, ServiceBackend, ServicePort, Timeouts,
    UrlRewrite,
};

use super::{
    Problem,
    matches::RuleMatch,
    references::{BackendError, References},
    source::Source,
};
use crate::api::route::{self as api, BackendRef, Filter, Rule};

const HEADER_FILTERS: [&str; 2] = ["RequestHeaderModifier", "ResponseHeaderModifier"];
const EXTENSION_FILTER: &str = "ExtensionRef";
/// Any other filter may authenticate or authorize requests.
const UNRESTRICTIVE_FILTERS: [&str; 6] =
    ["RequestHeaderModifier", "ResponseHeaderModifier", "RequestRedirect", "URLRewrite", "RequestMirror", "CORS"];

/// Converts a rule into a route that has the default match. Invalid references are added to `unresolved`, and make
/// their share of the requests fail.
pub fn compile<M: RuleMatch>(
    source: &Source,
    rule: &Rule<M>,
    references: &References<'_>,
    unresolved: &mut Vec<Problem>,
) -> Result<Route, Problem> {
    let mut services = Vec::new();
    for reference in &rule.backend_refs {
        let service = resolve_service(source, reference, M::IS_GRPC, references)
            .and_then(|service| unresolved_extension(&reference.filters).map_or(Ok(service), Err));
        services.push(service.map_err(|problem| unresolved.push(problem)).ok());
    }

    rule.unsupported.check("rule").map_err(Problem::unsupported)?;
    let mut route = convert_filters(&rule.filters)?;
    route.timeouts = convert_timeouts(&rule.timeouts)?;
    for (reference, service) in rule.backend_refs.iter().zip(services) {
        route.backends.push(convert_backend(reference, service)?);
    }

    // The specification forbids skipping a custom filter, which might authenticate requests.
    if let Some(problem) = unresolved_extension(&rule.filters) {
        unresolved.push(problem);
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

fn resolve_service(
    source: &Source,
    reference: &BackendRef,
    is_grpc: bool,
    references: &References<'_>,
) -> Result<ServiceBackend, Problem> {
    if !reference.target.is("", "Service") {
        let message = format!("backendRef {} does not refer to a Service", reference.target.name);
        return Err(Problem::new("InvalidKind", message));
    }

    let key = references.permitted(source, "Service", &reference.target)?;
    if let Some(problem) = references.service_restriction(&key) {
        return Err(problem);
    }

    let port = ServicePort::Number(reference.port.unwrap_or_default());
    let protocol = references.backend_protocol(&key, &port).map_err(|error| {
        let reason = match error {
            BackendError::NoService(_) | BackendError::NoPort(..) => "BackendNotFound",
            BackendError::ExternalName(_) => "InvalidKind",
            BackendError::AppProtocol(..) => "UnsupportedProtocol",
        };
        Problem::new(reason, error.to_string())
    })?;

    let protocol = if is_grpc && protocol == BackendProtocol::Http { BackendProtocol::H2c } else { protocol };
    Ok(ServiceBackend { namespace: key.namespace, name: key.name, port, protocol })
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

fn convert_filters(filters: &[Filter]) -> Result<Route, Problem> {
    let incompatible = |message: String| Err(Problem::new("IncompatibleFilters", message));
    let mut route = Route::default();
    let mut seen = BTreeSet::new();
    for filter in filters.iter().filter(|filter| filter.r#type != EXTENSION_FILTER) {
        let name = filter.r#type.as_str();
        match name {
            "RequestHeaderModifier" => route.request_headers = convert_headers(&filter.request_header_modifier)?,
            "ResponseHeaderModifier" => route.response_headers = convert_headers(&filter.response_header_modifier)?,
            "RequestRedirect" => route.redirect = Some(convert_redirect(&filter.request_redirect)?),
            "URLRewrite" => route.rewrite = convert_rewrite(&filter.url_rewrite)?,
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

    let (set, add) = (filter.set.iter().map(Into::into).collect(), filter.add.iter().map(Into::into).collect());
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

fn convert_timeouts(timeouts: &api::Timeouts) -> Result<Timeouts, Problem> {
    timeouts.unsupported.check("timeouts").map_err(Problem::unsupported)?;
    let millis = |text: &str| {
        let nanos = parse_go(text).and_then(|nanos| u64::try_from(nanos).ok());
        nanos
            .map(|nanos| nanos.div_ceil(1_000_000))
            .ok_or_else(|| Problem::unsupported(format!("invalid timeout {text:?}")))
    };
    Ok(Timeouts {
        request_millis: timeouts.request.as_deref().map(millis).transpose()?,
        backend_request_millis: timeouts.backend_request.as_deref().map(millis).transpose()?,
    })
}
