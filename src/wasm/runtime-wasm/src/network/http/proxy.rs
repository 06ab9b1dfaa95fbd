//! `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, from the container's environment.

use std::{future::ready, io};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::Uri;
use hyper_util::{
    client::{
        legacy::connect::proxy::Tunnel,
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioIo,
};
use tower::ServiceExt;
use wasmtime_wasi_http::Error;

use super::connection::{Origin, Stream};
use crate::network::{address_policy::is_localhost, env_var};

/// Replaces a malformed proxy URL. The matcher would skip it and send requests directly; with this scheme they fail instead.
const UNSUPPORTED_PROXY: &str = "socks5://invalid";

pub(super) struct Proxies(Option<Box<Matcher>>);

impl Proxies {
    /// An upper-case variable takes precedence over the lower-case one.
    pub fn from_env(env: &[(String, String)]) -> Self {
        let var = |name: &str| env_var(env, name).or_else(|| env_var(env, &name.to_ascii_lowercase()));
        let urls = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"].map(var);
        let no_proxy = var("NO_PROXY").unwrap_or_default();
        if urls == [None; 3] || no_proxy.trim() == "*" {
            return Self(None);
        }

        let [http, https, all] =
            urls.map(|url| url.map_or("", |url| if is_valid(url) { url } else { UNSUPPORTED_PROXY }));
        Self(Some(Box::new(Matcher::builder().http(http).https(https).all(all).no(no_proxy).build_lossy())))
    }

    /// Returns the proxy for `origin`. As in Go, requests to `localhost` are never proxied.
    pub fn select(&self, origin: &Origin) -> Result<Option<Intercept>, Error> {
        let Some(matcher) = &self.0 else { return Ok(None) };
        if origin.host == "localhost" || origin.host.trim_matches(['[', ']']).parse().is_ok_and(is_localhost) {
            return Ok(None);
        }

        match matcher.intercept(&origin.uri()?) {
            Some(proxy) if !matches!(proxy.uri().scheme_str(), Some("http" | "https")) => {
                Err(Error::ConfigurationError)
            }
            proxy => Ok(proxy),
        }
    }
}

fn is_valid(url: &str) -> bool {
    Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("http://example/")).is_some()
}

/// Turns a connection to `proxy` into a CONNECT tunnel to `target`.
pub(super) fn tunnel(stream: Stream, proxy: &Intercept, target: Uri) -> BoxFuture<'static, Result<Stream, Error>> {
    let mut stream = Some(TokioIo::new(stream));
    let connector =
        tower::service_fn(move |_: Uri| ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));

    let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }

    let proxy = proxy.uri().clone();
    let failed = move |error| Error::InternalError(Some(format!("failed to connect through {proxy}: {error}")));
    tunnel.oneshot(target).map_ok(TokioIo::into_inner).map_err(failed).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(env: &[(&str, &str)], url: &'static str) -> Result<Option<String>, Error> {
        let env: Vec<_> = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let proxy = Proxies::from_env(&env).select(&Origin::new(&Uri::from_static(url), false)?)?;
        Ok(proxy.and_then(|proxy| proxy.uri().host().map(str::to_owned)))
    }

    #[test]
    fn proxy_is_selected_by_scheme_and_no_proxy() {
        let env = [
            ("http_proxy", "lower:1"),
            ("HTTP_PROXY", "http://upper:1"),
            ("all_proxy", "fallback:1"),
            ("no_proxy", ".svc, 10.0.0.0/8"),
        ];
        let cases = [
            ("http://example.test/", Some("upper")),
            ("https://example.test/", Some("fallback")),
            ("http://web.default.svc/", None),
            ("http://10.1.2.3/", None),
            ("http://localhost:8080/", None),
            ("http://[::1]/", None),
        ];

        for (url, expected) in cases {
            assert_eq!(select(&env, url).expect("a valid proxy").as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn malformed_or_unsupported_proxy_fails_the_request() {
        for proxy in ["not a url", "ftp://proxy", "socks5://proxy:1080"] {
            let selected = select(&[("HTTPS_PROXY", proxy)], "https://example.test/");

            assert!(matches!(selected, Err(Error::ConfigurationError)), "{proxy}");
        }
    }
}
