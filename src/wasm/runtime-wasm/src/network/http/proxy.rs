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
use net_utils::proxy::ProxyConfig;
use tower::ServiceExt;
use wasmtime_wasi_http::Error;

use super::connection::{Origin, Stream};
use crate::network::{address_policy::is_localhost, env_var};

pub(super) struct Proxies(ProxyConfig);

impl Proxies {
    pub fn from_env(env: &[(String, String)]) -> Self {
        Self(ProxyConfig::new(|name| env_var(env, name).map(str::to_owned), is_localhost))
    }

    /// Returns the proxy for `origin`. A malformed proxy URL fails the request, which would otherwise bypass the proxy.
    pub fn select(&self, origin: &Origin) -> Result<Option<Intercept>, Error> {
        let target = origin.uri()?;
        let Some(url) = self.0.select(&target) else { return Ok(None) };

        match Matcher::builder().all(url).build_lossy().intercept(&target) {
            Some(proxy) if matches!(proxy.uri().scheme_str(), Some("http" | "https")) => Ok(Some(proxy)),
            _ => Err(Error::ConfigurationError),
        }
    }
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
