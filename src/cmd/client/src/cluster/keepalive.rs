//! kube's standard client, with TCP keepalive.
//!
//! A watch, a log or an exec session may be idle for long. If a virtual IP moves meanwhile, the former holder cannot
//! close the connection. The new holder resets it at the next probe.

use std::{io, time::Duration};

use futures::FutureExt;
use http::Uri;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::TokioExecutor,
};
use kube::{
    Client, Config,
    client::{Body, ConfigExt},
};
use tokio::time::timeout;
use tower::{BoxError, ServiceBuilder, ServiceExt};

/// The idle time before a probe, and the time between unacknowledged ones.
const INTERVAL: Duration = Duration::from_secs(3);
const PROBES: u32 = 10;
/// Includes the TLS handshake, as in kube.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds a client that does not retry.
pub fn client(mut config: Config) -> kube::Result<Client> {
    if config.proxy_url.is_some() {
        config.default_retry = false;
        return Client::try_from(config);
    }

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_keepalive(Some(INTERVAL));
    tcp.set_keepalive_interval(Some(INTERVAL));
    tcp.set_keepalive_retries(Some(PROBES));

    let tls = config.rustls_https_connector_with_connector(tcp)?;
    let connector = tower::service_fn(move |uri: Uri| {
        let connecting = timeout(CONNECT_TIMEOUT, tls.clone().oneshot(uri));
        FutureExt::boxed(async move { connecting.await.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into())) })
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
