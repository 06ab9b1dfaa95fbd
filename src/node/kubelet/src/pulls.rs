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
use kubelet_base::rpc::RpcError;
use parking_lot::Mutex;
use runtime_ipc::image_signature::VALIDATION_FAILED;
use tokio::{sync::Notify, task::JoinError};

use crate::{
    credentials::Credential,
    pull_records::{PullRecords, RecordsError},
};

type Pull = Shared<BoxFuture<'static, Result<String, AttemptError>>>;

/// A pull that failed with every credential.
#[derive(Debug, thiserror::Error)]
#[error("{}", aggregate(.0))]
pub struct PullError(Vec<AttemptError>);

impl PullError {
    /// Returns the runtime's explanation if it rejected the image's signature. CRI identifies that error by its prefix.
    pub fn signature_problem(&self) -> Option<&str> {
        self.0
            .iter()
            .find_map(|error| match error {
                AttemptError::Rpc(RpcError(status)) => status.message().strip_prefix(VALIDATION_FAILED),
                _ => None,
            })
            .map(|problem| problem.trim_start_matches([':', ' ']))
    }
}

/// A pull that failed with one credential.
#[derive(Debug, Clone, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Records(#[from] RecordsError),
    #[error(transparent)]
    Task(Arc<JoinError>),
}

/// Formats errors like upstream's `Aggregate`.
fn aggregate(errors: &[AttemptError]) -> String {
    let mut messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
    messages.dedup();
    match messages.as_slice() {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

/// The node's in-flight image pulls.
#[derive(Clone)]
pub struct Pulls {
    client: cri::Clients,
    records: Arc<PullRecords>,
    /// Keyed by image and credentials.
    in_flight: Arc<Mutex<HashMap<String, Pull>>>,
    pulled: Arc<Notify>,
}

impl Pulls {
    /// Creates a tracker that uses the CRI image service.
    pub fn new(client: cri::Clients, records: Arc<PullRecords>) -> Self {
        Self { client, records, in_flight: Arc::default(), pulled: Arc::default() }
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
        credentials: Vec<Credential>,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<(String, Duration), PullError> {
        let started_at = Instant::now();
        let attempts: Vec<Option<Credential>> =
            if credentials.is_empty() { vec![None] } else { credentials.into_iter().map(Some).collect() };
        let mut errors = Vec::new();
        for credential in attempts {
            // Each Secret needs a record of its own.
            let key = format!("{image}\0{:?}", credential.as_ref().map(|own| (&own.owner_uid, own.hash())));
            let start = |key: &String| self.start(key.clone(), image, requested, credential, &sandbox);
            let pull = self.in_flight.lock().entry(key).or_insert_with_key(start).clone();
            match pull.await {
                Ok(reference) => return Ok((reference, started_at.elapsed())),
                Err(error) => errors.push(error),
            }
        }

        Err(PullError(errors))
    }

    fn start(
        &self,
        key: String,
        image: &str,
        requested: &str,
        credential: Option<Credential>,
        sandbox: &v1::PodSandboxConfig,
    ) -> Pull {
        let mut client = self.client.images.clone();
        let id = credential.as_ref().and_then(Credential::id);
        let request = v1::PullImageRequest {
            image: Some(v1::ImageSpec {
                image: image.to_owned(),
                user_specified_image: requested.to_owned(),
                annotations: sandbox.annotations.clone(),
                ..Default::default()
            }),
            auth: credential.map(|credential| credential.auth),
            sandbox_config: Some(sandbox.clone()),
        };
        let in_flight = self.in_flight.clone();
        let pulled = self.pulled.clone();
        let records = self.records.clone();
        let image = image.to_owned();

        // Use a separate task so that the pull continues if the Pod that started it is deleted.
        let task = tokio::spawn(async move {
            let pull = async {
                let response = client.pull_image(request).await.map_err(RpcError)?;
                Ok::<_, AttemptError>(response.into_inner().image_ref)
            };
            let result = records.track(&image, id, pull).await;

            in_flight.lock().remove(&key);
            if result.is_ok() {
                pulled.notify_one();
            }
            result
        });
        async move { task.await.unwrap_or_else(|error| Err(AttemptError::Task(error.into()))) }.boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_pull_result_is_not_reused() {
        let client = cri::connect("/nowhere/cri.sock");
        let root = tempfile::tempdir().expect("a directory");
        let pulls = Pulls::new(client.clone(), Arc::new(PullRecords::open(client, root.path())));
        let pull = pulls.pull("hello:latest", "hello", Vec::new(), v1::PodSandboxConfig::default());
        assert!(pull.now_or_never().is_none(), "the caller drops the pull while it is pending");
        let abandoned = pulls.in_flight.lock().values().next().cloned();
        abandoned.expect("the pull is still in flight").await.expect_err("there is no runtime");
        assert!(pulls.in_flight.lock().is_empty());
    }
}
