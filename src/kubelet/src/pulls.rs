//! Deduplicates image pulls: concurrent pulls of one image with the same credentials share a CRI call.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use cri::v1;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

type Pull = Shared<BoxFuture<'static, Result<String, String>>>;

/// The node's in-flight image pulls.
#[derive(Clone)]
pub struct Pulls {
    client: cri::Clients,
    /// Keyed by image and credentials.
    in_flight: Arc<Mutex<HashMap<String, Pull>>>,
    pulled: Arc<Notify>,
}

impl Pulls {
    /// Creates a tracker that uses the CRI image service.
    pub fn new(client: cri::Clients) -> Self {
        Self { client, in_flight: Arc::default(), pulled: Arc::default() }
    }

    /// Resolves once an image has been pulled since the previous call. Supports only one waiter at a time.
    pub async fn pulled(&self) {
        self.pulled.notified().await;
    }

    /// Pulls an image, trying each credential in turn. Returns the runtime's image reference and the elapsed time.
    pub async fn pull(
        &self,
        image: &str,
        requested: &str,
        credentials: Vec<v1::AuthConfig>,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<(String, Duration), String> {
        let started_at = Instant::now();
        let attempts: Vec<Option<v1::AuthConfig>> =
            if credentials.is_empty() { vec![None] } else { credentials.into_iter().map(Some).collect() };
        let mut errors = Vec::new();
        for auth in attempts {
            let key = format!("{image}\0{auth:?}");
            let start = |key: &String| self.start(key.clone(), image, requested, auth, &sandbox);
            let pull = self.in_flight.lock().entry(key).or_insert_with_key(start).clone();
            match pull.await {
                Ok(reference) => return Ok((reference, started_at.elapsed())),
                Err(error) => errors.push(error),
            }
        }

        errors.dedup();
        Err(match errors.as_slice() {
            [one] => one.clone(),
            many => format!("[{}]", many.join(", ")),
        })
    }

    fn start(
        &self,
        key: String,
        image: &str,
        requested: &str,
        auth: Option<v1::AuthConfig>,
        sandbox: &v1::PodSandboxConfig,
    ) -> Pull {
        let mut client = self.client.images.clone();
        let request = v1::PullImageRequest {
            image: Some(v1::ImageSpec {
                image: image.to_owned(),
                user_specified_image: requested.to_owned(),
                annotations: sandbox.annotations.clone(),
                ..Default::default()
            }),
            auth,
            sandbox_config: Some(sandbox.clone()),
        };
        let (in_flight, pulled) = (self.in_flight.clone(), self.pulled.clone());

        // Use a separate task so that the pull continues if the Pod that started it is deleted.
        let task = tokio::spawn(async move {
            let response = client.pull_image(request).await;
            in_flight.lock().remove(&key);
            match response {
                Ok(response) => {
                    pulled.notify_one();
                    Ok(response.into_inner().image_ref)
                }
                Err(status) => Err(crate::rpc_error(&status)),
            }
        });
        async move { task.await.unwrap_or_else(|error| Err(error.to_string())) }.boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_pull_result_is_not_reused() {
        let pulls = Pulls::new(cri::connect("/nowhere/cri.sock"));
        let pull = pulls.pull("hello:latest", "hello", Vec::new(), v1::PodSandboxConfig::default());
        assert_eq!(pull.now_or_never(), None, "the caller drops the pull while it is pending");
        let abandoned = pulls.in_flight.lock().values().next().cloned();
        abandoned.expect("the pull is still in flight").await.expect_err("there is no runtime");
        assert!(pulls.in_flight.lock().is_empty());
    }
}
