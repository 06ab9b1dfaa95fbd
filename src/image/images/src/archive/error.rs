//! The error type of image archives.

use std::io;

use oci::Digest;

use crate::ImageError;

/// The reason that an archive, or an image in it, cannot be imported. The caller adds the archive's path.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file is not a well-formed tar archive.
    #[error("not a Wasm binary or an image archive: {0}")]
    NotAnArchive(#[source] io::Error),
    /// The archive's list of images does not parse.
    #[error("{name}: {source}")]
    Index {
        /// `index.json` or `manifest.json`.
        name: &'static str,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The archive lists no image.
    #[error("no image found: neither index.json nor manifest.json lists one")]
    Empty,
    /// A Docker archive lacks the config or layer at this path.
    #[error("{0:?} is not in the archive")]
    MissingFile(String),
    /// The archive lacks the blob with this digest.
    #[error("{0} is not in the archive")]
    MissingBlob(String),
    /// The archive has no platform of the image index with this digest.
    #[error("no entry of the index {0} is in the archive")]
    MissingPlatforms(Digest),
    /// A manifest does not parse.
    #[error("manifest {digest}: {source}")]
    Manifest {
        /// The manifest's digest.
        digest: Digest,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The image's indexes exceed a limit.
    #[error("it has too many or too deeply nested manifests")]
    TooManyManifests,
    /// A Wasm binary or Spin application was imported without a name.
    #[error("the file has no image name; import it with --name")]
    UnnamedFile,
    /// An archive without image names was imported without a name.
    #[error("no image has a name in the archive; import it with --name")]
    UnnamedImages,
    /// The requested name selects no image.
    #[error(
        "the archive has {count} {} and none is named {name}: {}",
        if *.count == 1 { "image" } else { "images" },
        .labels.join(", ")
    )]
    NoSuchImage {
        /// The requested name, normalized.
        name: String,
        /// The number of distinct images.
        count: usize,
        /// The name, tag or digest of each entry.
        labels: Vec<String>,
    },
    /// This name selects more than one image.
    #[error("several different images are named {0}")]
    AmbiguousName(String),
    /// An image is unreadable, invalid or not for this node.
    #[error(transparent)]
    Image(Box<ImageError>),
    /// At least one of the archive's images was not imported.
    #[error("{}", describe_partial(.failures, .imported))]
    Partial {
        /// The cause for each image that was not imported.
        failures: Vec<ArchiveError>,
        /// The names of the other images.
        imported: Vec<String>,
    },
}

impl From<ImageError> for ArchiveError {
    fn from(error: ImageError) -> Self {
        Self::Image(Box::new(error))
    }
}

fn describe_partial(failures: &[ArchiveError], imported: &[String]) -> String {
    let mut parts: Vec<String> = failures.iter().map(ToString::to_string).collect();
    if !imported.is_empty() {
        parts.push(format!("imported only {}", imported.join(", ")));
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_import_lists_failures_and_then_imported_images() {
        let message = |imported: &[&str]| {
            let failures = ["a", "b"].map(|name| ArchiveError::AmbiguousName(name.to_owned())).into();
            let imported = imported.iter().map(|name| (*name).to_owned()).collect();
            ArchiveError::Partial { failures, imported }.to_string()
        };

        let failures = "several different images are named a; several different images are named b";
        assert_eq!(message(&[]), failures);
        assert_eq!(message(&["c", "d"]), format!("{failures}; imported only c, d"));
    }

    #[test]
    fn single_image_is_counted_in_the_singular() {
        let error = ArchiveError::NoSuchImage { name: "a".to_owned(), count: 1, labels: vec!["b".to_owned()] };
        assert_eq!(error.to_string(), "the archive has 1 image and none is named a: b");
    }
}
