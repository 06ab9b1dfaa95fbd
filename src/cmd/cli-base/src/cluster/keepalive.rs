//! kube's standard client, with TCP keepalive and HTTP proxies.
//!
//! A watch, a log or an exec session may be idle for long. If a virtual IP moves meanwhile, the former holder cannot
//! close the connection. The new holder resets it at the next probe.

use std::{io, time::Duration};

use api_client::proxy::Proxy;
use component_base::errors::error_chain;
use futures::{FutureExt, TryFutureExt};
use http::Uri;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use kube::{
    Client, Config,
    client::{Body, ConfigExt},
};
use net_utils::with_fallback;
use tokio::{net::TcpStream, time::timeout};
use tower::{BoxError, ServiceBuilder, ServiceExt};

/// The idle time before a probe, and the time between unacknowledged ones.
const INTERVAL: Duration = Duration::from_secs(3);
const PROBES: u32 = 10;
/// Includes the TLS handshake, as in kube.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds a client that does not retry. With `required_proxy`, it never connects directly.
pub fn client(config: Config, required_proxy: Option<Proxy>) -> kube::Result<Client> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_keepalive(Some(INTERVAL));
    tcp.set_keepalive_interval(Some(INTERVAL));
    tcp.set_keepalive_retries(Some(PROBES));

    let transport = tower::service_fn(move |uri| connect(tcp.clone(), uri, required_proxy.clone()).boxed());
    let tls = config.rustls_https_connector_with_connector(transport)?;
    let connector = tower::service_fn(move |uri: Uri| {
        let connecting = timeout(CONNECT_TIMEOUT, tls.clone().oneshot(uri));
        connecting.map(|result| result.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()))).boxed()
    });

    let http: legacy::Client<_, Body> = legacy::Builder::new(TokioExecutor::new()).build(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, config.default_namespace))
}

async fn connect(tcp: HttpConnector, server: Uri, required_proxy: Option<Proxy>) -> io::Result<TokioIo<TcpStream>> {
    let direct = tcp.clone().oneshot(server.clone()).map_err(io::Error::other);
    let Some(proxy) = required_proxy.clone().or_else(|| Proxy::from_env(&server)) else { return direct.await };
    let proxied = proxy.connect(server, tcp).map_ok(TokioIo::new);
    let describe = |error| format!("through the proxy {proxy}: {error}");

    if required_proxy.is_some() {
        return proxied.await.map_err(|error| io::Error::other(describe(error)));
    }
    let connected = with_fallback(direct, proxied).await;
    connected.map_err(|(direct, proxied)| io::Error::other(format!("{}; {}", error_chain(&direct), describe(proxied))))
}
