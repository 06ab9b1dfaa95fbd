//! A compiled route, and the weighted choice among its backends.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use http::{Response, Uri, header, request::Parts};
use ingress_config::{InvalidRoute, Redirect, ServiceBackend, SourceFilter};

use super::{
    filters::{self, HeaderModifier, Origin, Rewrite},
    matcher::Matcher,
};
use crate::{proxy::ProxyError, upstream::Upstream};

/// 2^64 divided by the golden ratio. Its multiples are spread evenly over `u64`, so even a few requests follow the weights.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

pub struct Route {
    pub(super) matcher: Matcher,
    pub timeouts: Timeouts,
    source_filters: Vec<SourceFilter>,
    is_closed: bool,
    request_headers: HeaderModifier,
    response_headers: HeaderModifier,
    redirect: Option<Redirect>,
    rewrite: Rewrite,
    /// Only those with a positive weight.
    backends: Vec<Backend>,
    requests: AtomicU64,
}

pub struct Backend {
    /// The sum of the weights up to and including this backend.
    cumulative_weight: u64,
    /// `None` for an invalid reference.
    pub upstream: Option<Arc<Upstream>>,
    request_headers: HeaderModifier,
    response_headers: HeaderModifier,
}

#[derive(Clone, Copy)]
pub struct Timeouts {
    pub request: Option<Duration>,
    pub attempt: Option<Duration>,
    /// Whether the route sets or disables a timeout, which replaces the proxy's default.
    pub is_explicit: bool,
}

impl Route {
    pub(super) fn compile(
        config: &ingress_config::Route,
        upstream: &mut dyn FnMut(&ServiceBackend) -> Arc<Upstream>,
    ) -> Result<Self, InvalidRoute> {
        config.validate()?;

        let mut backends = Vec::new();
        let mut cumulative_weight = 0;
        for backend in config.backends.iter().filter(|backend| backend.weight > 0) {
            cumulative_weight += u64::from(backend.weight);
            backends.push(Backend {
                cumulative_weight,
                upstream: backend.service.as_ref().map(&mut *upstream),
                request_headers: HeaderModifier::compile(&backend.request_headers)?,
                response_headers: HeaderModifier::compile(&backend.response_headers)?,
            });
        }

        let duration = |millis: Option<u64>| millis.filter(|millis| *millis > 0).map(Duration::from_millis);
        Ok(Self {
            matcher: Matcher::compile(&config.matches)?,
            timeouts: Timeouts {
                request: duration(config.timeouts.request_millis),
                attempt: duration(config.timeouts.backend_request_millis),
                is_explicit: config.timeouts != ingress_config::Timeouts::default(),
            },
            source_filters: config.source_filters.clone(),
            is_closed: config.is_closed(),
            request_headers: HeaderModifier::compile(&config.request_headers)?,
            response_headers: HeaderModifier::compile(&config.response_headers)?,
            redirect: config.redirect.clone(),
            rewrite: Rewrite::compile(&config.rewrite)?,
            backends,
            requests: AtomicU64::new(0),
        })
    }

    /// Fails unless the route serves this client.
    pub(super) fn check_access(&self, client: IpAddr) -> Result<(), ProxyError> {
        if !self.source_filters.iter().all(|filter| filter.admits(client)) {
            return Err(ProxyError::Forbidden);
        }
        if self.is_closed { Err(ProxyError::InvalidBackend) } else { Ok(()) }
    }

    /// The response, if the route is a redirect.
    pub fn redirect(&self, origin: &Origin<'_>, uri: &Uri) -> Result<Option<Response<()>>, ProxyError> {
        let Some(redirect) = &self.redirect else { return Ok(None) };
        let location = filters::location(redirect, &self.matcher, origin, uri).ok_or(ProxyError::InvalidHost)?;

        let response = Response::builder().status(redirect.status_code).header(header::LOCATION, location).body(());
        let mut response = response.map_err(|_| ProxyError::InvalidBackend)?;
        self.response_headers.apply(response.headers_mut());
        Ok(Some(response))
    }

    pub fn pick_backend(&self) -> Option<&Backend> {
        let [_, .., last] = &self.backends[..] else { return self.backends.first() };
        let fraction = self.requests.fetch_add(1, Ordering::Relaxed).wrapping_mul(GOLDEN_RATIO);
        let point = (u128::from(fraction) * u128::from(last.cumulative_weight)) >> 64;
        self.backends.iter().find(|backend| point < backend.cumulative_weight.into())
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
}
