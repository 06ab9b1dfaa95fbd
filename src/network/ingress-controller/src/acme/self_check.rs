//! Waits for the proxies to load a challenge. The CA validates only once, and limits the number of failures.

use std::{net::SocketAddr, time::Duration};

use component_base::Backoff;
use futures::{StreamExt, stream};
use http::{Response, header::HOST};
use http_body_util::{BodyExt, Limited};
use net_utils::tls::insecure_client_config;
use reqwest::redirect::Policy;

use super::Challenge;

/// The leader cannot reach a proxy that is behind NAT or expects the PROXY protocol, so exceeding this is not an error.
const TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Returns when all `listeners` serve the challenge, or have had time to load it.
pub async fn wait_until_served(host: &str, challenge: &Challenge, listeners: Vec<SocketAddr>) {
    let check_all = async {
        // reqwest needs a TLS configuration even for plain HTTP.
        let builder = reqwest::Client::builder().tls_backend_preconfigured(insecure_client_config());
        let Ok(client) = builder.no_proxy().redirect(Policy::none()).build() else {
            return std::future::pending().await;
        };

        let client = &client;
        let check = |listener| async move {
            let mut backoff = BACKOFF;
            while !is_served(client, listener, host, challenge).await {
                backoff.wait().await;
            }
        };
        stream::iter(listeners).for_each_concurrent(MAX_CONCURRENT_REQUESTS, check).await;
    };

    if tokio::time::timeout(TIMEOUT, check_all).await.is_err() {
        tracing::info!(host, "failed to fetch the ACME challenge from every node; continuing");
    }
}

async fn is_served(client: &reqwest::Client, listener: SocketAddr, host: &str, challenge: &Challenge) -> bool {
    let request = client.get(format!("http://{listener}{}", challenge.path())).header(HOST, host);
    let Ok(response) = request.send().await else { return false };

    let expected = challenge.key_authorization.as_bytes();
    let body = Limited::new(Response::from(response).into_body(), expected.len()).collect().await;
    body.is_ok_and(|body| body.to_bytes() == expected)
}
