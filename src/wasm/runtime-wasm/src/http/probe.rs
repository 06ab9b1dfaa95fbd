//! Kubelet probes. A probe runs the guest's handler like any request, but is not traffic: it is not counted, does not delay a
//! drain, and keeps no instance alive.

use std::{io, net::SocketAddr, sync::Arc};

use http::header::USER_AGENT;
use http_body_util::BodyExt;
use tokio_util::task::AbortOnDropHandle;
use wasmtime_wasi_http::WasiBody;

use super::{Chain, HttpServer, Request, connection};
use crate::trigger::invocation::Origin;

/// The kubelet reads this much of a response's body.
const BODY_BYTES_MAX: usize = 10 << 10;

/// The request extension that marks a probe from within this process.
#[derive(Clone, Copy)]
struct Probe;

/// Returns whether `request` is a probe. One that arrives over TCP is recognized by the kubelet's default `User-Agent`.
pub(super) fn is_probe(request: &Request) -> bool {
    let has_user_agent = |prefix| request.headers().get(USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(prefix));
    request.extensions().get::<Probe>().is_some() || has_user_agent(b"kube-probe/")
}

/// A long queue must not fail a liveness probe. Any client can send the `User-Agent`, so that alone gives no priority.
pub(super) fn origin(request: &Request, chain: Option<&Chain>) -> Origin {
    if chain.is_some_and(Chain::is_nested) {
        Origin::Nested
    } else if request.extensions().get::<Probe>().is_some() {
        Origin::Kubelet
    } else {
        Origin::External
    }
}

impl HttpServer {
    /// Runs a probe on the guests' threads, as if it had arrived from the Pod's own IP. Dropping the future cancels it.
    pub(super) async fn probe(self: Arc<Self>, request: http::Request<()>) -> io::Result<http::Response<Vec<u8>>> {
        let mut request = request.map(|()| WasiBody::default());
        request.extensions_mut().insert(Probe);

        let local = self.address;
        let executor = self.invoker.container.executors.http.clone();
        let exchange = executor.spawn(async move {
            let (head, mut body) =
                connection::respond(&self, request, local, SocketAddr::new(local.ip(), 0)).await.into_parts();

            let mut start = Vec::new();
            while start.len() < BODY_BYTES_MAX
                && let Some(frame) = body.frame().await
            {
                if let Ok(data) = frame.map_err(|_| io::ErrorKind::UnexpectedEof)?.into_data() {
                    start.extend_from_slice(&data[..data.len().min(BODY_BYTES_MAX - start.len())]);
                }
            }

            // Abandoning the rest would discard the instance.
            if start.len() == BODY_BYTES_MAX {
                connection::discard(body);
            }
            Ok(http::Response::from_parts(head, start))
        });
        AbortOnDropHandle::new(exchange).await?
    }
}
