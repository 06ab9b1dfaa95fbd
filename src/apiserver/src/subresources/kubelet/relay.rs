//! Connections to kubelets behind NAT, through the relays of the TLS network backend.

use std::{io, pin::pin, time::Duration};

use axum::body::Body;
use cluster_network::relays::{self, Rank};
use futures::future::select_ok;
use http::{Request, header};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{KubeletStream, Location, Stream, connect_tcp, exchange, handshake, is_switching_protocols};
use crate::cacher::{Cacher, Scope};

/// The relays are tried after this delay. A NAT usually drops a SYN silently, so waiting for a failure would take too long.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// The timeout for each relay.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a kubelet on whichever path works first. If none does, returns the error of the direct path.
pub async fn connect(tls: &TlsConnector, cacher: &Cacher, target: &Location) -> io::Result<KubeletStream> {
    let mut direct = pin!(connect_directly(tls, target));
    let mut relayed = pin!(through_any_relay(tls, cacher, target));

    let direct_result = match timeout(FALLBACK_DELAY, &mut direct).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = &mut direct => result,
            stream = &mut relayed => return match stream {
                Some(stream) => Ok(stream),
                None => direct.await,
            },
        },
    };
    match direct_result {
        Ok(stream) => Ok(stream),
        Err(error) => relayed.await.ok_or(error),
    }
}

async fn connect_directly(tls: &TlsConnector, target: &Location) -> io::Result<KubeletStream> {
    authenticate(tls, connect_tcp(target).await?, target).await
}

async fn through_any_relay(tls: &TlsConnector, cacher: &Cacher, target: &Location) -> Option<KubeletStream> {
    let relays: Vec<_> = locate_relays(cacher).into_iter().filter(|relay| relay.node != target.node).collect();
    if relays.is_empty() {
        return None;
    }

    let attempts =
        relays.iter().map(|relay| Box::pin(async move { timeout(RELAY_TIMEOUT, through(tls, relay, target)).await? }));
    let result = select_ok(attempts).await.map(|(stream, _)| stream);
    result
        .inspect_err(|error| tracing::debug!(node = target.node, %error, "failed to reach a kubelet through a relay"))
        .ok()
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
    authenticate(tls, Box::new(TokioIo::new(transport)), target).await
}

/// Also checks the node's name. Nodes behind different NATs can have the same IP, and a relay could claim that of its target.
async fn authenticate(tls: &TlsConnector, transport: Box<dyn Stream>, target: &Location) -> io::Result<KubeletStream> {
    let stream = handshake(tls, transport, target).await?;
    let common_name = || {
        let (_, certificate) = X509Certificate::from_der(stream.get_ref().1.peer_certificates()?.first()?).ok()?;
        certificate.subject().iter_common_name().last()?.as_str().ok().map(str::to_owned)
    };

    let subject = common_name().unwrap_or_default();
    if subject.strip_prefix("system:node:") != Some(target.node.as_str()) {
        return Err(io::Error::other(format!("the certificate belongs to {subject:?}")));
    }
    Ok(stream)
}

fn locate_relays(cacher: &Cacher) -> Vec<Location> {
    let Some(nodes) = cacher.resource("", "nodes") else { return Vec::new() };

    relays::select(nodes.snapshot(&Scope::All).0.iter().filter_map(|entry| {
        let object = entry.decode();
        let location = Location::of(entry.name(), &object)?;
        Some((Rank::new(&Node::deserialize(&object).ok()?, location.host.parse().ok()?), location))
    }))
}
