//! Clients that retry like client-go (`rest/request.go`, `with_retry.go` and Go's HTTP/2 transport) and fail over to
//! another server, as they would behind a load balancer.
//!
//! | result | action |
//! |---|---|
//! | 429 or 5xx with `Retry-After` | retry after that delay |
//! | no response; the request was not sent, or was refused with GOAWAY | retry on another server |
//! | no response; the request was sent | retry a GET on another server, otherwise fail |
//! | any other error | fail |

use std::{error::Error, io, sync::Arc, time::Duration};

use http::{Method, Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::Bytes,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use serde_json::json;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use crate::{cluster::Cluster, dial::dial};

/// Maximum attempts per request, as in client-go.
const MAX_ATTEMPTS: usize = 11;
/// Delay before failing over to another server.
const FAILOVER_DELAY: Duration = Duration::from_millis(20);
/// A response that takes longer than this counts as a failure.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between objects.
const THINK_TIME: Duration = Duration::from_millis(5);
/// The collection that the clients write to.
const COLLECTION: &str = "/api/v1/namespaces/default/configmaps";

/// The running clients, one per server.
pub struct RetryingClients {
    stop: watch::Sender<bool>,
    clients: JoinSet<(u64, Vec<String>)>,
}

struct Client {
    cluster: Arc<Cluster>,
    tls: Arc<ClientConfig>,
    servers: usize,
    /// The index of the current server.
    server: usize,
    connection: Option<SendRequest<Full<Bytes>>>,
}

/// A request that got no response.
struct TransportError {
    /// Whether the request was sent, so that the server may have processed it.
    sent: bool,
    cause: String,
}

impl RetryingClients {
    /// Starts one client per server.
    pub fn start(cluster: &Arc<Cluster>, servers: usize) -> Self {
        let (stop, stopping) = watch::channel(false);
        let (mut clients, tls) = (JoinSet::new(), cluster.api_client());
        for server in 0..servers {
            let client = Client { cluster: cluster.clone(), tls: tls.clone(), servers, server, connection: None };
            clients.spawn(client.work(stopping.clone()));
        }
        Self { stop, clients }
    }

    /// Stops the clients. Returns the number of successful requests and the failures.
    pub async fn end(mut self) -> (u64, Vec<String>) {
        self.stop.send_replace(true);
        let (mut succeeded, mut failures) = (0, Vec::new());
        while let Some(ended) = self.clients.join_next().await {
            match ended {
                Ok((count, failed)) => {
                    succeeded += count;
                    failures.extend(failed);
                }
                Err(error) => failures.push(error.to_string()),
            }
        }
        (succeeded, failures)
    }
}

impl Client {
    /// Creates, reads, updates and deletes one object after another until `stop` is set.
    async fn work(mut self, stop: watch::Receiver<bool>) -> (u64, Vec<String>) {
        let (own, mut succeeded, mut failures) = (self.server, 0, Vec::new());
        for number in 0_u64.. {
            if *stop.borrow() {
                break;
            }

            let name = format!("patient-{own}-{number}");
            let (object, body) = (format!("{COLLECTION}/{name}"), json!({"metadata": {"name": name}}).to_string());
            let requests: [(Method, &str, &str); 4] = [
                (Method::POST, COLLECTION, &body),
                (Method::GET, &object, ""),
                (Method::PUT, &object, &body),
                (Method::DELETE, &object, ""),
            ];

            for (method, path, body) in requests {
                match self.send_with_retries(&method, path, body).await {
                    Ok(()) => succeeded += 1,
                    Err(cause) => failures.push(format!("{method} {path} failed despite retries: {cause}")),
                }
            }

            tokio::time::sleep(THINK_TIME).await;
        }

        (succeeded, failures)
    }

    /// Sends a request, with retries as in the module documentation.
    async fn send_with_retries(&mut self, method: &Method, path: &str, body: &str) -> Result<(), String> {
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let request = Request::builder().method(method).uri(self.cluster.url(self.server) + path);
            let request = request.header(header::CONTENT_TYPE, "application/json").body(Full::from(body.to_owned()));
            let request = request.map_err(|error| error.to_string())?;
            let server_name = format!("s{}", self.server + 1);
            let pause = match timeout(REQUEST_TIMEOUT, self.send_once(request)).await {
                Err(_) => return Err(format!("{server_name} did not respond within {REQUEST_TIMEOUT:?}")),
                Ok(Ok(response)) if response.status().is_success() => return Ok(()),
                Ok(Ok(response)) => {
                    last_error =
                        format!("{server_name}: {} {}", response.status(), String::from_utf8_lossy(response.body()));
                    let Some(pause) = retry_after(&response) else { return Err(last_error) };
                    pause
                }
                Ok(Err(TransportError { sent, cause })) => {
                    last_error = format!("{server_name}: {cause}");
                    if sent && method != Method::GET {
                        return Err(last_error);
                    }
                    self.server = (self.server + 1) % self.servers;
                    self.connection = None;
                    FAILOVER_DELAY
                }
            };
            tokio::time::sleep(pause).await;
        }

        Err(last_error)
    }

    async fn send_once(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, TransportError> {
        let mut connection = match self.connection.take().filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => self.connect().await.map_err(|error| TransportError { sent: false, cause: error.to_string() })?,
        };

        let response = connection.try_send_request(request).await.map_err(|mut error| {
            // hyper returns the request if it was never sent.
            let unsent = error.take_message().is_some();
            let error = error.into_error();
            TransportError { sent: !unsent && !is_refused(&error), cause: format!("{error:?}") }
        })?;
        self.connection = Some(connection);
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|error| TransportError { sent: true, cause: format!("{error:?}") })?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn connect(&self) -> io::Result<SendRequest<Full<Bytes>>> {
        let stream = dial(self.cluster.api_address(self.server), self.tls.clone()).await?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.map_err(io::Error::other)?;
        // Connection errors surface on the requests.
        tokio::spawn(async move { drop(connection.await) });
        Ok(sender)
    }
}

/// Whether the server sent GOAWAY without processing the request (RFC 9113, section 6.8).
fn is_refused(error: &hyper::Error) -> bool {
    let source = error.source().and_then(|source| source.downcast_ref::<h2::Error>());
    // Requests that the server did process fail with a different error when the connection closes.
    source.is_some_and(|error| error.is_go_away() && error.is_remote())
}

/// The `Retry-After` delay, for the status codes on which client-go honours it.
fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let status = response.status();
    if status.as_u16() != 429 && !status.is_server_error() {
        return None;
    }
    let seconds = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, StatusCode};

    use super::*;

    #[test]
    fn retries_only_on_429_or_5xx_with_retry_after() {
        let response = |status: u16, after: Option<&'static str>| {
            let mut response = Response::new(());
            *response.status_mut() = StatusCode::from_u16(status).expect("a status");
            if let Some(after) = after {
                response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static(after));
            }
            retry_after(&response)
        };
        assert_eq!(response(429, Some("1")), Some(Duration::from_secs(1)));
        assert_eq!(response(500, Some("0")), Some(Duration::ZERO));
        assert_eq!(response(503, None), None);
        assert_eq!(response(409, Some("1")), None);
    }
}
