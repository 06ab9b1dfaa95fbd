//! Reason codes for the errors that the kubelet recovers from. Coracle extension.
//!
//! They travel in the metadata of the gRPC status, so that an error's message can change freely. Other clients ignore them.

use tonic::{Status, metadata::MetadataValue};

const KEY: &str = "coracle-reason";

/// The reason why the runtime rejected `CreateContainer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The container can read its deferred volumes. The kubelet writes them and calls again.
    VolumesRequired,
    /// The runtime does not have this version of the Service variables. The kubelet calls again with their values.
    UnknownServiceEnv,
}

impl Reason {
    /// Returns `status` with this reason.
    pub fn attach(self, mut status: Status) -> Status {
        status.metadata_mut().insert(KEY, MetadataValue::from_static(self.code()));
        status
    }

    /// Returns whether `status` has this reason.
    pub fn matches(self, status: &Status) -> bool {
        status.metadata().get(KEY).is_some_and(|code| code == self.code())
    }

    fn code(self) -> &'static str {
        match self {
            Self::VolumesRequired => "VOLUMES_REQUIRED",
            Self::UnknownServiceEnv => "UNKNOWN_SERVICE_ENV",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_survives_the_wire_and_is_independent_of_the_message() {
        let sent = Reason::VolumesRequired.attach(Status::failed_precondition("any text"));

        let received = Status::from_header_map(sent.into_http::<()>().headers()).expect("a status");

        assert!(Reason::VolumesRequired.matches(&received));
        assert!(!Reason::UnknownServiceEnv.matches(&received));
        assert!(!Reason::VolumesRequired.matches(&Status::failed_precondition("any text")));
    }
}
