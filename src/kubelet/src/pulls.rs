//! Pulls that are under way. Pods that want the same image with the same credentials at the same time share one.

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

/// The pulls of one node.
#[derive(Clone)]
pub struct Pulls {
    client: cri::Clients,
    /// By image and credentials.
    under_way: Arc<Mutex<HashMap<String, Pull>>>,
    pulled: Arc<Notify>,
}

impl Pulls {
    /// With the runtime's image service.
    pub fn new(client: cri::Clients) -> Self {
        Self { client, under_way: Arc::default(), pulled: Arc::default() }
    }

    /// Resolves when an image was pulled since this was last asked. One may ask at a time.
    pub async fn pulled(&self) {
        self.pulled.notified().await;
    }

    /// Pulls with one credential after the other. Returns how the runtime names the image, and how long it took.
    pub async fn pull(
        &self,
        image: &str,
        named: &str,
        credentials: Vec<v1::AuthConfig>,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<(String, Duration), String> {
        let begun = Instant::now();
        let attempts: Vec<Option<v1::AuthConfig>> =
            if credentials.is_empty() { vec![None] } else { credentials.into_iter().map(Some).collect() };
        let mut errors = Vec::new();
        for auth in attempts {
            let key = format!("{image}\0{auth:?}");
            let start = |key: &String| self.start(key.clone(), image, named, auth, &sandbox);
            let pull = self.under_way.lock().entry(key).or_insert_with_key(start).clone();
            match pull.await {
                Ok(reference) => return Ok((reference, begun.elapsed())),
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
        named: &str,
        auth: Option<v1::AuthConfig>,
        sandbox: &v1::PodSandboxConfig,
    ) -> Pull {
        let mut client = self.client.images.clone();
        let request = v1::PullImageRequest {
            image: Some(v1::ImageSpec {
                image: image.to_owned(),
                user_specified_image: named.to_owned(),
                annotations: sandbox.annotations.clone(),
                ..Default::default()
            }),
            auth,
            sandbox_config: Some(sandbox.clone()),
        };
        let (under_way, pulled) = (self.under_way.clone(), self.pulled.clone());
        // In a task of its own, so that it goes on when the pod that began it is deleted meanwhile.
        let task = tokio::spawn(async move {
            let answer = client.pull_image(request).await;
            under_way.lock().remove(&key);
            match answer {
                Ok(answer) => {
                    pulled.notify_one();
                    Ok(answer.into_inner().image_ref)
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
    async fn what_came_of_a_pull_that_nobody_waited_for_is_not_the_answer_to_the_next() {
        let pulls = Pulls::new(cri::connect("/nowhere/cri.sock"));
        let pull = pulls.pull("hello:latest", "hello", Vec::new(), v1::PodSandboxConfig::default());
        assert_eq!(pull.now_or_never(), None, "its pod is deleted meanwhile");
        let left = pulls.under_way.lock().values().next().cloned();
        left.expect("it goes on").await.expect_err("there is no runtime");
        assert!(pulls.under_way.lock().is_empty());
    }
}
