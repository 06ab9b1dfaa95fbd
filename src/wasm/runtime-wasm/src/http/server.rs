//! The HTTP server of a container: its connections and its shutdown.

use std::{
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use cri::start_events::StartEvent;
use futures::{
    FutureExt,
    future::{BoxFuture, select},
};
use http::{HeaderValue, StatusCode, Version, header::CONNECTION};
use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_util::task::TaskTracker;

use super::{
    AssetsBinding, Request, Response,
    assets::{Action, Site},
    connection::{self, FIRST_REQUEST_TIMEOUT},
    handler::Handler,
    listener::Listeners,
    spans,
    spin::SpinApp,
};
use crate::{
    container::{Container, exit::ExitStatus, guest::Guests},
    error::RuntimeError,
    trigger::{
        Task, Trigger, TriggerContext,
        invocation::{Callee, Invoker},
    },
};

/// The pause in requests after which a stopping server is drained.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that a stopping server keeps accepting requests.
const DRAIN_DELAY_MAX: Duration = Duration::from_secs(2);

/// The HTTP server of one container.
pub(crate) struct HttpServer {
    pub(super) invoker: Arc<Invoker>,
    /// The Pod IP and the port.
    pub(super) address: SocketAddr,
    pub(super) trusts_forwarded_proto: Option<bool>,
    /// Requests that arrived through memory instead of TCP, without probes.
    pub(super) local_requests: AtomicU64,
    /// When the latest request arrived that was not a probe.
    last_request: Mutex<Option<Instant>>,
    /// Set when the container starts to stop, which is before the drain.
    is_stopping: AtomicBool,
    connections: TaskTracker,
    app: App,
    site: Option<Arc<Site>>,
}

enum App {
    Component(Arc<Handler>),
    Spin(Arc<SpinApp>),
}

impl Trigger for HttpServer {
    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError> {
        let options = &context.spec.http;
        let address = SocketAddr::new(context.spec.pod.ip, options.port);
        let app = match context.guests {
            Guests::Program(guest) => {
                let Some(code) = guest.program.http_handler() else { return Ok(None) };
                App::Component(Handler::new(Callee::new(context.invoker(), guest), code.clone(), options))
            }
            Guests::Spin { app, .. } if !app.serves_http() => return Ok(None),
            Guests::Spin { app, components, .. } => {
                App::Spin(SpinApp::new(context.invoker(), app.clone(), components, options, address)?)
            }
        };

        let sites = &context.guests.environment().container.runtime.sites;
        let site = context.spec.assets.as_deref().map(|layer| sites.load(layer)).transpose()?;
        if let Some(site) = &site {
            let invoker = context.invoker();
            invoker.container.assets.get_or_init(|| AssetsBinding::new(site.clone(), &invoker));
        }

        Ok(Some(Self {
            invoker: context.invoker(),
            address,
            trusts_forwarded_proto: options.trusts_forwarded_proto,
            local_requests: AtomicU64::new(0),
            last_request: Mutex::new(None),
            is_stopping: AtomicBool::new(false),
            connections: TaskTracker::new(),
            app,
            site,
        }))
    }

    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError> {
        let resources = container.resources();
        let executor = &resources.runtime.executors.shared.http;
        let _executor = executor.enter();
        let supervisor = container.environment.filesystem.supervisor();
        let listeners = Listeners::open(&resources.network, self.address.port(), &self, supervisor)
            .map_err(RuntimeError::Listen)?;

        Ok(Task { executor: executor.clone(), run: self.serve(listeners).boxed() })
    }

    fn start_event(&self) -> Option<StartEvent> {
        let message = format!("Serving HTTP on port {}", self.address.port());
        Some(StartEvent { is_warning: false, reason: "Listening".to_owned(), message })
    }

    /// Proxies learn of a Pod's termination later than its node, and a request that meets a closing connection is lost. The
    /// server therefore first waits for a pause in the requests, for at most half of `grace`. Meanwhile, each HTTP/1
    /// response closes its connection, so that busy clients move to another Pod.
    fn before_drain(&self, grace: Duration) -> BoxFuture<'_, ()> {
        self.is_stopping.store(true, Ordering::Relaxed);
        Box::pin(async move {
            let _ = timeout(DRAIN_DELAY_MAX.min(grace / 2), quiet_period(&self.last_request)).await;
        })
    }
}

impl HttpServer {
    pub fn is_accepting(&self) -> bool {
        !self.invoker.drain.is_cancelled()
    }

    /// Serves until the server is drained or killed, or a component turns out not to be instantiable.
    async fn serve(self: Arc<Self>, listeners: Listeners) -> ExitStatus {
        select(pin!(self.invoker.drain.cancelled()), pin!(listeners.accept(&self))).await;

        // Boxed, because every idle container holds this future. Even a kill drops the listeners before the exit, so that the
        // next container can bind the same addresses.
        let closing = async {
            let _ = timeout(FIRST_REQUEST_TIMEOUT, self.close(listeners)).await;
            self.invoker.container.live.closed().await;
        };
        Box::pin(self.invoker.kill.run_until_cancelled(closing)).await;
        self.invoker.finish().await
    }

    /// Resolves when no connection is left that could deliver a request.
    async fn close(self: &Arc<Self>, listeners: Listeners) {
        listeners.close(self).await;
        self.connections.close();
        self.connections.wait().await;
    }

    /// Records the arrival of a request that is not a probe, and returns its time.
    pub(super) fn count_request(&self) -> Instant {
        let now = self.invoker.count_request();
        *self.last_request.lock() = Some(now);
        now
    }

    pub fn spawn_connection(self: &Arc<Self>, stream: TcpStream) {
        self.connections.spawn_on(connection::serve(self.clone(), stream), &self.invoker.container.executors.http);
    }

    /// Handles a request with an absolute URI.
    pub(super) async fn handle(&self, mut request: Request, client: SocketAddr) -> Response {
        let is_http1 = request.version() < Version::HTTP_2;
        let action = self.site.as_ref().map(|site| site.handle(&request, &self.invoker));
        let mut response = match action.unwrap_or(Action::CallGuest { not_found: None }) {
            Action::Respond(response) => response,
            Action::CallGuest { not_found } => {
                let response = match &self.app {
                    App::Component(handler) => {
                        let span = spans::start(&self.invoker.container, &mut request);
                        spans::end(span, handler.handle(request, None).await)
                    }
                    App::Spin(app) => app.handle(request, client).await,
                };
                match not_found.filter(|_| response.status() == StatusCode::NOT_FOUND) {
                    Some(replacement) => {
                        connection::discard(response.into_body());
                        *replacement
                    }
                    None => response,
                }
            }
        };

        // Closing the connection later could lose the client's next request.
        if is_http1 && (self.is_stopping.load(Ordering::Relaxed) || net_utils::inherited::is_handed_over()) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Waits until no request has arrived for [`QUIET_PERIOD`], counted from now at the earliest. A server that never had a request
/// does not wait.
async fn quiet_period(last_request: &Mutex<Option<Instant>>) {
    let started = Instant::now();
    let quiet_at = || last_request.lock().map(|last| last.max(started) + QUIET_PERIOD);
    while let Some(deadline) = quiet_at().filter(|deadline| *deadline > Instant::now()) {
        tokio::time::sleep_until(deadline).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn server_with_sparse_traffic_waits_for_proxies() {
        let last_request = Mutex::new(Some(Instant::now()));
        tokio::time::sleep(Duration::from_secs(60)).await;

        let stopped = Instant::now();
        let late_request = async {
            tokio::time::sleep(QUIET_PERIOD / 2).await;
            *last_request.lock() = Some(Instant::now());
        };
        let (waited, ()) = tokio::join!(
            async {
                quiet_period(&last_request).await;
                stopped.elapsed()
            },
            late_request
        );
        assert_eq!(waited, QUIET_PERIOD * 3 / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn server_without_traffic_stops_at_once() {
        let stopped = Instant::now();
        quiet_period(&Mutex::new(None)).await;
        assert_eq!(stopped.elapsed(), Duration::ZERO);
    }
}
