//! Describes a rollout that continues after its command has been interrupted.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use tokio::time::timeout;

use crate::{
    AppClient, Error,
    revisions::{self, Revisions},
};

/// Keeps an unreachable cluster from delaying the exit after Ctrl-C.
pub const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a rollout that nobody waits for.
#[derive(Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The cluster did not respond in time.
    Unknown,
    /// This revision serves until the new version is ready.
    Replacing(u64),
    /// Some Pods are not ready, and no earlier revision serves.
    Unready,
}

impl Interruption {
    /// Returns `None` if the app has no unfinished rollout.
    pub async fn read(app: &AppClient) -> Option<Self> {
        let read = async {
            match app.api::<Deployment>().get_opt(&app.name).await? {
                Some(deployment) if !revisions::is_complete(&deployment) => {
                    Revisions::read(&app.client, deployment).await.map(Some)
                }
                _ => Ok::<_, Error>(None),
            }
        };

        let Ok(Ok(revisions)) = timeout(STATE_TIMEOUT, read).await else { return Some(Self::Unknown) };
        Some(revisions?.outgoing().map_or(Self::Unready, |outgoing| Self::Replacing(outgoing.number)))
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::pending};

    use http::Response;
    use kube::{Client, client::Body};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn interruption_is_reported_although_the_cluster_does_not_respond() {
        let server = tower::service_fn(|_| pending::<Result<Response<Body>, Infallible>>());
        let app = AppClient::new(Client::new(server, "default"), "default", "shop", crate::Reporter::new(drop));

        assert_eq!(Interruption::read(&app).await, Some(Interruption::Unknown));
    }
}
