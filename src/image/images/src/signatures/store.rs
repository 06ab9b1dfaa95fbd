//! Applies a node's keys to the images of its store.

use std::path::Path;

use oci::Digest;
use spin_app::{App, Source};

use super::{Signature, SignatureError, find_trusted};
use crate::{
    ImageError, ImageRecord, Store,
    spin::{self, AppDir},
};

/// The number of signatures in an image's record. Those by other keys are kept too, so keys can be rotated offline.
const STORED_MAX: usize = 8;

impl Store {
    /// Checks a stored image against the node's keys. Without keys, every image passes.
    ///
    /// # Errors
    /// Fails if no container may use the image. `image` names it in the error.
    pub fn verify(&self, image: &str, record: &ImageRecord) -> Result<(), ImageError> {
        let Some(keys) = &self.config.signature_keys else { return Ok(()) };
        find_trusted(keys, &record.signatures).map_err(|problem| problem.of(image))?;

        // The image may have been extracted, with its downloads, before the node had keys.
        if record.locked_app().is_some() && record.has_files {
            let app = AppDir::in_image(&self.files_dir(&record.id)).load(Path::new(spin::MANIFEST));
            self.verify_sources(image, &app.map_err(|source| ImageError::Spin { image: image.to_owned(), source })?)?;
        }
        Ok(())
    }

    /// Checks that a signature of an image with this Spin manifest covers all the code that it runs.
    pub(crate) fn verify_sources(&self, image: &str, app: &App) -> Result<(), ImageError> {
        if self.config.signature_keys.is_none() {
            return Ok(());
        }

        for component in &app.components {
            let dependencies = component.dependencies.values().map(|dependency| &dependency.source);
            for source in dependencies.chain([&component.source]) {
                if let Source::Package { package, .. } = source {
                    return Err(SignatureError::UnpinnedPackage(package.clone()).of(image));
                }
            }
        }
        Ok(())
    }

    /// Checks the signatures that were `found` for the image `id` together with those that are stored for it. Returns the
    /// ones to store, starting with a trusted one.
    pub(crate) fn admit(&self, id: &Digest, found: Vec<Signature>) -> Result<Vec<Signature>, SignatureError> {
        let mut signatures = found;
        for stored in self.status(&id.to_string()).into_iter().flat_map(|record| record.signatures) {
            if !signatures.contains(&stored) {
                signatures.push(stored);
            }
        }

        if let Some(keys) = &self.config.signature_keys {
            let trusted = find_trusted(keys, &signatures)?;
            signatures.swap(0, trusted);
        }
        signatures.retain(Signature::covers_subject);
        signatures.truncate(STORED_MAX);
        Ok(signatures)
    }

    /// Reports content that does not match its digest as an altered image, if the node requires signatures.
    pub(crate) fn report_altered(&self, image: &str, error: ImageError) -> ImageError {
        match error {
            ImageError::WrongDigest { .. } if self.config.signature_keys.is_some() => {
                SignatureError::WrongContent(error.to_string()).of(image)
            }
            other => other,
        }
    }
}
