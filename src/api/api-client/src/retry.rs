//! Retries a subcommand's API requests while the server is unavailable or overloaded.

use std::time::Duration;

use http::Request;
use kube::{
    Client,
    client::{Body, retry::RetryPolicy},
};
use tower::{BoxError, ServiceBuilder};

/// As in client-go. They outlast a leader election, whereas kube's default leaves the user without a message for
/// minutes.
const RETRIES: u32 = 10;
const DELAY_MIN: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// A request extension that turns the retries off, for a response whose status is an app's and not the server's.
#[derive(Clone)]
pub struct NoRetry;

/// Adds retries to a client that has none.
pub fn with_retries(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let policy = RetryPolicy::new(DELAY_MIN, DELAY_MAX, RETRIES, true).expect("the delays are valid");
    let direct = client.clone();
    let service = ServiceBuilder::new().retry(policy).map_err(BoxError::from).service_fn(move |request| {
        let client = client.clone();
        async move { client.send(request).await }
    });
    let retrying = Client::new(service, namespace.clone());

    let service = tower::service_fn(move |request: Request<Body>| {
        let client = if request.extensions().get::<NoRetry>().is_some() { direct.clone() } else { retrying.clone() };
        async move { client.send(request).await }
    });
    Client::new(service, namespace)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Response, StatusCode};
    use tokio::time::Instant;

    use super::*;

    /// Returns the status of a request to a server that is unavailable for `outage`, and the time until it arrives.
    async fn request_during(outage: Duration, request: Request<Body>) -> (StatusCode, Duration) {
        let started = Instant::now();
        let server = tower::service_fn(move |_| async move {
            let status = if started.elapsed() < outage { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
            Ok::<_, Infallible>(Response::builder().status(status).body(Body::empty()).unwrap())
        });

        let response = with_retries(Client::new(server, "default")).send(request).await;
        (response.unwrap().status(), started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn request_outlasts_a_leader_election() {
        assert_eq!(request_during(Duration::from_secs(3), Request::new(Body::empty())).await.0, StatusCode::OK);
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_outage_is_reported_within_seconds() {
        let (status, elapsed) = request_during(Duration::MAX, Request::new(Body::empty())).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(elapsed <= DELAY_MAX * RETRIES, "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn request_can_opt_out_of_retries() {
        let request = Request::builder().extension(NoRetry).body(Body::empty()).unwrap();
        assert_eq!(request_during(Duration::MAX, request).await, (StatusCode::SERVICE_UNAVAILABLE, Duration::ZERO));
    }
}
