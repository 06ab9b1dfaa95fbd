//! Serves the connection of one site.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Json,
    body::{Body, to_bytes},
    response::{IntoResponse, Response},
};
use fleet::{
    progress::CONFLICT_MESSAGE,
    protocol::{
        CERTIFICATE_PATH, ENROLL_PATH, INSTANCE_HEADER, MESSAGE_BYTES_MAX, REPORT_PATH, SERVICES_PATH, SESSION_PATH,
    },
};
use http::{HeaderMap, Method, Request, StatusCode, header};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::api::{Patch, PatchParams};
use net_utils::connections::{Connection, Trust};
use reverse_tunnel::Stream;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, field};

use crate::{Hub, enrollment, services, session::Session, tunnel_name};

/// How long a connection may be without a session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// These find a site that has lost its power or its link. The site's own pings keep its NAT mapping.
const PING_INTERVAL: Duration = Duration::from_secs(180);
const PING_TIMEOUT: Duration = Duration::from_secs(30);
const STREAMS_MAX: u32 = 64;
/// Bounds the memory of a download over a slow link.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// The status and the message of an error response.
pub struct Rejection(pub StatusCode, pub String);

impl Rejection {
    pub fn unavailable(cause: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, cause.to_string())
    }
}

impl From<kube::Error> for Rejection {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 422 => Self(StatusCode::UNPROCESSABLE_ENTITY, status.message),
            error => Self::unavailable(error),
        }
    }
}

struct Peer {
    hub: Arc<Hub>,
    certificate_digest: String,
    limits: Connection,
    session: OnceLock<Arc<Session>>,
    closed: CancellationToken,
}

/// Returns when the connection breaks, its site is revoked, or the server stops.
pub async fn serve(hub: Arc<Hub>, stream: Box<dyn Stream>, certificate_digest: String, limits: Connection) {
    let closed = hub.config.tasks.stopping().child_token();
    let _close_on_return = closed.clone().drop_guard();
    let peer = Arc::new(Peer { hub, certificate_digest, limits, session: OnceLock::new(), closed: closed.clone() });

    // At this level, the span is also on the warnings of the default filter.
    let span = tracing::error_span!("site_connection", site = field::Empty);
    let service = service_fn(|request: Request<Incoming>| {
        let peer = peer.clone();
        async move {
            // Boxed, so that the task of each request is only as large as its own handler.
            let response = Box::pin(peer.handle(request.map(Body::new))).await;
            Ok::<_, Infallible>(response.unwrap_or_else(|Rejection(status, message)| (status, message).into_response()))
        }
        .instrument(span.clone())
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service);

    let lacks_session = async {
        tokio::time::sleep(SESSION_TIMEOUT).await;
        peer.session.get().is_none()
    };
    tokio::select! {
        ended = connection => tracing::debug!(parent: &span, ?ended, "the connection of a site ended"),
        true = lacks_session => {}
        () = closed.cancelled() => {}
    }
}

impl Peer {
    async fn handle(&self, request: Request<Body>) -> Result<Response, Rejection> {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let Some(session) = self.session.get() else {
            return match (method, path.strip_prefix(SESSION_PATH)) {
                (Method::GET, Some(name)) => self.start_session(name, request.headers()).await,
                (Method::POST, None) if path == ENROLL_PATH => {
                    Ok(Json(enrollment::enroll(&self.hub, request, &self.certificate_digest).await?).into_response())
                }
                _ => Err(Rejection(StatusCode::UNAUTHORIZED, "the connection has no session".to_owned())),
            };
        };

        match (method, path.as_str()) {
            // The devices must not write data under one name, or lock each other out.
            (_, path) if session.has_conflict() && (path.starts_with(SERVICES_PATH) || path == CERTIFICATE_PATH) => {
                return Err(Rejection::unavailable(CONFLICT_MESSAGE));
            }
            (_, path) if path.starts_with(SERVICES_PATH) => {
                return services::forward(&self.hub, &session.site(), request).await;
            }
            (Method::GET, _) => return self.read_registry(session, request).await,
            (Method::PUT, REPORT_PATH) => session.set_report(read_json(request.into_body()).await?),
            (Method::PUT, CERTIFICATE_PATH) => {
                self.replace_certificate(session, read_json(request.into_body()).await?).await?
            }
            (Method::CONNECT, _) => self.accept_tunnel(session, request),
            _ => return Err(Rejection(StatusCode::NOT_FOUND, "unknown request".to_owned())),
        }
        Ok(StatusCode::OK.into_response())
    }

    async fn start_session(&self, name: &str, headers: &HeaderMap) -> Result<Response, Rejection> {
        let instance = headers.get(INSTANCE_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let (session, assignments) =
            Session::start(&self.hub, name, &self.certificate_digest, instance, self.closed.clone()).await?;
        if self.session.set(session).is_ok() {
            // Until now, the name was only the client's claim.
            Span::current().record("site", name);
        } else {
            self.closed.cancel();
        }
        self.limits.promote(Trust::Member);
        Ok(assignments.into_response())
    }

    async fn read_registry(&self, session: &Session, request: Request<Body>) -> Result<Response, Rejection> {
        let path = request.uri().path().to_owned();
        let mut is_allowed = false;
        for (name, digest) in session.versions() {
            is_allowed = is_allowed
                || self.hub.versions.get(&name, &digest).await.map_err(Rejection::unavailable)?.paths.contains(&path);
        }
        if !is_allowed {
            return Err(Rejection(StatusCode::FORBIDDEN, format!("{path} is not in a channel of this site")));
        }

        // A new request, because the hub's own client must get none of the site's other headers.
        let mut read = Request::get(path);
        if let Some(range) = request.headers().get(header::RANGE) {
            read = read.header(header::RANGE, range);
        }
        let read = read.body(kube::client::Body::empty()).map_err(Rejection::unavailable)?;
        Ok(self.hub.client.send(read).await?.map(Body::new))
    }

    async fn replace_certificate(&self, session: &Session, digest: String) -> Result<(), Rejection> {
        let patch = json!({"metadata": {"uid": session.uid}, "spec": {"certificateDigest": digest}});
        self.hub.api().patch(&session.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        tracing::info!("a site has renewed its certificate");
        Ok(())
    }

    fn accept_tunnel(&self, session: &Session, request: Request<Body>) {
        let tunnels = self.hub.config.tunnels.clone();
        let name = tunnel_name(&session.name);
        let upgrade = hyper::upgrade::on(request);
        let serve = async move {
            let registered = async { tunnels.register(&name, Box::new(TokioIo::new(upgrade.await?))).await };
            if let Err(error) = registered.await {
                tracing::debug!(%error, "a reverse tunnel failed");
            }
        };
        self.hub.config.tasks.isolated().spawn("site-tunnel", serve.in_current_span());
    }
}

pub async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, Rejection> {
    let invalid = |problem: String| Rejection(StatusCode::BAD_REQUEST, format!("invalid message: {problem}"));
    let bytes = to_bytes(body, MESSAGE_BYTES_MAX).await.map_err(|error| invalid(error.to_string()))?;
    serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))
}
