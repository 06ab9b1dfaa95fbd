//! HTTP and TCP probes of Wasm containers, without a TCP connection per probe.
//!
//! The kubelet sends each [`Probe`] through a [`SharedClient`](crate::rpc::SharedClient), so probes that are due together share their
//! syscalls and wake-ups.

use std::time::Duration;

use futures::FutureExt;
use tokio::time::timeout;

use crate::{
    protocol::{Probe, ProbeOutcome, ProbeResponse},
    rpc::Server,
};

/// Serves probes on the runtime's socket. `run` is cancelled at the probe's timeout, or if the kubelet disconnects.
pub fn serve<F>(server: &Server, run: impl Fn(Probe) -> F + Send + Sync + 'static)
where
    F: Future<Output = ProbeResponse> + Send + 'static,
{
    server.handle(move |probe: Probe| {
        let response = timeout(Duration::from_millis(probe.timeout_ms), run(probe));
        response.map(|response| Ok(response.unwrap_or(ProbeOutcome::TimedOut.into())))
    });
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;
    use crate::rpc::{Peer, SharedClient};

    fn request(port: u32) -> Probe {
        Probe { port, timeout_ms: 600_000, ..Probe::default() }
    }

    /// Returns the port as the status. Port 0 never responds.
    async fn echo(request: Probe) -> ProbeResponse {
        if request.port == 0 {
            std::future::pending::<()>().await;
        }
        ProbeResponse { status: request.port, ..ProbeOutcome::Completed.into() }
    }

    #[tokio::test]
    async fn stalled_probe_times_out_without_blocking_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cri.ipc");
        let (server, serving) = Server::bind(Peer::Runtime, &path).unwrap();
        serve(&server, echo);
        tokio::spawn(serving);

        let client = SharedClient::new(Peer::Runtime, path);

        let others = join_all((1..=300).map(|port| client.call(request(port), Vec::new())));
        tokio::select! {
            biased;
            response = client.call(request(0), Vec::new()) => panic!("unexpected response: {response:?}"),
            responses = others => assert!(responses.into_iter().map(|it| it.unwrap().status).eq(1..=300)),
        }

        let response = client.call(Probe { timeout_ms: 1, ..request(0) }, Vec::new()).await;
        assert_eq!(response.unwrap(), ProbeOutcome::TimedOut.into());
    }
}
