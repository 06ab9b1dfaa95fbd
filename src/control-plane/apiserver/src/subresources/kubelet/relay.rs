//! Connections to kubelets behind NAT that have no reverse tunnel, through the relays of the TLS network backend.

use std::{io, time::Duration};

use axum::body::Body;
use cluster_network::relays::{self, Rank};
use futures::future::select_ok;
use http::{Request, header};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{KubeletStream, Location, connect_directly, exchange, handshake, is_switching_protocols};
use crate::cacher::{Cacher, Scope};

/// The timeout for each relay.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a kubelet through whichever relay works first.
pub async fn connect(tls: &TlsConnector, cacher: &Cacher, target: &Location) -> io::Result<KubeletStream> {
    let relays: Vec<_> = locate_relays(cacher).into_iter().filter(|relay| relay.node != target.node).collect();
    if relays.is_empty() {
        return Err(io::ErrorKind::NotConnected.into());
    }

    let attempts =
        relays.iter().map(|relay| Box::pin(async move { timeout(RELAY_TIMEOUT, through(tls, relay, target)).await? }));
    Ok(select_ok(attempts).await?.0)
}

async fn through(tls: &TlsConnector, relay: &Location, target: &Location) -> io::Result<KubeletStream> {
    let request = Request::get(format!("{}{}", relays::PATH_PREFIX, target.node))
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, relays::UPGRADE_PROTOCOL)
        .body(Body::empty())
        .map_err(io::Error::other)?;

    let response = exchange(connect_directly(tls, relay).await?, relay, request).await?;
    if !is_switching_protocols(&response) {
        return Err(io::Error::other(format!("{} responded with {}", relay.node, response.status())));
    }

    let transport = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
    handshake(tls, Box::new(TokioIo::new(transport)), target).await
}

fn locate_relays(cacher: &Cacher) -> Vec<Location> {
    let Some(nodes) = cacher.resource("", "nodes") else { return Vec::new() };

    relays::select(nodes.snapshot(&Scope::All).0.iter().filter_map(|entry| {
        let object = entry.decode();
        let location = Location::of(entry.name(), &object)?;
        Some((Rank::new(&Node::deserialize(&object).ok()?, location.host.parse().ok()?), location))
    }))
}
