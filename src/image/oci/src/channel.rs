//! The conventions by which a cluster registry recognizes and keeps the versions of channels.

/// The media type of a version's config, as in Flux.
pub const CONFIG_TYPE: &str = "application/vnd.cncf.flux.config.v1+json";
/// The annotation with the digests of the images that the registry keeps as long as the version.
pub const KEEPS_ANNOTATION: &str = "dev.coracle.keeps";
/// When a tag moves to a version with other content, the registry gives the previous one that tag with this suffix.
pub const PREVIOUS_TAG_SUFFIX: &str = ".previous";
