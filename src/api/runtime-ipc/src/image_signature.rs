//! How the runtime reports an image that lacks a required signature. It enforces the requirement itself, in `CreateContainer`.

/// The start of the message of a CRI error, as in upstream's `cri-api/pkg/errors`. Also the container's waiting reason.
pub const VALIDATION_FAILED: &str = "SignatureValidationFailed";

/// The annotation in the `spec` of `ImageStatus` with the reason why no container may use the stored image. A pull can add the
/// signature that it lacks.
pub const REJECTED: &str = "coracle.dev/signature-error";
