//! Selects the sources of an image, and tries them in order.

use image_reference::Reference;
use oci::{Client, Digest, Repository};

use super::{
    Pull,
    relay::{self, look_up},
};
use crate::{
    Credentials, ImageError, ImageRecord, Registries, SignatureError, Store, cluster::HOST, registries::Endpoint,
    store::Lease, transport,
};

enum Source {
    Cluster(Client),
    /// The registry that the image names, after its mirrors.
    Endpoints(Vec<Endpoint>),
    /// The image on this node must not be replaced.
    Local(Box<ImageRecord>),
}

impl Store {
    /// Pulls `reference` and compiles or unpacks it. Content that is already stored is not fetched again.
    ///
    /// # Errors
    /// Fails if no registry serves the image, a digest does not match, a required signature is missing, or this node
    /// cannot run the image.
    #[tracing::instrument(skip_all, fields(image = reference))]
    pub async fn pull(
        &self,
        reference: &str,
        credentials: Option<Credentials>,
        registries: &Registries,
    ) -> Result<ImageRecord, ImageError> {
        let image: Reference = reference.parse()?;
        let name = image.to_string();
        let lock = self.locks.get(&name);
        let _pulling = lock.lock().await;

        let source = self.select_source(&image, credentials.as_ref(), registries).await;
        let source = source.map_err(|error| self.explain_stored(&name, error))?;
        let mut lease = self.lease_for(pull_key(&name));
        let pulled = match source {
            Source::Local(record) => self.verify(&name, &record).map(|()| *record),
            Source::Cluster(client) => {
                let repository = client.with_retries(self.config.idle_timeout).repository(&image.cluster_repository());
                self.pull_with(HOST, repository, &image, &mut lease).await
            }
            Source::Endpoints(endpoints) => self.pull_from_any(endpoints, &image, &mut lease).await,
        };
        if pulled.as_ref().is_err_and(is_interruption) {
            lease.retain();
        } else {
            self.remove_spools(&pull_key(&name));
        }
        pulled.map_err(|error| self.explain_stored(&name, error))
    }

    /// Adds to the error of a pull why the stored image cannot be used, since the pull may have been needed only for
    /// that.
    fn explain_stored(&self, name: &str, error: ImageError) -> ImageError {
        if matches!(error, ImageError::Signature { .. }) {
            return error;
        }
        match self.status(name).map(|record| self.verify(name, &record)) {
            Some(Err(stored)) => ImageError::StoredSignature { stored: stored.into(), pull: error.into() },
            _ => error,
        }
    }

    /// Selects the cluster registry for its own host name and for the images that it mirrors, and otherwise the
    /// registry that `image` names.
    async fn select_source(
        &self,
        image: &Reference,
        credentials: Option<&Credentials>,
        registries: &Registries,
    ) -> Result<Source, ImageError> {
        let name = image.to_string();
        let failed = |message| ImageError::Registry { image: name.clone(), message };
        let local = || self.usable(&name).map(|image| image.record);
        if image.registry().eq_ignore_ascii_case(HOST) {
            let socket = registries.cluster_socket.clone();
            let socket = socket.ok_or_else(|| failed("this runtime was not started by an agent".to_owned()))?;
            // A node that starts without a quorum must run its Pods, also those that pull on every start.
            if let Some(record) = local()
                && let Err(error) = look_up(socket.clone(), image).await
            {
                tracing::warn!(%image, %error, "the cluster registry is unavailable; using the image on this node");
                return Ok(Source::Local(Box::new(record)));
            }
            let client = relay::connect(socket).await.map_err(|error| failed(error.to_string()))?;
            return Ok(Source::Cluster(client));
        }

        if let Some(socket) = registries.cluster_socket.clone() {
            match look_up(socket, image).await {
                Ok(Some(client)) => return Ok(Source::Cluster(client)),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%image, %error, "failed to look the image up in the cluster registry");
                    // The name may be mirrored, and belong to a stranger in the public registry.
                    let prefix = format!("{HOST}/{}@", image.cluster_repository());
                    let is_private = |record: &ImageRecord| {
                        record.imported_tags.contains(&name) || record.digests.iter().any(|it| it.starts_with(&prefix))
                    };
                    if let Some(record) = local().filter(is_private) {
                        return Ok(Source::Local(Box::new(record)));
                    }

                    let has_pulled_before = self.status(&name).is_some_and(|record| !is_private(&record));
                    if !has_pulled_before && image.digest().is_none() {
                        return Err(failed(format!(
                            "the cluster registry may have an import of this name, and is unavailable: {error}; to pull without it, \
                             name the image by digest"
                        )));
                    }
                }
            }
        }

        // For `latest`, the pull policy defaults to `Always`, but no registry may have an imported image.
        let is_imported = |record: &ImageRecord| name.ends_with(":latest") && record.imported_tags.contains(&name);
        if let Some(record) = local().filter(is_imported) {
            return Ok(Source::Local(Box::new(record)));
        }

        registries.endpoints(image, credentials).map(Source::Endpoints)
    }

    /// Pulls from the first endpoint that serves the whole image. If there are several, the error has the cause for
    /// each.
    async fn pull_from_any(
        &self,
        endpoints: Vec<Endpoint>,
        image: &Reference,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let mut failures = Vec::new();
        for endpoint in endpoints {
            let pulled = match transport::repository(&endpoint, self.config.idle_timeout) {
                Ok(repository) => self.pull_with(&endpoint.host, repository, image, lease).await,
                Err(error) => Err(error),
            };
            match pulled {
                Err(error) if endpoint_cause(&error).is_some() => failures.push((endpoint.host, error)),
                Err(error) => return Err(error),
                Ok(record) => {
                    for (host, error) in failures {
                        tracing::warn!(host, %error, "pulled from a later endpoint");
                    }
                    return Ok(record);
                }
            }
        }
        // A mirror often lacks the signatures, so the most specific problem is the image's own.
        let problems = failures.iter().filter_map(|(_, error)| match error {
            ImageError::Signature { problem, .. } => Some(problem),
            _ => None,
        });
        let was_interrupted = failures.iter().any(|(_, error)| is_interruption(error));
        if let Some(problem) =
            problems.max().filter(|problem| **problem != SignatureError::Unsigned || !was_interrupted)
        {
            return Err(problem.clone().of(&image.to_string()));
        }
        if failures.len() == 1 {
            return Err(failures.remove(0).1);
        }

        let causes = failures.iter().filter_map(|(host, error)| Some(format!("{host}: {}", endpoint_cause(error)?)));
        let image = image.to_string();
        let message = causes.collect::<Vec<_>>().join("; ");
        Err(if was_interrupted {
            ImageError::Connection { image, message }
        } else {
            ImageError::Registry { image, message }
        })
    }

    async fn pull_with(
        &self,
        host: &str,
        repository: Repository,
        image: &Reference,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let name = image.to_string();
        let tracker = self.track_progress(&name);
        let key = pull_key(&name);
        let pull = Pull {
            store: self,
            reference: image,
            host,
            repository,
            progress: tracker.progress(),
            spool_dir: self.spool_dir(&key),
        };

        let mut is_resumed = pull.spool_dir.exists();
        let pulled = loop {
            let pulled = pull.run(lease).await;
            if !pulled.as_ref().is_err_and(is_bad_content) {
                break pulled;
            }
            self.remove_spools(&key);
            // A power cut can damage a partial download, so the registry gets another chance.
            if !std::mem::take(&mut is_resumed) {
                break pulled;
            }
        };
        pulled.map_err(|error| self.report_altered(&name, error))
    }
}

/// Returns whether a retry is likely to need the content that has been downloaded.
fn is_interruption(error: &ImageError) -> bool {
    matches!(error, ImageError::Stalled { .. } | ImageError::Connection { .. })
}

fn is_bad_content(error: &ImageError) -> bool {
    matches!(error, ImageError::WrongDigest { .. } | ImageError::Layout { .. } | ImageError::TooLarge { .. })
}

/// Identifies the pulls of a full image reference. Those of different images share no unverified content.
fn pull_key(name: &str) -> String {
    Digest::of(name.as_bytes()).hex()
}

/// Describes a failure that another endpoint may not have. Returns `None` for a fault of the image or of this node.
fn endpoint_cause(error: &ImageError) -> Option<String> {
    match error {
        ImageError::Absent { .. } => Some("not found".to_owned()),
        ImageError::Registry { message, .. } | ImageError::Connection { message, .. } => Some(message.clone()),
        ImageError::Stalled { waited, .. } => Some(format!("sent nothing for {} s", waited.as_secs())),
        ImageError::WrongDigest { .. } | ImageError::Signature { .. } => Some(error.to_string()),
        _ => None,
    }
}
