//! Names in the cluster registry.
//!
//! | image in a Pod | repository |
//! |---|---|
//! | `registry.coracle.internal/team/app` | `team/app` |
//! | `app`, which is `docker.io/library/app` | the mirror `docker.io/library/app`, if it has the tag |
//! | `host:5000/app` | the mirror `host_5000/app`, if it has the tag |

use image_reference::Reference;

use crate::ImageError;

pub use image_reference::CLUSTER_REGISTRY as HOST;

/// An image's location in the cluster registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// The repository name.
    pub repository: String,
    /// The tag, or the digest if the image reference has one.
    pub reference: String,
}

impl Location {
    /// Returns where nodes look for `image`.
    ///
    /// # Errors
    /// Fails if `image` is not a valid reference.
    pub fn of(image: &str) -> Result<Self, ImageError> {
        let image: Reference = image.parse()?;
        Ok(Self { repository: image.cluster_repository(), reference: image.digest_or_tag().to_owned() })
    }

    /// Whether the location is a digest instead of a tag.
    pub fn is_digest(&self) -> bool {
        self.reference.contains(':')
    }
}

impl std::fmt::Display for Location {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.is_digest() { '@' } else { ':' };
        write!(formatter, "{HOST}/{}{separator}{}", self.repository, self.reference)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_registries_map_to_mirrors() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for (image, expected) in [
            ("registry.coracle.internal/team/app:v1", "team/app:v1".to_owned()),
            ("app", "docker.io/library/app:latest".to_owned()),
            ("Host:5000/app:v1", "host_5000/app:v1".to_owned()),
            (&format!("ghcr.io/a/b:v1@{digest}"), format!("ghcr.io/a/b@{digest}")),
        ] {
            assert_eq!(Location::of(image).unwrap().to_string(), format!("{HOST}/{expected}"));
        }
    }
}
