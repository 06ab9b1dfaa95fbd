//! The restrictions of one route.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, header, request::Parts};
use ingress_config::{InvalidRoute, SourceFilter};

use super::{Effects, basic::BasicAuth, external::ExternalAuth, rate_limit::Limiter};
use crate::{
    downstream::Client,
    proxy::{ProxyError, Remote, Reply},
    routing::Compiler,
};

/// Equal policies admit the same requests, so a request passes only one of them.
#[derive(PartialEq)]
pub struct Policy {
    /// The filters that every client must pass.
    required: Vec<SourceFilter>,
    /// With `satisfy_any`, the allow-lists. A client that passes all of them needs no credentials.
    sufficient: Vec<SourceFilter>,
    pub(super) requires_https: bool,
    pub(super) is_closed: bool,
    pub(super) limiter: Option<Limiter>,
    basic: Option<BasicAuth>,
    external: Option<ExternalAuth>,
    satisfy_any: bool,
}

impl Policy {
    /// Returns `None` if the route serves every request.
    pub fn compile(config: &ingress_config::Route, context: &mut Compiler<'_>) -> Result<Option<Self>, InvalidRoute> {
        if !config.is_restricted() && !config.requires_https && config.rate_limit.is_none() {
            return Ok(None);
        }

        let has_alternative = config.satisfy_any && (config.basic_auth.is_some() || config.external_auth.is_some());
        // The controller blocks a route with an empty allow-list, which credentials must not override.
        let is_sufficient = |filter: &SourceFilter| {
            has_alternative && matches!(filter, SourceFilter::Allow(ranges) if !ranges.is_empty())
        };
        let (sufficient, required) = config.source_filters.iter().cloned().partition(is_sufficient);
        Ok(Some(Self {
            required,
            sufficient,
            requires_https: config.requires_https,
            is_closed: config.is_closed(),
            limiter: config.rate_limit.as_ref().map(|limit| context.shared.access.zones.limiter(limit)),
            basic: config.basic_auth.as_ref().map(BasicAuth::compile).transpose()?,
            external: config.external_auth.as_ref().map(|auth| ExternalAuth::compile(auth, context)).transpose()?,
            satisfy_any: config.satisfy_any,
        }))
    }

    /// Whether the policy can reject a request with this scheme.
    pub fn restricts(&self, is_https: bool) -> bool {
        self.requires_https && !is_https
            || self.is_closed
            || self.limiter.is_some()
            || self.has_authentication()
            || !self.required.is_empty()
    }

    /// Whether a client passes without a request, and therefore without credentials.
    pub fn admits_connection(&self, client: IpAddr) -> bool {
        self.check_source(client).is_ok() && !self.is_closed && !self.has_authentication()
    }

    pub(super) fn check_source(&self, client: IpAddr) -> Result<(), ProxyError> {
        if self.required.iter().all(|filter| filter.admits(client)) { Ok(()) } else { Err(ProxyError::Forbidden) }
    }

    pub(super) fn has_authentication(&self) -> bool {
        self.basic.is_some() || self.external.is_some()
    }

    /// The request headers that backends never get from the client. As in ingress-nginx, that includes a checked password.
    pub(super) fn reserved_headers(&self) -> impl Iterator<Item = HeaderName> {
        let identity = self.external.iter().flat_map(|auth| auth.identity_headers.iter().cloned());
        identity.chain(self.basic.as_ref().map(|_| header::AUTHORIZATION))
    }

    /// Returns the headers that the authentication service provides for the backend.
    pub(super) async fn authenticate(
        &self,
        client: &Client,
        remote: Remote,
        request: &Parts,
        effects: &mut Effects,
    ) -> Result<HeaderMap, Reply> {
        if !self.sufficient.is_empty() && self.sufficient.iter().all(|filter| filter.admits(remote.ip)) {
            return Ok(HeaderMap::new());
        }

        let mut challenge = None;
        if let Some(basic) = &self.basic {
            let is_valid = basic.verify(&client.shared.access.passwords, &request.headers).await?;
            if is_valid && self.satisfy_any {
                return Ok(HeaderMap::new());
            }
            challenge = (!is_valid).then_some(&basic.challenge);
        }

        let result = match &self.external {
            Some(external) if challenge.is_none() || self.satisfy_any => {
                external.authorize(client, remote, request, effects).await
            }
            _ if challenge.is_some() => Err(ProxyError::Unauthorized.into()),
            _ => Ok(HeaderMap::new()),
        };
        match (result, challenge) {
            // A password would admit the client, whatever the service's verdict is.
            (Err(Reply::Error(_)), Some(challenge)) => {
                effects.pending().headers.push((header::WWW_AUTHENTICATE, challenge.clone()));
                Err(ProxyError::Unauthorized.into())
            }
            (result, _) => result,
        }
    }
}
