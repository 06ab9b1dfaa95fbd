//! Fetches an image's signatures from the repository that serves the image.

use oci::{Descriptor, Digest, Document, Error};

use super::Pull;
use crate::{
    ImageError,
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
    failure: Option<Error>,
}

impl Search<'_> {
    async fn add_signatures_of(&mut self, subject: &Digest) {
        for referrer in self.referrers(subject).await {
            self.add_manifest(subject, &referrer.to_string()).await;
        }
        self.add_manifest(subject, &subject.signature_tag()).await;
    }

    /// Lists the referrers that may be signatures. The registry's filter is not used, since it takes only one type.
    async fn referrers(&mut self, subject: &Digest) -> Vec<Digest> {
        let pull = self.pull;
        let mut referrers = Vec::new();
        let mut query = String::new();
        for page_number in 0..REFERRER_PAGES_MAX {
            let (entries, next) = match self.request(pull.repository.referrers(*subject, &query)).await {
                Some(page) => page,
                // The registry lacks the referrers API.
                None if page_number == 0 => (
                    self.manifest(&subject.referrers_tag()).await.map_or_else(Vec::new, |it| it.manifests.clone()),
                    None,
                ),
                None => break,
            };

            let candidates = entries.iter().filter(|entry| signatures::may_be_signature(entry));
            referrers.extend(candidates.map(|entry| entry.digest));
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
            let content = self.request(pull.repository.blob(layer.digest, BLOB_BYTES_MAX as usize)).await;
            self.found.extend(content.and_then(|content| Signature::parse(subject, layer, &content)));
        }
    }

    async fn manifest(&mut self, reference: &str) -> Option<Document> {
        let pull = self.pull;
        self.request(pull.repository.manifest(reference)).await
    }

    /// Returns `None` if the resource does not exist or is malformed, or after recording a failure.
    async fn request<T>(&mut self, request: impl Future<Output = Result<T, Error>>) -> Option<T> {
        // Each further request to a registry that is unreachable or overloaded would wait for its own timeout.
        if self.failure.as_ref().is_some_and(Error::is_transient) {
            return None;
        }

        match request.await {
            Ok(value) => return Some(value),
            // Registries also respond to unknown tags and endpoints with 400, 403 or 405.
            Err(error) if error.response().is_some() && !error.is_transient() => {}
            Err(Error::Manifest(_) | Error::TooLarge { .. } | Error::WrongDigest { .. }) => {}
            Err(error) => self.failure = Some(error),
        }
        None
    }
}
