//! The failures that keep a container in the waiting state.

use runtime_ipc::image_signature::VALIDATION_FAILED;

/// The reason and message of a container's waiting state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    pub reason: WaitingReason,
    pub message: String,
}

/// The `reason` of a waiting container that has failed. The variants have upstream's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitingReason {
    InvalidImageName,
    ImageInspectError,
    ErrImageNeverPull,
    ErrImagePull,
    ImagePullBackOff,
    SignatureValidationFailed,
    CreateContainerConfigError,
    CreateContainerError,
    RunContainerError,
    PostStartHookError,
    CrashLoopBackOff,
}

impl WaitingReason {
    /// Returns the reason as it appears in a status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidImageName => "InvalidImageName",
            Self::ImageInspectError => "ImageInspectError",
            Self::ErrImageNeverPull => "ErrImageNeverPull",
            Self::ErrImagePull => "ErrImagePull",
            Self::ImagePullBackOff => "ImagePullBackOff",
            Self::SignatureValidationFailed => VALIDATION_FAILED,
            Self::CreateContainerConfigError => "CreateContainerConfigError",
            Self::CreateContainerError => "CreateContainerError",
            Self::RunContainerError => "RunContainerError",
            Self::PostStartHookError => "PostStartHookError",
            Self::CrashLoopBackOff => "CrashLoopBackOff",
        }
    }

    /// Returns whether the container lacks a usable image.
    pub fn is_image_error(self) -> bool {
        match self {
            Self::InvalidImageName
            | Self::ImageInspectError
            | Self::ErrImageNeverPull
            | Self::ErrImagePull
            | Self::ImagePullBackOff
            | Self::SignatureValidationFailed => true,
            Self::CreateContainerConfigError
            | Self::CreateContainerError
            | Self::RunContainerError
            | Self::PostStartHookError
            | Self::CrashLoopBackOff => false,
        }
    }
}
