//! A matched route, and the request metadata that Spin derives from it.

use std::{net::SocketAddr, sync::Arc};

use percent_encoding::percent_decode_str;

use crate::{RouteTarget, router::Route};

/// The result of routing one request.
#[derive(Debug, Clone)]
pub struct RouteMatch {
    pub(crate) route: Arc<Route>,
    pub(crate) parameters: Vec<(String, String)>,
    /// The part of the path that the trailing wildcard matched, still percent-encoded.
    pub(crate) path_info: String,
}

impl RouteMatch {
    /// Returns the match for a service chaining request, as if the component had the route `/...`.
    pub fn for_component(id: &str, path: &str) -> Self {
        let route = Arc::new(Route::catch_all(RouteTarget::Component(id.to_owned())));
        Self { route, parameters: Vec::new(), path_info: path.to_owned() }
    }

    /// Returns the handler of the matched route.
    pub fn target(&self) -> &RouteTarget {
        &self.route.target
    }

    /// Returns the route's pattern as the manifest has it.
    pub fn pattern(&self) -> &str {
        &self.route.raw
    }

    /// Returns the `spin-*` request headers, with lower-case names. They replace any that the client sent.
    pub fn headers(&self, full_url: &str, client_addr: SocketAddr) -> Vec<(String, String)> {
        let header = |(name, value): (String, String)| (format!("spin-{name}").replace('_', "-").to_lowercase(), value);
        let mut headers = vec![("spin-path-info".to_owned(), self.path_info.clone())];
        headers.extend(self.metadata(full_url, client_addr).map(header));
        headers
    }

    /// Returns the Wagi environment variables that depend on the URL, the route and the client.
    ///
    /// The caller adds those that depend on the rest of the request: `REQUEST_METHOD`, `SERVER_PROTOCOL`,
    /// `CONTENT_LENGTH`, `CONTENT_TYPE` and `HTTP_*`.
    pub fn cgi_variables(&self, full_url: &str, client_addr: SocketAddr) -> Vec<(String, String)> {
        let (url, query) = full_url.split_once('?').unwrap_or((full_url, ""));
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let authority = rest.split('/').next().unwrap_or_default();
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port),
            _ => (authority, if scheme == "https" { "443" } else { "80" }),
        };

        let client_ip = client_addr.ip().to_string();
        // An environment variable cannot contain NUL.
        let decoded = percent_decode_str(&self.path_info).decode_utf8_lossy().replace('\0', "%00");
        let standard = [
            ("AUTH_TYPE", ""),
            ("GATEWAY_INTERFACE", "CGI/1.1"),
            // Spin leaves this one encoded, unlike RFC 3875.
            ("PATH_INFO", self.path_info.as_str()),
            ("PATH_TRANSLATED", decoded.as_str()),
            ("QUERY_STRING", query),
            ("REMOTE_ADDR", client_ip.as_str()),
            ("REMOTE_HOST", client_ip.as_str()),
            ("REMOTE_USER", ""),
            ("SCRIPT_NAME", without_wildcard(&self.route.based)),
            ("SERVER_NAME", host),
            ("SERVER_PORT", port),
            ("SERVER_SOFTWARE", "WAGI/1"),
            ("X_RAW_PATH_INFO", self.path_info.as_str()),
        ];
        let extensions = self.metadata(full_url, client_addr).map(|(name, value)| (format!("X_{name}"), value));
        standard.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).chain(extensions).collect()
    }

    /// Returns the values that are passed both as `spin-*` headers and as `X_*` variables.
    fn metadata(&self, full_url: &str, client_addr: SocketAddr) -> impl Iterator<Item = (String, String)> + use<> {
        let mut values = vec![
            ("FULL_URL".to_owned(), full_url.to_owned()),
            ("MATCHED_ROUTE".to_owned(), self.route.based.clone()),
            ("BASE_PATH".to_owned(), self.route.base.clone()),
            ("RAW_COMPONENT_ROUTE".to_owned(), self.route.raw.clone()),
            ("COMPONENT_ROUTE".to_owned(), without_wildcard(&self.route.raw).to_owned()),
            ("CLIENT_ADDR".to_owned(), client_addr.to_string()),
        ];
        for (name, value) in &self.parameters {
            values.push((format!("PATH_MATCH_{}", name.to_ascii_uppercase()), value.clone()));
        }
        values.into_iter()
    }
}

fn without_wildcard(pattern: &str) -> &str {
    pattern.strip_suffix("/...").unwrap_or(pattern)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Router;

    const URL: &str = "http://shop.test:3000/v1/users/7/a%20b?q=1&r";

    fn matched() -> RouteMatch {
        let trigger = (Some("/users/:user_ID/...".to_owned()), RouteTarget::Component("web".to_owned()));
        Router::new("/v1", vec![trigger]).expect("valid routes").route("/v1/users/7/a%20b").expect("a match")
    }

    fn client() -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 1], 5000))
    }

    #[test]
    fn headers_describe_the_route() {
        let expected = [
            ("spin-path-info", "/a%20b"),
            ("spin-full-url", URL),
            ("spin-matched-route", "/v1/users/:user_ID/..."),
            ("spin-base-path", "/v1"),
            ("spin-raw-component-route", "/users/:user_ID/..."),
            ("spin-component-route", "/users/:user_ID"),
            ("spin-client-addr", "192.0.2.1:5000"),
            ("spin-path-match-user-id", "7"),
        ];
        assert_eq!(matched().headers(URL, client()), expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn cgi_variables_describe_the_url() {
        let variables: BTreeMap<_, _> = matched().cgi_variables(URL, client()).into_iter().collect();
        for (name, value) in [
            ("PATH_TRANSLATED", "/a b"),
            ("QUERY_STRING", "q=1&r"),
            ("SCRIPT_NAME", "/v1/users/:user_ID"),
            ("SERVER_NAME", "shop.test"),
            ("SERVER_PORT", "3000"),
            ("X_PATH_MATCH_USER_ID", "7"),
        ] {
            assert_eq!(variables[name], value, "{name}");
        }
    }

    #[test]
    fn chained_request_matches_the_catch_all_route() {
        let headers: BTreeMap<_, _> =
            RouteMatch::for_component("b", "/x/").headers(URL, client()).into_iter().collect();
        assert_eq!((headers["spin-path-info"].as_str(), headers["spin-matched-route"].as_str()), ("/x/", "/..."));
    }
}
