//! The HTTP server on a `healthCheckNodePort`, from which external load balancers learn whether this node has endpoints.

use std::{convert::Infallible, future::ready, time::Duration};

use http::{HeaderValue, Response, StatusCode, header};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{net::TcpStream, time::timeout};

use crate::model::ServiceName;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Responds to one request, whatever its path, in kube-proxy's format.
pub async fn serve(client: TcpStream, service: &ServiceName, local_endpoints: usize, is_proxy_healthy: bool) {
    let body = json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": local_endpoints,
        "serviceProxyHealthy": is_proxy_healthy,
    });
    let mut response = Response::new(body.to_string());
    if local_endpoints == 0 || !is_proxy_healthy {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }

    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", local_endpoints.into());

    let respond = service_fn(|_| ready(Ok::<_, Infallible>(response.clone())));
    let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(client), respond);
    if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, connection).await {
        tracing::debug!(%service, %error, "failed to serve health check");
    }
}
