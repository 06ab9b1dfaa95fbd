//! Serves the Service `kube-system/hub`, whose HTTP requests cross the uplink to the Services that the hub has offered.
//!
//! It stores nothing. While the hub is out of reach it responds with 503, and a trigger's retries keep the data.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use api_client::Reflector;
use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use component_base::{Backoff, errors::error_chain};
use fleet::protocol::SERVICES_PATH;
use futures::{StreamExt, stream::FuturesUnordered};
use http::{Request, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use kube::{
    Api,
    api::{ListParams, Patch, PatchParams},
    runtime::watcher::Config,
};
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tower::BoxError;

use crate::{NAMESPACE, Site, uplink::Uplink};

const NAME: &str = "hub";
const MANAGER: &str = "coracle-site";
/// The port on the leader's IP.
const PORT: u16 = 6444;
/// Half of the hub's limit of streams, so that reports and downloads never wait for these.
const REQUESTS_MAX: usize = 32;
const CONNECTIONS_MAX: usize = 1024;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// Listens once the hub has offered a Service.
pub async fn run(site: &Site, uplink: &Uplink) {
    // The sender is in `site`, so there is no error.
    let _ = site.assignment.subscribe().wait_for(|it| it.as_ref().is_some_and(|it| it.has_services)).await;
    let on_error = |error| tracing::warn!(%error, "failed to serve the Service of the hub; retrying");
    BACKOFF.retry(|| Box::pin(serve(site, uplink)), on_error).await;
}

async fn serve(site: &Site, uplink: &Uplink) -> Result<(), BoxError> {
    let mut node_changes = Reflector::new(Api::<Node>::all(site.client.clone()), Config::default(), |node| {
        Some(Vec::from_iter(ips(&node).map(IpNet::from).chain(cluster_network::blocks::all(&node))))
    });
    let mut sources = BTreeMap::new();
    node_changes.next().await.ok_or("the watch of the nodes has ended")?.apply_to(&mut sources);

    let listener = listen(site).await?;
    let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                // The hub takes every request for the site's own, so other hosts of the LAN must not send any.
                let (stream, peer) = accepted?;
                if peer.ip().is_loopback() || sources.values().flatten().any(|source| source.contains(&peer.ip())) {
                    connections.push(serve_connection(stream, uplink, &requests));
                }
            }
            Some(()) = connections.next() => {}
            Some(delta) = node_changes.next() => {
                delta.apply_to(&mut sources);
            }
        }
    }
}

/// Binds an address of this host that Pods reach, and makes it the endpoint of the Service.
async fn listen(site: &Site) -> Result<TcpListener, BoxError> {
    let parameters = PatchParams::apply(MANAGER).force();
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME}, "spec": {"ports": [{"port": 80}]}});
    let service = Api::<Service>::namespaced(site.client.clone(), NAMESPACE)
        .patch(NAME, &parameters, &Patch::Apply(service))
        .await?;
    let cluster_ip: IpAddr = service.spec.and_then(|spec| spec.cluster_ip).unwrap_or_default().parse()?;

    // Of the addresses of all servers and nodes, only this host's can be bound.
    let servers = Api::<EndpointSlice>::namespaced(site.client.clone(), "default").get("kubernetes").await?;
    let servers = servers.endpoints.into_iter().flatten().flat_map(|it| it.addresses).filter_map(|it| it.parse().ok());
    let nodes = Api::<Node>::all(site.client.clone()).list(&ListParams::default()).await?;
    let candidates =
        Vec::from_iter(servers.chain(nodes.iter().flat_map(ips)).filter(|ip| ip.is_ipv4() == cluster_ip.is_ipv4()));

    // An endpoint must not be on loopback, except in the CIDRs of the userspace datapath.
    let address =
        |ip: IpAddr| if ip.is_loopback() { SocketAddr::new(cluster_ip, 0) } else { SocketAddr::new(ip, PORT) };
    let listener = TcpListener::bind(&*Vec::from_iter(candidates.into_iter().map(address))).await?;

    let local = listener.local_addr()?;
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": NAME, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": if local.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": [{"addresses": [local.ip()], "conditions": {"ready": true}}],
        "ports": [{"name": "", "port": local.port()}],
    });
    Api::<EndpointSlice>::namespaced(site.client.clone(), NAMESPACE)
        .patch(NAME, &parameters, &Patch::Apply(slice))
        .await?;
    Ok(listener)
}

fn ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    node.status.iter().flat_map(|status| status.addresses.iter().flatten()).filter_map(|it| it.address.parse().ok())
}

async fn serve_connection(stream: TcpStream, uplink: &Uplink, requests: &Arc<Semaphore>) {
    // Without it, responses are only delayed.
    let _ = stream.set_nodelay(true);
    let service = service_fn(|request| async {
        let unavailable = |error: BoxError| {
            let message = format!("failed to reach the hub: {}\n", error_chain(&*error));
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        };
        Ok::<_, Infallible>(forward(request, uplink, requests).await.unwrap_or_else(unavailable))
    });
    if let Err(error) =
        http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).await
    {
        tracing::debug!(%error, "a connection to the Service of the hub failed");
    }
}

async fn forward(request: Request<Incoming>, uplink: &Uplink, requests: &Arc<Semaphore>) -> Result<Response, BoxError> {
    let permit = requests.clone().acquire_owned().await?;
    let sender = uplink.sender().ok_or("the site is offline")?;

    let (mut head, body) = request.into_parts();
    // The prefix keeps a Pod from the other requests of the protocol.
    let target =
        head.uri.path_and_query().and_then(|it| it.as_str().strip_prefix('/')).ok_or("the request has no path")?;
    head.uri = format!("{SERVICES_PATH}{target}").parse()?;
    head.version = Version::HTTP_2;
    head.headers.remove(header::HOST);

    let mut response = sender.send(Request::from_parts(head, Body::new(body))).await?;
    *response.version_mut() = Version::HTTP_11;
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held_until_the_end = &permit;
            frame
        }))
    }))
}
