//! The request for disk space that precedes a write of Pods' data, and its failure.

use crate::StoreError;

/// The disk space that a write needs on each member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    /// The space, including that for the log.
    pub bytes: u64,
    /// Whether the write may use the reserves, because it deletes data or finishes an admitted transaction.
    pub may_overdraw: bool,
}

/// The reason that a write was not admitted.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AdmissionError {
    /// No quorum has the space. The cause names the members that lack it.
    #[error("no space left on device: {0}; free disk space there, or delete databases or keys")]
    NoSpace(String),
    /// The write can be retried, possibly on another leader.
    #[error(transparent)]
    Store(#[from] StoreError),
}
