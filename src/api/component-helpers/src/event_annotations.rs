//! Numeric annotations of the kubelet's Events, so that clients need not parse the messages.

/// The status code of the response to a failed HTTP probe. It is absent if there was no response.
pub const HTTP_STATUS: &str = "coracle.dev/http-status";
/// The bytes that an image pull has received. It is absent once the image is being compiled.
pub const DOWNLOADED_BYTES: &str = "coracle.dev/downloaded-bytes";
