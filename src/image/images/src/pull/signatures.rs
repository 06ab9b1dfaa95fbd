//! Fetches an image's signatures from the repository that serves the image.

use bytes::Bytes;
use futures::TryStreamExt;

use super::{Pull, RequestError};
use crate::{
    ImageError,
    blobs::Digest,
    manifest::{Descriptor, Manifest},
    signatures::{self, BLOB_BYTES_MAX, LAYERS_MAX, Signature},
};

/// The number of referrers of one digest whose manifests are fetched.
const REFERRERS_MAX: usize = 32;
const REFERRER_PAGES_MAX: usize = 8;

impl Pull<'_> {
    /// Returns the signatures to store with the image `id`, which was reached through `indexes`. Nothing is fetched if the node
    /// has no keys, or has a trusted signature already.
    pub(super) async fn verify(&self, id: &Digest, indexes: &[Digest]) -> Result<Vec<Signature>, ImageError> {
        if let Ok(stored) = self.store.admit(id, Vec::new()) {
            return Ok(stored);
        }

        let mut search = Search { pull: self, layers_left: LAYERS_MAX, found: Vec::new(), failure: None };
        for subject in indexes.iter().chain([id]) {
            search.add_signatures_of(subject).await;
            if let Ok(signatures) = self.store.admit(id, search.found.clone()) {
                return Ok(signatures);
            }
        }

        // The request that failed might have returned a valid signature, so the image must not be called unsigned.
        match search.failure {
            Some(error) => Err(self.image_error(error)),
            None => self.store.admit(id, search.found).map_err(|problem| problem.of(&self.reference.to_string())),
        }
    }
}

/// The state of one pull's search. It continues after a failure, because one valid signature is enough.
struct Search<'a> {
    pull: &'a Pull<'a>,
    layers_left: usize,
    found: Vec<Signature>,
    failure: Option<RequestError>,
}

impl Search<'_> {
    async fn add_signatures_of(&mut self, subject: &Digest) {
        for referrer in self.referrers(subject).await {
            self.add_manifest(subject, referrer.as_str()).await;
        }
        self.add_manifest(subject, &signatures::signature_tag(subject)).await;
    }

    /// Lists the referrers that may be signatures. The registry's filter is not used, since it takes only one type.
    async fn referrers(&mut self, subject: &Digest) -> Vec<Digest> {
        let pull = self.pull;
        let mut referrers = Vec::new();
        let mut query = String::new();
        for page_number in 0..REFERRER_PAGES_MAX {
            let page = self.request(|| pull.client.referrers(subject, &query)).await;
            let (index, next) = match page.and_then(|page| Some((parse(&page.index)?, page.next_query))) {
                Some(page) => page,
                // The registry lacks the referrers API.
                None if page_number == 0 => {
                    (self.manifest(&signatures::referrers_tag(subject)).await.unwrap_or_default(), None)
                }
                None => break,
            };

            let candidates = index.manifests.iter().filter(|entry| signatures::may_be_signature(entry));
            referrers.extend(candidates.filter_map(|entry| Digest::parse(&entry.digest).ok()));
            referrers.truncate(REFERRERS_MAX);
            let Some(next) = next else { break };
            query = next;
        }
        referrers
    }

    async fn add_manifest(&mut self, subject: &Digest, reference: &str) {
        let pull = self.pull;
        let Some(manifest) = self.manifest(reference).await else { return };
        let layers: Vec<&Descriptor> = signatures::signature_layers(&manifest).take(self.layers_left).collect();
        self.layers_left -= layers.len();

        for layer in layers {
            let content = self.request(|| read_layer(pull, layer)).await;
            self.found.extend(content.and_then(|content| Signature::parse(subject, layer, &content)));
        }
    }

    async fn manifest(&mut self, reference: &str) -> Option<Manifest> {
        let pull = self.pull;
        parse(&self.request(|| pull.client.manifest(reference)).await?)
    }

    /// Returns `None` if the resource does not exist, or after recording a failure.
    async fn request<T, F>(&mut self, request: impl Fn() -> F) -> Option<T>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        // Each further request to a registry that is unreachable or overloaded would wait for its own timeout.
        if self.failure.as_ref().is_some_and(RequestError::is_transient) {
            return None;
        }

        match self.pull.with_retries(request).await {
            Ok(value) => return Some(value),
            // Registries also respond to unknown tags and endpoints with 400, 403 or 405.
            Err(error @ RequestError::Status(_)) if !error.is_transient() => {}
            Err(error) => self.failure = Some(error),
        }
        None
    }
}

fn parse(manifest: &Bytes) -> Option<Manifest> {
    serde_json::from_slice(manifest).ok()
}

/// Stops reading once the layer exceeds the size limit, which leaves content that does not parse.
async fn read_layer(pull: &Pull<'_>, layer: &Descriptor) -> Result<Vec<u8>, RequestError> {
    let (_, mut stream) = pull.client.blob(&layer.digest, 0).await?;
    let mut content = Vec::new();
    while content.len() as u64 <= BLOB_BYTES_MAX
        && let Some(chunk) = stream.try_next().await?
    {
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}
