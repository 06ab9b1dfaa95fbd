//! HTTP proxies between a client and an API server.

use std::{fmt, io};

use component_base::errors::error_chain;
use http::Uri;
use hyper_util::client::{
    legacy::connect::{HttpConnector, proxy::Tunnel},
    proxy::matcher::{Intercept, Matcher},
};
use net_utils::proxy::ProxyConfig;
use tokio::net::TcpStream;
use tower::ServiceExt;

/// A proxy. It is displayed without its credentials.
#[derive(Clone)]
pub struct Proxy(Intercept);

impl Proxy {
    /// Returns the proxy that `HTTPS_PROXY` and `NO_PROXY` set for `server`. As in Go, a loopback address has none.
    ///
    /// Use it as the fallback of a direct connection. Hosts often have a proxy for their downloads, and no `NO_PROXY` for the servers
    /// beside them.
    pub fn from_env(server: &Uri) -> Option<Self> {
        Self::parse(ProxyConfig::from_env().select(server)?)
    }

    /// Returns `None` if `url` is not that of a proxy.
    pub fn parse(url: &str) -> Option<Self> {
        Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("https://server")).map(Self)
    }

    /// Connects to the proxy with `tcp`, and sends `CONNECT`. The proxy resolves the server's name.
    ///
    /// # Errors
    /// Fails if the proxy is unreachable, rejects the request, or is not an `http://` one.
    pub async fn connect(&self, server: Uri, tcp: HttpConnector) -> io::Result<TcpStream> {
        if self.0.uri().scheme_str() != Some("http") {
            return Err(io::Error::other("only an http:// proxy is supported"));
        }
        let mut tunnel = Tunnel::new(self.0.uri().clone(), tcp);
        if let Some(credentials) = self.0.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }

        let stream = tunnel.oneshot(server).await.map_err(|error| io::Error::other(error_chain(&error)))?;
        Ok(stream.into_inner())
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.uri().fmt(formatter)
    }
}
