//! The image manager: pull policy, credential verification and pull backoff.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use component_base::{Backoff, SharedClock};
use component_helpers::{cluster_registry::NamespacedRepository, event_annotations::DOWNLOADED_BYTES};
use cri::{labels, v1};
use image_reference::Reference;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{
    events::{Recorder, Severity},
    objects::PodObjects,
    pod::PodExt,
    rpc::{RpcError, rpc_error},
    tokens::Tokens,
};
use parking_lot::Mutex;
use runtime_ipc::image_signature::{REJECTED, VALIDATION_FAILED};
use tokio::sync::watch;

use crate::{
    Config,
    backoff::KeyedBackoff,
    credentials::{Credential, CredentialProviders, PodAccount, PullSecrets},
    duration::go_duration,
    pod::image_volumes::{image_sources, image_volumes},
    pull_records::PullRecords,
    pulls::Pulls,
    single_flight::SingleFlight,
    status::WaitingReason,
    wasm_image,
};

/// The intervals between the progress events of a pull.
const PROGRESS_INTERVALS: Backoff = Backoff::new(Duration::from_secs(5), Duration::MAX).without_jitter();
/// How long a pull waits for the import of image archives, which may provide the image.
const IMPORT_WAIT_MAX: Duration = Duration::from_secs(300);
/// The interval of checks for an image with pull policy `Never`, which `coracle image import` may add later.
const IMPORT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// An image failure, reported as the container's waiting reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageError {
    /// The step that failed.
    pub reason: WaitingReason,
    /// The message of the waiting state.
    pub message: String,
    /// The delay before a retry, or `None` if retrying is pointless until something changes.
    pub retry_in: Option<Duration>,
}

/// A malformed image reference.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageNameError {
    #[error("couldn't parse image name \"{0}\": invalid reference format")]
    Format(String),
    #[error("couldn't parse image name \"{0}\": invalid reference format: repository name must be lowercase")]
    Uppercase(String),
}

/// An error looking up the ID of an image.
#[derive(Debug, thiserror::Error)]
pub enum ImageIdError {
    #[error(transparent)]
    Name(#[from] ImageNameError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("image \"{0}\" is no longer present on the node")]
    Absent(String),
}

type BackoffKey = (String, String);
type Lookup = Result<Option<Arc<v1::Image>>, tonic::Status>;
/// Builds the sandbox config, which only a pull needs.
type SandboxConfig<'a> = &'a (dyn Fn() -> v1::PodSandboxConfig + Sync);

/// Pulls images for containers.
#[derive(Clone)]
pub struct Images {
    client: cri::Clients,
    recorder: Recorder,
    clock: SharedClock,
    pulls: Pulls,
    records: Arc<PullRecords>,
    providers: CredentialProviders,
    api: kube::Client,
    tokens: Tokens,
    /// Whether image archives are being imported.
    importing: watch::Sender<bool>,
    /// `ImageStatus` calls, by image. Replicas that start together share them.
    lookups: Arc<SingleFlight<Lookup>>,
    backoff: Arc<Mutex<Failures>>,
}

#[derive(Default)]
struct Failures {
    backoff: KeyedBackoff<BackoffKey>,
    /// The time of the last failure, and its reason and message.
    last: HashMap<BackoffKey, (Timestamp, String)>,
}

impl Images {
    /// Creates a manager that uses the CRI image service, and keeps its pull records in the kubelet's directory.
    pub fn new(client: cri::Clients, recorder: Recorder, tokens: Tokens, config: &Config) -> Self {
        let records = Arc::new(PullRecords::open(client.clone(), &config.root_dir));
        Self {
            pulls: Pulls::new(client.clone(), records.clone()),
            records,
            client,
            recorder,
            clock: config.clock.clone(),
            providers: config.options.credential_providers.clone(),
            api: config.client.clone(),
            tokens,
            importing: watch::Sender::default(),
            lookups: Arc::default(),
            backoff: Arc::default(),
        }
    }

    /// Resolves once an image has been pulled since the previous call. Supports only one waiter at a time.
    pub async fn pulled(&self) {
        self.pulls.pulled().await;
    }

    /// Sets whether image archives are being imported, which delays pulls.
    pub fn set_importing(&self, importing: bool) {
        self.importing.send_replace(importing);
    }

    /// Drops the pull records of images that have been removed.
    pub async fn prune_records(&self) {
        self.records.prune().await;
    }

    /// Ensures that the container's image is present, according to its pull policy, and that the Pod may use it.
    /// Returns the runtime's image reference.
    pub async fn ensure(
        &self,
        pod: &Pod,
        container: &Container,
        objects: &PodObjects,
        sandbox: SandboxConfig<'_>,
    ) -> Result<String, ImageError> {
        let requested = container.image.clone().unwrap_or_default();
        let (image, reference) = parse(&requested).map_err(|cause| {
            let message = format!("Failed to apply default image tag \"{requested}\": {cause}");
            self.recorder.container(pod, &container.name, Severity::Warning, "InspectFailed", &*message);
            ImageError { reason: WaitingReason::InvalidImageName, message, retry_in: None }
        })?;
        let policy = container.image_pull_policy.as_deref().unwrap_or(default_policy(&image));
        if *self.importing.borrow() {
            Box::pin(self.wait_for_imports(&image, policy)).await;
        }

        let pull = || Box::pin(self.pull_or_back_off(pod, container, &image, &reference, objects, sandbox()));
        if policy != "Always" {
            let present = self.present(&image).await.map_err(|status| {
                let message = format!("Failed to inspect image \"{requested}\": {}", rpc_error(&status));
                self.recorder.container(pod, &container.name, Severity::Warning, "InspectFailed", &*message);
                ImageError { reason: WaitingReason::ImageInspectError, message, retry_in: Some(Duration::from_secs(1)) }
            })?;

            let present = present.filter(|found| !is_id_of_foreign_image(pod, &image, found));

            // A pull may fetch the signature that the stored image lacks.
            let rejection = present.as_deref().and_then(signature_problem);
            if let Some(problem) = rejection.filter(|_| policy == "Never") {
                let message = format!("Container image \"{requested}\" cannot be used: {VALIDATION_FAILED}: {problem}");
                self.recorder.container(pod, &container.name, Severity::Warning, "Failed", &*message);
                return Err(ImageError {
                    reason: WaitingReason::SignatureValidationFailed,
                    message,
                    retry_in: Some(IMPORT_RETRY_DELAY),
                });
            }

            let own_credentials =
                || PullSecrets::of(pod, objects).lookup(&reference).iter().filter_map(Credential::id).collect();
            if let Some(present) = present.as_ref().filter(|_| rejection.is_none())
                && (self.records.allows(present, own_credentials).await
                    || Box::pin(self.account_has_pulled(pod, &reference, present)).await)
            {
                if damage(present).is_some() {
                    if policy != "Never"
                        && let Ok(id) = pull().await
                    {
                        return Ok(id);
                    }
                    self.warn_of_damage(pod, container, present);
                    return Ok(present.id.clone());
                }

                let message = format!(
                    "Container image \"{requested}\" already present on machine and can be accessed by the pod"
                );
                self.recorder.container(pod, &container.name, Severity::Normal, "Pulled", message);
                return Ok(present.id.clone());
            }

            if policy == "Never" {
                let message = format!("Container image \"{requested}\" is not present with pull policy of Never");
                self.recorder.container(pod, &container.name, Severity::Warning, "ErrImageNeverPull", &*message);
                return Err(ImageError {
                    reason: WaitingReason::ErrImageNeverPull,
                    message,
                    retry_in: Some(IMPORT_RETRY_DELAY),
                });
            }
        }

        pull().await
    }

    /// Ensures that the images of the container's image volumes are present.
    pub async fn ensure_volumes(
        &self,
        pod: &Pod,
        container: &Container,
        objects: &PodObjects,
        sandbox: SandboxConfig<'_>,
    ) -> Result<(), ImageError> {
        for image in image_volumes(pod, container) {
            // Events for a container without a name are recorded on the Pod.
            let unnamed = Container {
                image: image.reference.clone(),
                image_pull_policy: image.pull_policy.clone(),
                ..Default::default()
            };
            Box::pin(self.ensure(pod, &unnamed, objects, sandbox)).await?;
        }
        Ok(())
    }

    /// Returns the runtime's ID for an image that is present.
    pub async fn id_of(&self, requested: &str) -> Result<String, ImageIdError> {
        let found = self.present(&parse(requested)?.0).await.map_err(RpcError)?;
        found.map(|image| image.id.clone()).ok_or_else(|| ImageIdError::Absent(requested.to_owned()))
    }

    /// Returns whether a credential provider has pulled a restricted image for the Pod's ServiceAccount.
    async fn account_has_pulled(&self, pod: &Pod, reference: &Reference, image: &v1::Image) -> bool {
        let Some(account) = PodAccount::of(pod, &self.api, &self.tokens) else { return false };
        let Some(id) = self.providers.account_id(reference, &account).await else { return false };
        self.records.allows(image, || vec![id]).await
    }

    /// Waits until no archive is being imported, unless the image can be used already.
    async fn wait_for_imports(&self, image: &str, policy: &str) {
        let is_sound = |found: &v1::Image| signature_problem(found).or(damage(found)).is_none();
        if policy == "Always" || !matches!(self.present(image).await, Ok(Some(found)) if is_sound(&found)) {
            let mut importing = self.importing.subscribe();
            let _ = tokio::time::timeout(IMPORT_WAIT_MAX, importing.wait_for(|importing| !importing)).await;
        }
    }

    async fn present(&self, image: &str) -> Lookup {
        self.lookups.run(image, Box::pin(self.look_up(image))).await
    }

    async fn look_up(&self, image: &str) -> Lookup {
        let image = Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() });
        let request = v1::ImageStatusRequest { image, verbose: false };
        let found = self.client.images.clone().image_status(request).await?.into_inner().image;
        Ok(found.filter(|image| !image.id.is_empty()).map(Arc::new))
    }

    async fn pull_or_back_off(
        &self,
        pod: &Pod,
        container: &Container,
        image: &str,
        reference: &Reference,
        objects: &PodObjects,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<String, ImageError> {
        let requested = container.image.as_deref().unwrap_or_default();
        let key = (pod.uid().to_owned(), requested.to_owned());
        let waiting = {
            let failures = self.backoff.lock();
            failures.last.get(&key).and_then(|(failed, cause)| {
                let rest = failures.backoff.remaining(&key, *failed, self.clock.now())?;
                Some((rest, cause.clone()))
            })
        };

        if let Some((rest, cause)) = waiting {
            let message = format!("Back-off pulling image \"{requested}\"");
            self.recorder.container(pod, &container.name, Severity::Normal, "BackOff", &*message);
            let message = format!("{message}: {cause}");
            return Err(ImageError { reason: WaitingReason::ImagePullBackOff, message, retry_in: Some(rest) });
        }

        self.recorder.container(
            pod,
            &container.name,
            Severity::Normal,
            "Pulling",
            format!("Pulling image \"{requested}\""),
        );

        let start = Instant::now();
        let credentials = self.credentials(pod, objects, reference).await;
        let pulled = tokio::select! {
            pulled = self.pulls.pull(image, requested, credentials, sandbox) => pulled,
            never = self.report_progress(pod, container, requested, image) => match never {},
        };

        match pulled {
            Ok((reference, pulling)) => {
                self.forget(&key);
                // Without its registry, the runtime may return the image that it has.
                let stored = self.look_up(&reference).await.ok().flatten().unwrap_or_default();
                self.warn_of_damage(pod, container, &stored);

                let size = stored.size;
                let message = format!(
                    "Successfully pulled image \"{requested}\" in {} ({} including waiting). Image size: {size} bytes.",
                    go_duration(pulling),
                    go_duration(start.elapsed()),
                );
                self.recorder.container(pod, &container.name, Severity::Normal, "Pulled", message);
                Ok(reference)
            }
            Err(error) => {
                let (reason, cause, message) = match error.signature_problem() {
                    Some(problem) => (
                        WaitingReason::SignatureValidationFailed,
                        format!("{VALIDATION_FAILED}: {problem}"),
                        format!("image pull failed for {requested} because the signature validation failed: {problem}"),
                    ),
                    None => {
                        let cause = wasm_image::explain(&self.client, image, error.to_string()).await;
                        (WaitingReason::ErrImagePull, cause.clone(), cause)
                    }
                };

                let now = self.clock.now();
                let mut failures = self.backoff.lock();
                failures.backoff.next(key.clone(), now, now);
                failures.last.insert(key, (now, format!("{}: {message}", reason.as_str())));
                drop(failures);

                let event = format!("Failed to pull image \"{requested}\": {cause}");
                self.recorder.container(pod, &container.name, Severity::Warning, "Failed", event);
                // Retry soon so that the status changes to `ImagePullBackOff`, as on upstream's next sync.
                Err(ImageError { reason, message, retry_in: Some(Duration::from_secs(2)) })
            }
        }
    }

    /// Returns the credentials to try: the Pod's, then the node's. Sources that fail are reported in events.
    async fn credentials(&self, pod: &Pod, objects: &PodObjects, image: &Reference) -> Vec<Credential> {
        let secrets = PullSecrets::of(pod, objects);
        if !secrets.unusable.is_empty() {
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                secrets.unusable.join(", ")
            );
            self.recorder.pod(pod, Severity::Warning, "FailedToRetrieveImagePullSecret", message);
        }

        let account = PodAccount::of(pod, &self.api, &self.tokens);
        let (provided, failures) = self.providers.lookup(image, account.as_ref(), &*self.clock).await;
        for message in failures {
            self.recorder.pod(pod, Severity::Warning, "CredentialProviderFailed", message);
        }
        [secrets.lookup(image), provided].concat()
    }

    /// Records progress events for a long pull, if the runtime reports progress. The interval grows because each event
    /// is a write to storage.
    async fn report_progress(&self, pod: &Pod, container: &Container, requested: &str, image: &str) -> Infallible {
        let mut intervals = PROGRESS_INTERVALS;
        loop {
            intervals.wait().await;

            let image = Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() });
            let request = v1::ImageStatusRequest { image, verbose: true };
            let Ok(response) = self.client.images.clone().image_status(request).await else { continue };
            let Some(progress) = response
                .into_inner()
                .info
                .get(labels::PULL_PROGRESS)
                .and_then(|value| cri::PullProgress::decode(value))
            else {
                continue;
            };
            let message = format!("Pulling image \"{requested}\": {progress}");
            let bytes = match progress {
                cri::PullProgress::Downloading { done, .. } => Some((DOWNLOADED_BYTES, done)),
                cri::PullProgress::Compiling { .. } => None,
            };
            self.recorder.container_annotated(pod, &container.name, Severity::Normal, "Pulling", message, bytes);
        }
    }

    /// Resets the pull backoff of one Pod and image.
    fn forget(&self, key: &BackoffKey) {
        let mut failures = self.backoff.lock();
        failures.backoff.forget(key);
        failures.last.remove(key);
    }

    /// Resets the pull backoff of all images of a deleted Pod.
    pub fn forget_pod(&self, pod: &Pod) {
        let images = pod.containers().iter().chain(pod.init_containers()).map(|container| &container.image);
        let volumes = image_sources(pod).map(|image| &image.reference);
        let images = images.chain(pod.ephemeral_containers().iter().map(|container| &container.image));
        for image in images.chain(volumes) {
            self.forget(&(pod.uid().to_owned(), image.clone().unwrap_or_default()));
        }
    }

    fn warn_of_damage(&self, pod: &Pod, container: &Container, image: &v1::Image) {
        let Some(damage) = damage(image) else { return };
        let requested = container.image.as_deref().unwrap_or_default();
        let message = format!(
            "Container image \"{requested}\" is damaged, and is used until it is pulled or imported again: {damage}"
        );
        self.recorder.container(pod, &container.name, Severity::Warning, "ImageDamaged", message);
    }
}

/// Returns the damage of a stored image that can still be used.
pub fn damage(image: &v1::Image) -> Option<&String> {
    image.spec.as_ref()?.annotations.get(labels::IMAGE_DAMAGE)
}

/// Returns why the runtime would not use a stored image.
fn signature_problem(image: &v1::Image) -> Option<&String> {
    image.spec.as_ref()?.annotations.get(REJECTED)
}

/// Returns the default pull policy: `Always` for the mutable `latest` tag.
fn default_policy(image: &str) -> &'static str {
    if image.ends_with(":latest") { "Always" } else { "IfNotPresent" }
}

/// Parses an image reference. Also returns it as written, with `:latest` appended if it has neither tag nor digest.
fn parse(image: &str) -> Result<(String, Reference), ImageNameError> {
    let reference: Reference = image.parse().map_err(|_| {
        let is_uppercase = image.to_ascii_lowercase().parse::<Reference>().is_ok();
        if is_uppercase {
            ImageNameError::Uppercase(image.to_owned())
        } else {
            ImageNameError::Format(image.to_owned())
        }
    })?;

    let has_version = image.rsplit('/').next().is_some_and(|last| last.contains(':'));
    Ok((if has_version { image.to_owned() } else { format!("{image}:latest") }, reference))
}

/// Returns whether `requested` has found an image that only other namespaces' repositories have, without naming one of them.
/// Admission authorizes repositories, so it cannot check an image ID.
fn is_id_of_foreign_image(pod: &Pod, requested: &str, found: &v1::Image) -> bool {
    let is_foreign = |name: &String| {
        NamespacedRepository::of(name).is_some_and(|it| Some(it.namespace) != pod.metadata.namespace.as_deref())
    };
    let mut names = found.repo_digests.iter().chain(&found.repo_tags).peekable();
    NamespacedRepository::of(requested).is_none() && names.peek().is_some() && names.all(is_foreign)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untagged_image_defaults_to_latest() {
        let by_digest = format!("Registry.example/hello@sha256:{}", "0".repeat(64));
        for (image, expected) in [
            ("hello", "hello:latest"),
            ("localhost:5000/hello", "localhost:5000/hello:latest"),
            ("localhost:5000/hello:1", "localhost:5000/hello:1"),
            (&by_digest, &by_digest),
        ] {
            assert_eq!(parse(image).map(|(image, _)| image).as_deref(), Ok(expected));
        }
        for image in ["", "Hello", "a b", "a//b", "hello:", "a@b", "a@sha256:00"] {
            assert!(parse(image).is_err(), "{image}");
        }
    }
}
