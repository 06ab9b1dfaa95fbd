//! The handling of one request: validation, routing, filters and forwarding.

mod error;
mod forward;
mod headers;
mod host;
mod request_body;
mod response_body;

use std::{borrow::Cow, convert::Infallible, sync::Arc};

use http::{Method, Request, Response, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use ingress_config::normalize_path;

pub use error::ProxyError;
pub use headers::{has_token, remove_hop_by_hop};
pub use request_body::{BodyReader, RequestBody};
pub use response_body::{Payload, ResponseBody};

use crate::{
    config::MAX_TARGET_BYTES,
    downstream::{Client, InFlight},
    routing::{self, Origin, Route},
};
use host::RequestHost;

enum Action {
    Redirect(Response<()>),
    Forward(Arc<Route>),
}

pub async fn handle(in_flight: InFlight, mut request: Request<Incoming>) -> Result<Response<ResponseBody>, Infallible> {
    let client = in_flight.client();
    let span = client.shared.tracer.as_ref().map(|tracer| telemetry::Span::http_server(tracer, &mut request));
    let (mut head, body) = request.into_parts();

    let mut counted = None;
    let result = match route(client, &mut head) {
        Ok(Action::Forward(route)) => {
            forward::forward(client, &route, &mut head, RequestBody::new(body), &mut counted).await
        }
        Ok(Action::Redirect(response)) => Ok(response.map(|()| (Payload::Empty, None))),
        Err(error) => Err(error),
    };
    let response = result.unwrap_or_else(|error| {
        tracing::debug!(%error, host = ?head.headers.get(header::HOST), path = head.uri.path(), "failed to proxy request");
        error.response().map(|text| (Payload::Text(text), None))
    });

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        *client.upgraded_request.lock() = counted.take();
    }

    if let Some(mut span) = span {
        span.set_status(response.status());
    }
    client.shared.metrics.count_response(response.status());
    Ok(response.map(|(payload, deadline)| ResponseBody::new(payload, deadline, in_flight, counted)))
}

/// Validates and normalizes a request, and finds its route.
fn route(client: &Client, request: &mut Parts) -> Result<Action, ProxyError> {
    if request.method == Method::CONNECT {
        return Err(ProxyError::ConnectMethod);
    }
    if request.uri.path_and_query().is_some_and(|target| target.as_str().len() > MAX_TARGET_BYTES) {
        return Err(ProxyError::TargetTooLong);
    }

    let host_header = host::resolve(request)?;
    let host = RequestHost::parse(host_header.as_ref())?;
    if let Cow::Owned(path) = normalize_path(request.uri.path()).ok_or(ProxyError::InvalidPath)? {
        routing::set_path(&mut request.uri, path)?;
    }
    // Before matching, so that routes see the same headers as backends.
    headers::sanitize_request(request)?;
    headers::add_forwarded(&mut request.headers, client, host_header.as_ref());

    let table = client.shared.routes.load();
    let hosts = table.hosts(client.listener.key).ok_or(ProxyError::NoRoute)?;
    let virtual_host = hosts.find(&host.name).ok_or(ProxyError::NoRoute)?;
    if let Some(server_name) = client.server_name.get().filter(|server_name| **server_name != host.name)
        && hosts.certificates(Some(server_name)) != hosts.certificates(Some(&host.name))
    {
        return Err(ProxyError::Misdirected);
    }
    let route = virtual_host.admit(request, client.peer_ip)?;

    // A moved listener is reached either directly or through a port forward from the standard port.
    let port = host.port.filter(|port| *port == client.listener.host_port).unwrap_or(client.listener.key.0);
    let origin = Origin { scheme: client.scheme(), host: &host.name, port };
    Ok(route.redirect(&origin, &request.uri)?.map_or_else(|| Action::Forward(route.clone()), Action::Redirect))
}
