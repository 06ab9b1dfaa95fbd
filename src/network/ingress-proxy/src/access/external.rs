//! Authorization by a subrequest, as with ingress-nginx's `auth-url`.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header, request::Parts, response};
use ingress_config::{InvalidRoute, Template, parse_header_name};
use tokio::time::timeout;

use super::{Effects, variables::Variables};
use crate::{
    downstream::Client,
    proxy::{
        ProxyError, Remote, Reply, RequestBody, RequestHost, forward, is_grpc,
        path::{has_parent_segment, readings},
        remove_all_spellings, remove_hop_by_hop,
    },
    routing::{Admission, Compiler, well_known_port},
    upstream::Upstream,
};

/// The headers of ingress-nginx, and those of Traefik's ForwardAuth.
const DEFAULT_HEADERS: [(&str, &str); 6] = [
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-original-uri", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-auth-request-redirect", "$request_uri"),
    ("x-forwarded-uri", "$request_uri"),
    ("x-forwarded-method", "$request_method"),
];
const RETURN_PARAMETER: &str = "rd=$scheme://$http_host$escaped_request_uri";

pub struct ExternalAuth {
    config: ingress_config::ExternalAuth,
    url: Template,
    /// `None` if the service is one of the proxy's own routes.
    upstream: Option<Arc<Upstream>>,
    method: Method,
    /// A later one replaces an earlier one.
    request_headers: Vec<(HeaderName, Template)>,
    /// The response headers that are passed to the backend.
    pub identity_headers: Vec<HeaderName>,
    sign_in_url: Option<Template>,
}

impl PartialEq for ExternalAuth {
    fn eq(&self, other: &Self) -> bool {
        self.config == other.config
    }
}

impl ExternalAuth {
    pub fn compile(config: &ingress_config::ExternalAuth, context: &mut Compiler<'_>) -> Result<Self, InvalidRoute> {
        let method = config.method.as_deref().unwrap_or("GET");
        let configured = config.request_headers.iter().map(|header| (header.name.as_str(), header.value.as_str()));
        let headers = DEFAULT_HEADERS.into_iter().chain(configured);
        let headers = headers.map(|(name, value)| Ok((parse_header_name(name)?, Template::parse(value)?)));
        Ok(Self {
            config: config.clone(),
            url: Template::parse(&config.url)?,
            upstream: config.backend.as_ref().map(&mut *context.upstream),
            method: method.parse().map_err(|_| InvalidRoute::Value { field: "method", value: method.to_owned() })?,
            request_headers: headers.collect::<Result<_, InvalidRoute>>()?,
            identity_headers: config
                .response_headers
                .iter()
                .map(|name| parse_header_name(name))
                .collect::<Result<_, _>>()?,
            sign_in_url: config.sign_in_url.as_deref().map(sign_in_template).transpose()?,
        })
    }

    /// Returns the headers for the backend if the service admits the request.
    pub async fn authorize(
        &self,
        client: &Client,
        remote: Remote,
        request: &Parts,
        effects: &mut Effects,
    ) -> Result<HeaderMap, Reply> {
        let host = RequestHost::parse(request.headers.get(header::HOST))?;
        let variables = Variables { request, remote, host: &host.name };
        let result = timeout(client.shared.limits.stall_timeout, self.send(client, &variables)).await;
        let response = result.unwrap_or(Err(ProxyError::BackendTimeout)).map_err(|error| {
            tracing::debug!(%error, url = self.config.url, "failed to reach the authentication service");
            ProxyError::AuthFailed
        })?;

        let values = |name: &HeaderName| {
            response.headers.get_all(name).iter().map(|value| (name.clone(), value.clone())).collect::<Vec<_>>()
        };
        let cookies = values(&header::SET_COOKIE);
        if self.config.always_set_cookie {
            effects.pending().headers.extend(cookies);
        } else if !cookies.is_empty() {
            effects.pending().cookies.extend(cookies.into_iter().map(|(_, cookie)| cookie));
        }

        match (response.status, &self.sign_in_url) {
            (status, _) if status.is_success() => Ok(self.identity_headers.iter().flat_map(values).collect()),
            (StatusCode::UNAUTHORIZED, Some(url)) if !is_grpc(request) => {
                let location = variables.url(url).try_into().map_err(|_| ProxyError::AuthFailed)?;
                Err(super::redirect(StatusCode::FOUND, location).into())
            }
            (StatusCode::UNAUTHORIZED, _) => {
                effects.pending().headers.extend(values(&header::WWW_AUTHENTICATE));
                Err(ProxyError::Unauthorized.into())
            }
            (StatusCode::FORBIDDEN, _) => Err(ProxyError::Forbidden.into()),
            (status, _) => {
                tracing::debug!(%status, url = self.config.url, "unexpected status from the authentication service");
                Err(ProxyError::AuthFailed.into())
            }
        }
    }

    async fn send(&self, client: &Client, variables: &Variables<'_>) -> Result<response::Parts, ProxyError> {
        let url = Uri::try_from(variables.url(&self.url)).map_err(|_| ProxyError::InvalidPath)?;
        // A variable must not lead to another endpoint of the service, such as a health check that always succeeds.
        if readings(url.path())?.iter().any(|path| has_parent_segment(path)) {
            return Err(ProxyError::InvalidPath);
        }
        let mut head = self.subrequest(&url, variables).ok_or(ProxyError::InvalidHost)?;

        if let Some(upstream) = &self.upstream {
            return Ok(forward::subrequest(client, upstream, &mut head).await?.into_parts().0);
        }

        let remote = variables.remote;
        let is_https = url.scheme_str() == Some("https");
        let admission = find_own_route(client, variables, &url, &head)?;
        for policy in admission.policies() {
            policy.check_source(remote.ip)?;
            // A subrequest is not authenticated in turn, so it cannot recurse.
            if policy.has_authentication() || policy.requires_https && !is_https {
                return Err(ProxyError::Forbidden);
            }
        }
        let mut effects = Effects::default();
        super::check_capacity(&admission, remote, &mut effects)?;
        if admission.route.is_local() {
            return Err(ProxyError::InvalidBackend);
        }

        let mut counted = None;
        let response =
            forward::forward(client, &admission.route, &mut head, RequestBody::empty(), &mut counted).await?;
        Ok(response.into_parts().0)
    }

    /// The head of the subrequest, which has the client's headers but no body.
    fn subrequest(&self, url: &Uri, variables: &Variables<'_>) -> Option<Parts> {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = self.method.clone();
        head.uri = url
            .query()
            .map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()))
            .parse()
            .ok()?;

        head.headers = variables.request.headers.clone();
        remove_hop_by_hop(&mut head.headers);
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers.remove(header::EXPECT);
        head.headers.insert(header::HOST, HeaderValue::from_str(url.authority()?.as_str()).ok()?);

        for (name, template) in &self.request_headers {
            remove_all_spellings(&mut head.headers, name);
            // nginx omits a header whose value is empty.
            let value = variables.header_value(template)?;
            if !value.is_empty() {
                head.headers.insert(name, value);
            }
        }
        Some(head)
    }
}

/// Routes a subrequest in the proxy's own virtual hosts.
fn find_own_route(
    client: &Client,
    variables: &Variables<'_>,
    url: &Uri,
    head: &Parts,
) -> Result<Admission, ProxyError> {
    let authority = url.authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
    let host = RequestHost::parse(authority.as_ref())?;
    let scheme = url.scheme_str().unwrap_or_default();
    let table = client.shared.routes.load();
    let find_at = |port| table.hosts_at(&client.listener.key, port)?.find(&host.name);

    let virtual_host = if host.name == variables.host {
        // The client chooses the name and the port in `$http_host`, and must not select another tenant's virtual host with them.
        // The scheme's port has no such host if another proxy terminates TLS.
        let own = table.hosts(&client.listener.key).ok_or(ProxyError::NoRoute)?.select(client, &host.name)?;
        find_at(well_known_port(scheme)).filter(|other| other.has_same_host(own)).unwrap_or(own)
    } else {
        find_at(host.port.unwrap_or(well_known_port(scheme))).ok_or(ProxyError::NoRoute)?
    };
    let admission = virtual_host.admit(head, scheme == "https")?;

    // A route that also matches the protected request is the application's, which may respond to any path with 200. The controller
    // checks this too, but it does not know the variables' values, and its updates of two ports are not atomic.
    if host.name == variables.host && admission.route.matches(variables.request) {
        return Err(ProxyError::NoRoute);
    }
    Ok(admission)
}

/// Adds the parameter that returns the client to its page, unless the URL has one.
fn sign_in_template(url: &str) -> Result<Template, InvalidRoute> {
    let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
    let addition = match url.split_once('?') {
        Some((_, query)) if query.split('&').any(|parameter| parameter.starts_with("rd=")) => String::new(),
        Some(_) => format!("&{RETURN_PARAMETER}"),
        None => format!("?{RETURN_PARAMETER}"),
    };
    Template::parse(&format!("{url}{addition}{fragment}"))
}
