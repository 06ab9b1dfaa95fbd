//! Serves the site's API to the hub's users. The hub has authorized each request, and the audit log gets the user's name.

use std::{future::ready, io};

use apiserver::ApiServer;
use fleet::protocol::USER_HEADER;
use http::Request;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use reverse_tunnel::Stream;
use tokio::io::{DuplexStream, duplex};
use tower::ServiceExt;

use crate::{Site, administrator};

/// Keeps the hub's users apart from the site's own.
const USER_PREFIX: &str = "hub:";
const BUFFER_BYTES: usize = 64 << 10;

/// Returns when the tunnel closes.
pub async fn serve(site: &Site, tunnel: Box<dyn Stream>) -> hyper::Result<()> {
    let api = site.api.clone();
    let tasks = site.tasks.isolated();
    let dial = move || {
        let (remote, local) = duplex(BUFFER_BYTES);
        tasks.spawn("hub-request", serve_connection(api.clone(), local));
        ready(Ok::<_, io::Error>(remote))
    };
    reverse_tunnel::serve_with(tunnel, dial).await
}

async fn serve_connection(api: ApiServer, stream: DuplexStream) {
    let service = service_fn(move |mut request: Request<Incoming>| {
        let name = request.headers_mut().remove(USER_HEADER);
        let name = String::from_utf8_lossy(name.as_ref().map_or(&[], |name| name.as_bytes()));
        api.client_for(administrator(format!("{USER_PREFIX}{name}"))).oneshot(request)
    });
    let served =
        http1::Builder::new().title_case_headers(true).serve_connection(TokioIo::new(stream), service).with_upgrades();
    if let Err(error) = served.await {
        tracing::debug!(%error, "a request from the hub failed");
    }
}
