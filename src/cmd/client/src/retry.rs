//! Retries a subcommand's API requests while the server is unavailable or overloaded.

use std::time::Duration;

use kube::{Client, client::retry::RetryPolicy};
use tower::{BoxError, ServiceBuilder};

/// As in client-go. They outlast a leader election, whereas kube's default leaves the user without a message for
/// minutes.
const RETRIES: u32 = 10;
const DELAY_MIN: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Adds retries to a client that has none.
pub fn with_retries(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let policy = RetryPolicy::new(DELAY_MIN, DELAY_MAX, RETRIES, true).expect("the delays are valid");
    let service = ServiceBuilder::new().retry(policy).map_err(BoxError::from).service_fn(move |request| {
        let client = client.clone();
        async move { client.send(request).await }
    });
    Client::new(service, namespace)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response, StatusCode};
    use kube::client::Body;
    use tokio::time::Instant;

    use super::*;

    /// Returns the status of a request to a server that is unavailable for `outage`, and the time until it arrives.
    async fn request_during(outage: Duration) -> (StatusCode, Duration) {
        let started = Instant::now();
        let server = tower::service_fn(move |_| async move {
            let status = if started.elapsed() < outage { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
            Ok::<_, Infallible>(Response::builder().status(status).body(Body::empty()).unwrap())
        });

        let response = with_retries(Client::new(server, "default")).send(Request::new(Body::empty())).await;
        (response.unwrap().status(), started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn request_outlasts_a_leader_election() {
        assert_eq!(request_during(Duration::from_secs(3)).await.0, StatusCode::OK);
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_outage_is_reported_within_seconds() {
        let (status, elapsed) = request_during(Duration::MAX).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(elapsed <= DELAY_MAX * RETRIES, "{elapsed:?}");
    }
}
