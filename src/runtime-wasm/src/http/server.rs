//! The HTTP server of a container: its connections and its shutdown.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures::future::select;
use images::SpinImage;
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    FailureReason, LatencyBucket, Request, Response, connection, context::ServerContext, handler::Handler,
    spin::SpinApp,
};
use crate::{
    environment::Environment,
    error::RuntimeError,
    exit::{self, ExitStatus},
    listener::Listeners,
    loader::{HttpCode, LinkedProgram},
    spec::{ContainerSpec, HttpOptions},
};

/// The pause in requests after which a stopping server is drained.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that a stopping server keeps accepting requests.
const DRAIN_DELAY_MAX: Duration = Duration::from_secs(2);

/// Request statistics of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpStats {
    /// The number of requests received since the container started, without probes.
    pub requests: u64,
    /// The number of them that a guest on this node sent through memory.
    pub local_requests: u64,
    /// Requests that are queued or running, including any work that the guest does after its response.
    pub in_flight: u64,
    /// The number of failed requests since the container started.
    pub failures: [(FailureReason, u64); FailureReason::ALL.len()],
}

/// The HTTP server of one container.
pub(crate) struct HttpServer {
    pub(super) context: Arc<ServerContext>,
    app: App,
}

enum App {
    Component(Arc<Handler>),
    Spin(Arc<SpinApp>),
}

impl HttpServer {
    pub fn for_component(
        environment: &Arc<Environment>,
        pre: Arc<HttpCode>,
        program: &LinkedProgram,
        options: HttpOptions,
        kill: &CancellationToken,
    ) -> Arc<Self> {
        let context = ServerContext::new(environment.container.clone(), options, kill);
        let handler = Handler::new(context.clone(), environment.clone(), pre, program.initial_memory_bytes);
        Arc::new(Self { context, app: App::Component(handler) })
    }

    /// Links all components of a Spin application, and returns their programs too.
    pub fn for_spin(
        environment: &Environment,
        image: &SpinImage,
        spec: &ContainerSpec,
        kill: &CancellationToken,
    ) -> Result<(Arc<Self>, Vec<Arc<LinkedProgram>>), RuntimeError> {
        let context = ServerContext::new(environment.container.clone(), spec.http, kill);
        let (app, programs) = SpinApp::new(&context, environment, image, spec)?;
        Ok((Arc::new(Self { context, app: App::Spin(app) }), programs))
    }

    pub fn stats(&self) -> HttpStats {
        self.context.stats()
    }

    pub fn latency(&self) -> Vec<LatencyBucket> {
        self.context.latency.buckets()
    }

    /// Stops accepting connections. [`Self::serve`] returns once the requests in flight have finished.
    ///
    /// Proxies learn of a Pod's termination later than its node, and a request that meets a closing connection is lost. The
    /// server therefore first waits for a pause in the requests, for at most half of `grace`.
    pub async fn drain(&self, grace: Duration) {
        let _ = tokio::time::timeout(DRAIN_DELAY_MAX.min(grace / 2), quiet_period(&self.context.last_request)).await;
        self.context.drain.cancel();
    }

    pub fn is_accepting(&self) -> bool {
        !self.context.drain.is_cancelled()
    }

    /// Serves until the server is drained or killed, or a component turns out not to be instantiable.
    pub async fn serve(self: Arc<Self>, listeners: Listeners) -> ExitStatus {
        let context = &self.context;
        select(pin!(context.drain.cancelled()), pin!(listeners.accept(&self))).await;
        // This precedes the exit, so that the next container can bind the same addresses.
        drop(listeners);
        if let Some(status) = context.fatal.get() {
            return status.clone();
        }

        context.in_flight.close();
        Box::pin(context.kill.run_until_cancelled(context.in_flight.wait())).await;
        // A kill ends the requests too, possibly before this task sees it.
        if context.kill.is_cancelled() {
            ExitStatus::new(exit::KILLED, "killed at the end of its grace period")
        } else {
            ExitStatus::new(0, "")
        }
    }

    pub fn spawn_connection(self: &Arc<Self>, stream: TcpStream) {
        tokio::spawn(connection::serve(self.clone(), stream));
    }

    /// Handles a request with an absolute URI.
    pub(super) async fn handle(&self, request: Request, client: SocketAddr) -> Response {
        match &self.app {
            App::Component(handler) => handler.handle(request, None).await,
            App::Spin(app) => app.handle(request, client).await,
        }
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
