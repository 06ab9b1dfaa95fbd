//! gRPC probes (`grpc.health.v1.Health/Check`), with the upstream kubelet's failure messages.

use std::time::Duration;

use kubelet_base::rpc::RpcError;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, transport::Endpoint};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use super::http::join;

/// A failed gRPC probe.
#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    #[error("error: failed to connect service at {address:?}: {source}")]
    Endpoint { address: String, source: tonic::transport::Error },
    #[error("timeout: failed to connect service {address:?} within {seconds}s: context deadline exceeded")]
    Connect { address: String, seconds: u64 },
    #[error("timeout: health rpc did not complete within {seconds}s")]
    Timeout { seconds: u64 },
    #[error("service unhealthy (responded with {:?})", .0.as_str_name())]
    Unhealthy(ServingStatus),
    #[error("error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}", .0.message())]
    Unimplemented(tonic::Status),
    #[error("error: health rpc probe failed: {0}")]
    Rpc(#[source] RpcError),
}

/// Checks that `service` (empty for the whole server) is serving. Connects to `real_port` but reports `port` in errors.
pub(super) async fn check(
    (host, port): (&str, u16),
    real_port: u16,
    service: String,
    limit: Duration,
) -> Result<(), GrpcError> {
    let address = join(host, port);
    let seconds = limit.as_secs();
    let deadline = Instant::now() + limit;
    let endpoint = Endpoint::from_shared(format!("http://{}", join(host, real_port)))
        .and_then(|endpoint| endpoint.user_agent("kube-probe/1.36"))
        .map_err(|source| GrpcError::Endpoint { address: address.clone(), source })?;

    // Upstream redials until the timeout. One attempt is enough here because the probe runs again soon.
    let Ok(Ok(channel)) = timeout_at(deadline, endpoint.connect()).await else {
        return Err(GrpcError::Connect { address, seconds });
    };

    let mut client = HealthClient::new(channel);
    let Ok(response) = timeout_at(deadline, client.check(HealthCheckRequest { service })).await else {
        return Err(GrpcError::Timeout { seconds });
    };

    match response.map(|response| response.into_inner().status()) {
        Ok(ServingStatus::Serving) => Ok(()),
        Ok(status) => Err(GrpcError::Unhealthy(status)),
        Err(status) if status.code() == Code::Unimplemented => Err(GrpcError::Unimplemented(status)),
        Err(status) if status.code() == Code::DeadlineExceeded => Err(GrpcError::Timeout { seconds }),
        Err(status) => Err(GrpcError::Rpc(RpcError(status))),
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
            let result = check(("127.0.0.1", 80), port, service.to_owned(), Duration::from_secs(5)).await;
            result.err().map(|error| error.to_string()).unwrap_or_default()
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
        let probe = async || {
            check(("127.0.0.1", 80), port, String::new(), Duration::from_secs(1))
                .await
                .map_err(|error| error.to_string())
        };
        assert_eq!(probe().await, Err("timeout: health rpc did not complete within 1s".to_owned()));
        drop(silent);
        let absent = "timeout: failed to connect service \"127.0.0.1:80\" within 1s: context deadline exceeded";
        assert_eq!(probe().await, Err(absent.to_owned()));
    }
}
