//! The `proxy` subresource of Nodes, Pods and Services.
//!
//! The name in the URL has the form `SCHEME:NAME:PORT`, `NAME:PORT` or `NAME`.

#[cfg(test)]
mod fuzz;
mod html;
mod links;
mod path;

use std::sync::Arc;

use admission::Operation;
use apimachinery::{json::str_field, status::Status};
use auth::Attributes;
use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header, uri::PathAndQuery};
use hyper::body::Incoming;
use net_utils::http1;
use reverse_tunnel::Stream;
use rustls::{ClientConfig, pki_types::ServerName};
use serde_json::{Value, json};
use tokio_rustls::TlsConnector;

use self::{
    links::Links,
    path::{ProxyPath, encode_path},
};
use super::{
    kubelet::{self, Backend},
    stream,
};
use crate::{
    admit::Admission,
    cacher::Scope,
    chain,
    core::Core,
    endpoints::{Context, Failure, HandlerResult},
    fail, keys, query,
    resources::Resource,
};

/// Hop-by-hop headers, which a proxy must not forward.
const HOP_BY_HOP: &[&str] =
    &["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];

/// Tells the backend the path that the client requested.
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// A parsed proxy name. Omitted parts are empty.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Target<'n> {
    scheme: &'n str,
    name: &'n str,
    port: &'n str,
}

impl<'n> Target<'n> {
    fn parse(text: &'n str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("", *name, ""),
            [name, port] => ("", *name, *port),
            [scheme, name, port] => (*scheme, *name, *port),
            _ => return None,
        };
        (matches!(scheme, "" | "http" | "https") && !name.is_empty()).then_some(Self { scheme, name, port })
    }

    /// Returns the TLS settings for the `https` scheme. The backend's certificate is not verified.
    fn tls(&self, backend: &Backend) -> Option<(String, Arc<ClientConfig>)> {
        (self.scheme == "https").then(|| (backend.host.clone(), Arc::new(net_utils::tls::insecure_client_config())))
    }
}

/// Handles a proxy request.
pub async fn proxy(
    core: &Arc<Core>,
    context: &Context,
    resource: &Resource,
    mut request: Request<Body>,
) -> HandlerResult {
    let info = &context.info;
    let target = Target::parse(&info.name).ok_or_else(|| {
        Box::new(Status::bad_request(format!("invalid {} request {:?}", resource.singular, info.name)))
    })?;
    core.cacher.sync().await?;
    let upgrade = request.headers().contains_key(header::UPGRADE);
    if upgrade && resource.name == "nodes" {
        // A WebSocket GET can run commands on a kubelet, so `get` permission is not enough.
        let attributes = Attributes { verb: "create".to_owned(), ..chain::attributes(info, &context.user) };
        chain::check_permission(core, &attributes).await?;
    }

    let ProxyPath { prefix, backend: requested_path } = ProxyPath::split(info);
    let path = admit(core, context, resource, requested_path).await?;
    let destination = Destination::resolve(core, context, resource, &target)?;
    let query = context.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    if path.is_empty() && !upgrade && matches!(*request.method(), Method::GET | Method::HEAD) {
        // Without the slash, a browser would resolve relative links outside the proxy.
        return redirect(&format!("{prefix}/{query}"));
    }

    let path = format!("/{}", path.strip_prefix('/').unwrap_or(&path));
    let uri = Uri::from(PathAndQuery::try_from(format!("{path}{query}")).map_err(invalid_path)?);
    let forwarded_uri = HeaderValue::try_from(format!("{prefix}{path}").into_bytes()).map_err(invalid_path)?;
    request.headers_mut().insert(FORWARDED_URI, forwarded_uri);
    let (response, authority) = match &destination {
        Destination::Kubelet(location) => {
            let response = forward(request, uri, |outgoing| core.kubelets.send(location, outgoing)).await?;
            (response, format!("{}:{}", location.host, location.port))
        }
        Destination::Backend(backend) => {
            let response = forward(request, uri, |outgoing| send(core, backend, target.tls(backend), outgoing)).await?;
            (response, format!("{}:{}", backend.host, backend.port))
        }
    };
    Ok(Links { prefix, authority }.rewrite_response(response))
}

/// Runs admission on the proxy options, and returns the backend's path, which admission may have changed.
async fn admit(core: &Core, context: &Context, resource: &Resource, path: &str) -> Result<String, Failure> {
    let decoded = query::decode_path(path);
    let mut options = json!({"apiVersion": "v1", "kind": format!("{}ProxyOptions", resource.kind)});
    if !decoded.is_empty() {
        options["path"] = decoded.as_str().into();
    }

    Admission::new(core, context, resource, Some("proxy"), false).action(Operation::Connect, &mut options).await?;
    let admitted = str_field(&options, "path");
    Ok(if admitted == decoded { path.to_owned() } else { encode_path(admitted) })
}

fn redirect(location: &str) -> HandlerResult {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response
        .headers_mut()
        .insert(header::LOCATION, HeaderValue::from_bytes(location.as_bytes()).map_err(invalid_path)?);
    Ok(response)
}

fn invalid_path(error: impl std::fmt::Display) -> Failure {
    Status::bad_request(format!("invalid proxy path: {error}")).into()
}

/// The server that receives a proxied request.
enum Destination {
    /// A kubelet's API, to which the API server authenticates.
    Kubelet(kubelet::Location),
    Backend(Backend),
}

impl Destination {
    fn resolve(core: &Core, context: &Context, resource: &Resource, target: &Target<'_>) -> Result<Self, Failure> {
        Ok(Self::Backend(match resource.name.as_str() {
            "nodes" => {
                let location = kubelet::locate(core, target.name)?;
                let port = if target.port.is_empty() { location.port } else { parse_port(target.port)? };
                if target.scheme != "http" && port == location.port {
                    return Ok(Self::Kubelet(location));
                }
                Backend { host: location.host, port, node: None }
            }
            "pods" => pod_backend(core, context, target)?,
            _ => backend(core, &context.info.namespace, target.name, target.port)?,
        }))
    }
}

/// Forwards a request to `uri` using `send`, and returns the response. If the backend accepts an upgrade, the two
/// connections are spliced.
///
/// # Errors
/// Returns the error of `send`.
pub async fn forward<F>(mut request: Request<Body>, uri: Uri, send: impl FnOnce(Request<Body>) -> F) -> HandlerResult
where
    F: Future<Output = Result<Response<Incoming>, Failure>>,
{
    let upgrade = request.headers().contains_key(header::UPGRADE);
    let client = upgrade.then(|| hyper::upgrade::on(&mut request));
    let (parts, body) = request.into_parts();
    let mut outgoing = Request::new(body);
    *outgoing.method_mut() = parts.method;
    *outgoing.uri_mut() = uri;
    *outgoing.headers_mut() = if upgrade { parts.headers } else { without_hop_by_hop(&parts.headers) };

    let mut response = send(outgoing).await?;
    if let Some(client) = client.filter(|_| kubelet::is_switching_protocols(&response)) {
        stream::splice(client, hyper::upgrade::on(&mut response));
        let (parts, _) = response.into_parts();
        return Ok(Response::from_parts(parts, Body::empty()));
    }

    let (mut parts, body) = response.into_parts();
    for name in HOP_BY_HOP {
        parts.headers.remove(*name);
    }
    Ok(Response::from_parts(parts, Body::new(body)))
}

fn without_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let mut headers = headers.clone();
    for name in HOP_BY_HOP {
        headers.remove(*name);
    }
    headers
}

fn parse_port(port: &str) -> Result<u16, Failure> {
    port.parse().map_err(|_| Box::new(Status::bad_request(format!("invalid port {port:?}"))))
}

fn pod_backend(core: &Core, context: &Context, target: &Target<'_>) -> Result<Backend, Failure> {
    let pods = core.cacher.resource("", "pods");
    let entry = pods.and_then(|pods| pods.get(&keys::object(&context.info.namespace, target.name)));
    let pod = entry.ok_or_else(|| Box::new(fail::not_found("", "pods", target.name)))?.object();
    let address = pod.pointer("/status/podIP").and_then(Value::as_str).unwrap_or_default();
    if address.is_empty() {
        return Err(Status::bad_request("address not allowed").into());
    }

    let containers = pod.pointer("/spec/containers").and_then(Value::as_array).into_iter().flatten();
    let ports = || containers.clone().flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let named = |name: &str| ports().find(|port| port["name"] == name).and_then(|port| port["containerPort"].as_u64());
    let port = match target.port {
        "" => ports().find_map(|port| port["containerPort"].as_u64()).and_then(|port| u16::try_from(port).ok()),
        text => match named(text) {
            Some(port) => u16::try_from(port).ok(),
            None => Some(parse_port(text)?),
        },
    };

    let node = pod.pointer("/spec/nodeName").and_then(Value::as_str).map(str::to_owned);
    Ok(Backend { host: address.to_owned(), port: port.unwrap_or(80), node })
}

/// Picks a random ready endpoint of a Service. `service_port` is a port name or number, or empty if the Service has one port.
///
/// # Errors
/// Returns 404 if the Service does not exist, and 503 if it has no such port or no ready endpoint.
pub fn backend(core: &Core, namespace: &str, name: &str, service_port: &str) -> Result<Backend, Failure> {
    let services = core.cacher.resource("", "services");
    let entry = services.and_then(|services| services.get(&keys::object(namespace, name)));
    let service = entry.ok_or_else(|| Box::new(fail::not_found("", "services", name)))?.object();
    let ports: Vec<&Value> = service.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten().collect();
    let is_match = |port: &&&Value| match service_port {
        "" => ports.len() == 1,
        text => port["name"] == text || port["port"].as_u64().is_some_and(|number| number.to_string() == text),
    };
    let port = ports.iter().find(is_match).ok_or_else(|| {
        let msg = format!("no service port {:?} found for service {:?}", service_port, name);
        Box::new(Status::service_unavailable(msg))
    })?;
    let port_name = port["name"].as_str().unwrap_or_default();
    let slices = core.cacher.resource("discovery.k8s.io", "endpointslices");
    let slices = slices.map(|slices| slices.list(&Scope::Namespace(namespace.to_owned()), None, |_| true).0);
    let mut backends = Vec::new();
    for slice in slices.unwrap_or_default() {
        if slice.labels.get("kubernetes.io/service-name").map(String::as_str) != Some(name) {
            continue;
        }

        let slice = slice.object();
        let list = |field: &str| slice[field].as_array().cloned().unwrap_or_default();
        let number = list("ports")
            .iter()
            .find(|port| port["name"].as_str().unwrap_or_default() == port_name)
            .and_then(|port| port["port"].as_u64())
            .and_then(|port| u16::try_from(port).ok());

        let ready = list("endpoints").into_iter().filter(|endpoint| endpoint["conditions"]["ready"] != false);
        backends.extend(ready.filter_map(|endpoint| {
            let node = endpoint["nodeName"].as_str().map(str::to_owned);
            Some(Backend { host: endpoint["addresses"][0].as_str()?.to_owned(), port: number?, node })
        }));
    }

    let mut byte = [0; 2];
    core.entropy.fill(&mut byte);
    let count = backends.len();
    let chosen = (count > 0).then(|| backends.swap_remove(usize::from(u16::from_be_bytes(byte)) % count));
    chosen
        .ok_or_else(|| Box::new(Status::service_unavailable(format!("no endpoints available for service {:?}", name))))
}

/// Sends a request on a new connection. `tls` holds the server name and client configuration, if TLS is to be used.
///
/// # Errors
/// Returns 503 if the backend is unreachable.
pub async fn send(
    core: &Core,
    backend: &Backend,
    tls: Option<(String, Arc<ClientConfig>)>,
    mut request: Request<Body>,
) -> Result<Response<Incoming>, Failure> {
    let Backend { host, port, .. } = backend;
    let unreachable = |msg: String| -> Failure {
        Box::new(Status::service_unavailable(format!("error trying to reach service: dial tcp {host}:{port}: {msg}")))
    };
    let tcp = kubelet::dial(core, backend).await.map_err(|error| unreachable(error.to_string()))?;
    let stream: Box<dyn Stream> = match tls {
        Some((name, config)) => {
            let name = ServerName::try_from(name).map_err(|error| unreachable(error.to_string()))?;
            let tls = TlsConnector::from(config).connect(name, tcp).await;
            Box::new(tls.map_err(|error| unreachable(error.to_string()))?)
        }
        None => tcp,
    };

    if let Ok(host) = format!("{host}:{port}").parse() {
        request.headers_mut().insert(header::HOST, host);
    }
    http1::send(stream, request).await.map_err(|error| unreachable(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_scheme_name_and_port() {
        let target = |scheme, name, port| Some(Target { scheme, name, port });
        for (text, want) in [
            ("web", target("", "web", "")),
            ("web:80", target("", "web", "80")),
            ("https:web:", target("https", "web", "")),
            ("http:web:http", target("http", "web", "http")),
            ("ftp:web:80", None),
            ("a:b:c:d", None),
            (":80", None),
        ] {
            assert_eq!(Target::parse(text), want, "{text}");
        }
    }
}
