//! Keeps a [reverse tunnel](reverse_tunnel) to the kubelet open on the node's API connection, for servers that cannot dial the node.

use std::{net::SocketAddr, time::Duration};

use api_client::pool::Pool;
use component_base::{Backoff, Tasks};
use http::Request;
use hyper_util::rt::TokioIo;
use kube::client::Body;
use reverse_tunnel::Stream;
use tokio::{sync::oneshot, time::Instant};
use tower::{BoxError, ServiceExt};

use crate::claim::Gate;

/// A new connection to a server ends the delay.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(300));
/// A tunnel that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(10);

pub async fn maintain(pool: Pool, kubelet: SocketAddr, gate: Gate, tasks: Tasks) {
    let mut reconnections = pool.reconnections();
    let mut backoff = BACKOFF;

    // A tunnel replaces any other of its node, so a second host with the node's name must open none.
    while gate.wait_for_start(None).await.is_ok() {
        reconnections.mark_unchanged();
        let opened = open(pool.clone()).await;
        let retry = async {
            match opened {
                Ok(transport) => {
                    let started = Instant::now();
                    serve(transport, kubelet, &tasks).await;
                    if started.elapsed() > STABLE_AFTER {
                        backoff.reset();
                    }
                }
                Err(error) => tracing::debug!(%error, "failed to open the reverse tunnel"),
            }
            backoff.wait().await;
        };

        tokio::select! {
            () = retry => {}
            Ok(()) = reconnections.changed() => backoff.reset(),
        }
    }
}

async fn open(pool: Pool) -> Result<Box<dyn Stream>, BoxError> {
    let response = pool.oneshot(Request::connect(reverse_tunnel::AUTHORITY).body(Body::empty())?).await?;
    if !response.status().is_success() {
        return Err(format!("the server responded with {}", response.status()).into());
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
}

/// Returns when the tunnel closes. It has a task of its own, so that its connections outlive its replacement.
async fn serve(transport: Box<dyn Stream>, kubelet: SocketAddr, tasks: &Tasks) {
    let (running, closed) = oneshot::channel::<()>();
    tasks.isolated().spawn("kubelet-tunnel-connection", async move {
        let _running = running;
        if let Err(error) = reverse_tunnel::serve(transport, kubelet).await {
            tracing::debug!(%error, "the reverse tunnel failed");
        }
    });
    let _ = closed.await;
}
