//! gRPC probes (`grpc.health.v1.Health/Check`), with the upstream kubelet's failure messages.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::{Code, transport::Endpoint};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use super::http::join;

/// Checks that `service` (empty for the whole server) is serving. Connects to `real_port` but reports `port` in errors.
pub(super) async fn check(
    (host, port): (&str, u16),
    real_port: u16,
    service: String,
    limit: Duration,
) -> Result<(), String> {
    let (address, seconds) = (join(host, port), limit.as_secs());
    let deadline = Instant::now() + limit;
    let endpoint = Endpoint::from_shared(format!("http://{}", join(host, real_port)))
        .and_then(|endpoint| endpoint.user_agent("kube-probe/1.36"))
        .map_err(|error| format!("error: failed to connect service at {address:?}: {error}"))?;

    // Upstream redials until the timeout. One attempt is enough here because the probe runs again soon.
    let Ok(Ok(channel)) = timeout_at(deadline, endpoint.connect()).await else {
        let cause = "context deadline exceeded";
        return Err(format!("timeout: failed to connect service {address:?} within {seconds}s: {cause}"));
    };
    let mut client = HealthClient::new(channel);
    let timed_out = || format!("timeout: health rpc did not complete within {seconds}s");
    let response =
        timeout_at(deadline, client.check(HealthCheckRequest { service })).await.map_err(|_elapsed| timed_out())?;
    match response.map(|response| response.into_inner().status()) {
        Ok(ServingStatus::Serving) => Ok(()),
        Ok(status) => Err(format!("service unhealthy (responded with {:?})", status.as_str_name())),
        Err(status) if status.code() == Code::Unimplemented => Err(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}",
            status.message()
        )),
        Err(status) if status.code() == Code::DeadlineExceeded => Err(timed_out()),
        Err(status) => Err(format!("error: health rpc probe failed: {}", crate::rpc_error(&status))),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::Server;

    use super::*;

    #[tokio::test]
    async fn health_status_determines_probe_result() {
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter.set_service_status("good", tonic_health::ServingStatus::Serving).await;
        reporter.set_service_status("bad", tonic_health::ServingStatus::NotServing).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(Server::builder().add_service(health).serve_with_incoming(TcpListenerStream::new(listener)));

        let probe = async |service: &str| {
            check(("127.0.0.1", 80), port, service.to_owned(), Duration::from_secs(5)).await.err().unwrap_or_default()
        };
        assert_eq!(probe("").await, "");
        assert_eq!(probe("good").await, "");
        assert_eq!(probe("bad").await, "service unhealthy (responded with \"NOT_SERVING\")");

        let unknown = "error: health rpc probe failed: rpc error: code = NotFound desc = service not registered";
        assert_eq!(probe("other").await, unknown);
    }

    #[tokio::test]
    async fn unresponsive_or_absent_server_times_out() {
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = silent.local_addr().expect("an address").port();
        let probe = async || check(("127.0.0.1", 80), port, String::new(), Duration::from_secs(1)).await;
        assert_eq!(probe().await, Err("timeout: health rpc did not complete within 1s".to_owned()));
        drop(silent);
        let absent = "timeout: failed to connect service \"127.0.0.1:80\" within 1s: context deadline exceeded";
        assert_eq!(probe().await, Err(absent.to_owned()));
    }
}
