//! A compiled route.

use std::net::IpAddr;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, Uri, header, request::Parts};
use ingress_config::{InvalidRoute, Redirect, normalize_path, parse_header_value};

use super::{
    Compiler,
    backends::{Backend, Forwarding},
    filters::{self, HeaderModifier, Origin, Rewrite},
    location::LocationRewrite,
    matcher::Matcher,
};
use crate::{
    access::{Cors, Policy},
    metrics::Observer,
    proxy::ProxyError,
};

pub struct Route {
    pub(super) matcher: Matcher,
    pub forwarding: Forwarding,
    pub observer: Observer,
    /// `None` if the route serves every request.
    pub policy: Option<Box<Policy>>,
    pub cors: Option<Box<Cors>>,
    pub hsts: Option<HeaderValue>,
    pub max_body_bytes: Option<u64>,
    pub location_rewrite: Option<Box<LocationRewrite>>,
    pub(super) rewrite: Rewrite,
    /// The namespaces and names of the backends.
    services: Vec<(String, String)>,
    request_headers: HeaderModifier,
    response_headers: HeaderModifier,
    local: Option<Box<LocalResponse>>,
}

/// A response that the proxy sends itself.
enum LocalResponse {
    Redirect(Redirect),
    Direct { status: u16, body: Bytes },
}

impl Route {
    pub(super) fn compile(config: &ingress_config::Route, context: &mut Compiler<'_>) -> Result<Self, InvalidRoute> {
        config.validate()?;

        let direct = config
            .direct_response
            .as_ref()
            .map(|response| LocalResponse::Direct { status: response.status_code, body: response.body.clone().into() });
        let services = config.backends.iter().filter_map(|backend| backend.service.as_ref());
        Ok(Self {
            matcher: Matcher::compile(&config.matches)?,
            forwarding: Forwarding::compile(config, context)?,
            observer: Observer::new(context.shared, &config.owner),
            policy: Policy::compile(config, context)?.map(Box::new),
            cors: config.cors.as_ref().map(Cors::compile).transpose()?.map(Box::new),
            hsts: config.hsts.as_deref().map(parse_header_value).transpose()?,
            max_body_bytes: config.max_body_bytes,
            location_rewrite: config.location_rewrite.as_ref().map(LocationRewrite::compile).transpose()?.map(Box::new),
            rewrite: Rewrite::compile(&config.rewrite)?,
            services: services.map(|service| (service.namespace.clone(), service.name.clone())).collect(),
            request_headers: HeaderModifier::compile(&config.request_headers)?,
            response_headers: HeaderModifier::compile(&config.response_headers)?,
            local: config.redirect.clone().map(LocalResponse::Redirect).or(direct).map(Box::new),
        })
    }

    /// Whether a TCP, TLS or UDP route serves a client.
    pub(super) fn admits_connection(&self, client: IpAddr) -> bool {
        self.policy.as_ref().is_none_or(|policy| policy.admits_connection(client))
    }

    /// Whether the route would take a request if no other one preceded it.
    pub fn matches(&self, request: &Parts) -> bool {
        normalize_path(request.uri.path()).is_some_and(|path| self.matcher.matches(request, &path))
    }

    pub fn rewrites_path(&self) -> bool {
        self.rewrite.fixed_prefix().is_some()
    }

    /// Whether the route has a redirect or a direct response instead of backends.
    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Whether the route may stand for the Services of another. The backends of a closed route are unknown.
    pub(super) fn may_share_service(&self, other: &Self) -> bool {
        !self.is_local()
            && (self.services.is_empty() || self.services.iter().any(|service| other.services.contains(service)))
    }

    /// The redirect or direct response of a [local](Self::is_local) route.
    pub fn respond(&self, origin: &Origin<'_>, uri: &Uri) -> Result<Response<Bytes>, ProxyError> {
        let response = match self.local.as_deref().ok_or(ProxyError::InvalidBackend)? {
            LocalResponse::Redirect(redirect) => {
                let location = filters::location(redirect, &self.matcher, origin, uri)?;
                Response::builder()
                    .status(redirect.status_code)
                    .header(header::LOCATION, location.as_bytes())
                    .body(Bytes::new())
            }
            LocalResponse::Direct { status, body } => {
                Response::builder().status(*status).header(header::CONTENT_TYPE, "text/plain").body(body.clone())
            }
        };

        let mut response = response.map_err(|_| ProxyError::InvalidBackend)?;
        self.response_headers.apply(response.headers_mut());
        Ok(response)
    }

    pub fn filter_request(&self, backend: &Backend, request: &mut Parts) -> Result<(), ProxyError> {
        self.rewrite.apply(&self.matcher, request)?;
        self.request_headers.apply(&mut request.headers);
        backend.request_headers.apply(&mut request.headers);
        Ok(())
    }

    pub fn filter_response<B>(&self, backend: &Backend, response: &mut Response<B>) {
        backend.response_headers.apply(response.headers_mut());
        self.response_headers.apply(response.headers_mut());
    }

    /// Adds the headers that every response gets, including the proxy's errors. `origin` is the request's `Origin` header.
    pub fn add_security_headers(&self, is_https: bool, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        if let Some(hsts) = self.hsts.as_ref().filter(|_| is_https) {
            headers.insert(header::STRICT_TRANSPORT_SECURITY, hsts.clone());
        }
        if let Some(cors) = &self.cors {
            cors.add_headers(origin, headers);
        }
    }
}
